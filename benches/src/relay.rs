//! A TCP relay that stands for a network: bytes leave it a fixed delay after they entered, in both
//! directions.
//!
//! Tokio's timers count whole milliseconds, so each relay is a thread that waits in `poll`, which
//! takes nanoseconds. A thread wakes up to 0.1 ms late. The relay shortens its waits until half of
//! the deliveries are early.

use std::{
    collections::VecDeque,
    io::{Read, Write},
    net::{Shutdown, TcpListener, TcpStream},
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

pub const DELAY: Duration = Duration::from_micros(250);

/// How much each delivery corrects the estimate of the thread's lateness.
const STEP: Duration = Duration::from_micros(1);

/// The target that ends the thread.
const NOWHERE: u16 = 0;

pub struct Relay {
    pub port: u16,
    target: Arc<AtomicU16>,
}

impl Relay {
    pub fn to(port: u16) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let target = Arc::new(AtomicU16::new(port));
        let relay = Self {
            port: listener.local_addr().expect("bound").port(),
            target,
        };
        let target = relay.target.clone();
        thread::spawn(move || {
            while let port @ 1.. = target.load(Ordering::SeqCst) {
                let mut link = Link::default();
                while target.load(Ordering::SeqCst) == port {
                    link.step(&listener, port);
                }
            }
        });
        relay
    }

    /// Closes all connections and sends new ones to `port`, like the address of a managed primary
    /// in a failover.
    pub fn point_to(&self, port: u16) {
        self.target.store(port, Ordering::SeqCst);
        // A connection wakes the thread.
        let _ = TcpStream::connect(("127.0.0.1", self.port));
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.point_to(NOWHERE);
    }
}

#[derive(Default)]
struct Link {
    /// The source and the destination of each direction of each connection.
    lanes: Vec<[Rc<TcpStream>; 2]>,
    /// When bytes are due, and where. An empty vector stands for the end of the stream.
    in_flight: VecDeque<(Instant, Rc<TcpStream>, Vec<u8>)>,
    lateness: Duration,
}

impl Link {
    /// Waits for input or the next delivery, and handles it.
    fn step(&mut self, listener: &TcpListener, port: u16) {
        let mut sockets = vec![PollFd::new(listener, PollFlags::IN)];
        sockets.extend(
            self.lanes
                .iter()
                .map(|[from, _]| PollFd::new(from, PollFlags::IN)),
        );
        let timeout = self.in_flight.front().and_then(|(due, ..)| {
            Timespec::try_from(due.saturating_duration_since(Instant::now() + self.lateness)).ok()
        });
        // After an interruption no socket is marked as ready.
        let _ = poll(&mut sockets, timeout.as_ref());
        let due = Instant::now() + DELAY;
        let ready: Vec<_> = sockets
            .iter()
            .map(|socket| !socket.revents().is_empty())
            .collect();

        let mut is_readable = ready[1..].iter();
        self.lanes.retain(|[from, to]| {
            if is_readable.next() != Some(&true) {
                return true;
            }
            let mut buffer = [0; 1 << 14];
            let length = (&**from).read(&mut buffer).unwrap_or(0);
            self.in_flight
                .push_back((due, to.clone(), buffer[..length].to_vec()));
            length > 0
        });
        if ready[0]
            && let Ok((client, _)) = listener.accept()
            && let Ok(server) = TcpStream::connect(("127.0.0.1", port))
        {
            let _ = (client.set_nodelay(true), server.set_nodelay(true));
            let (client, server) = (Rc::new(client), Rc::new(server));
            self.lanes
                .extend([[client.clone(), server.clone()], [server, client]]);
        }
        self.deliver();
    }

    fn deliver(&mut self) {
        while let Some((due, to, bytes)) = self.in_flight.front() {
            let now = Instant::now();
            if *due > now + self.lateness {
                return;
            }
            self.lateness = match *due < now {
                // A busy machine must not cut the delay away altogether.
                true => (self.lateness + STEP).min(DELAY / 2),
                false => self.lateness.saturating_sub(STEP),
            };
            // A broken connection is noticed when it is read.
            let _ = match bytes.is_empty() {
                true => to.shutdown(Shutdown::Write),
                false => (&**to).write_all(bytes),
            };
            self.in_flight.pop_front();
        }
    }
}
