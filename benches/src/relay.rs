//! A TCP relay that stands for a network: bytes leave it a fixed delay after they entered, in both
//! directions.
//!
//! Tokio's timers count whole milliseconds, so each relay is a thread that waits in `poll`, which
//! takes nanoseconds. A thread wakes up to 0.1 ms late. The relay shortens its waits until half of
//! the deliveries are early.

use std::{
    collections::VecDeque,
    io::{self, Read, Write},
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
    pub fn to(port: u16) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let target = Arc::new(AtomicU16::new(port));
        let relay = Self {
            port: listener.local_addr()?.port(),
            target: target.clone(),
        };

        thread::spawn(move || run(&listener, &target));
        Ok(relay)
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

/// The relay's thread.
fn run(listener: &TcpListener, target: &AtomicU16) {
    loop {
        let port = target.load(Ordering::SeqCst);
        if port == NOWHERE {
            return;
        }

        // Dropping the link closes all connections to the previous target.
        let mut link = Link::default();
        while target.load(Ordering::SeqCst) == port {
            link.step(listener, port);
        }
    }
}

/// The connections to one target.
#[derive(Default)]
struct Link {
    lanes: Vec<Lane>,
    /// In the order in which they are due.
    in_flight: VecDeque<Packet>,
    /// An estimate of how late the thread wakes.
    lateness: Duration,
}

/// One direction of one connection.
struct Lane {
    from: Rc<TcpStream>,
    to: Rc<TcpStream>,
}

struct Packet {
    due: Instant,
    to: Rc<TcpStream>,
    /// `None` is the end of the stream.
    bytes: Option<Vec<u8>>,
}

/// The sockets that can be read without blocking.
struct Readiness {
    listener: bool,
    lanes: Vec<bool>,
}

impl Link {
    /// Waits for input or the next delivery, and handles it.
    fn step(&mut self, listener: &TcpListener, port: u16) {
        let readiness = self.wait(listener);

        self.receive(&readiness.lanes);
        if readiness.listener {
            // If the target is down, the client sees its connection close.
            let _ = self.accept(listener, port);
        }
        self.deliver();
    }

    /// Blocks until a socket is readable, or the next packet is due.
    fn wait(&self, listener: &TcpListener) -> Readiness {
        let mut sockets = vec![PollFd::new(listener, PollFlags::IN)];
        for lane in &self.lanes {
            sockets.push(PollFd::new(&lane.from, PollFlags::IN));
        }

        let earliest_waking = Instant::now() + self.lateness;
        let next_packet = self.in_flight.front();
        let timeout =
            next_packet.map(|packet| packet.due.saturating_duration_since(earliest_waking));
        let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
        // After an interruption no socket is marked as ready.
        let _ = poll(&mut sockets, timeout.as_ref());

        let mut flags = sockets.iter().map(|socket| !socket.revents().is_empty());
        Readiness {
            listener: flags.next() == Some(true),
            lanes: flags.collect(),
        }
    }

    /// Reads from each readable lane, and removes the lanes that have ended.
    fn receive(&mut self, readable: &[bool]) {
        let due = Instant::now() + DELAY;

        // Backwards, so that a removal does not shift the lanes that are still to be read.
        for index in (0..self.lanes.len()).rev() {
            if !readable[index] {
                continue;
            }

            let bytes = self.lanes[index].read();
            let to = self.lanes[index].to.clone();
            if bytes.is_none() {
                self.lanes.swap_remove(index);
            }
            self.in_flight.push_back(Packet { due, to, bytes });
        }
    }

    fn accept(&mut self, listener: &TcpListener, port: u16) -> io::Result<()> {
        let (client, _) = listener.accept()?;
        let server = TcpStream::connect(("127.0.0.1", port))?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;

        let client = Rc::new(client);
        let server = Rc::new(server);
        self.lanes.push(Lane {
            from: client.clone(),
            to: server.clone(),
        });
        self.lanes.push(Lane {
            from: server,
            to: client,
        });
        Ok(())
    }

    /// Sends the packets that are due, and learns from each how late the thread wakes.
    fn deliver(&mut self) {
        while let Some(packet) = self.in_flight.front() {
            let now = Instant::now();
            if packet.due > now + self.lateness {
                return;
            }

            if packet.due < now {
                // A busy machine must not cut the delay away altogether.
                self.lateness = (self.lateness + STEP).min(DELAY / 2);
            } else {
                self.lateness = self.lateness.saturating_sub(STEP);
            }

            // A broken connection is noticed when it is read.
            let _ = match &packet.bytes {
                Some(bytes) => packet.to.as_ref().write_all(bytes),
                None => packet.to.shutdown(Shutdown::Write),
            };
            self.in_flight.pop_front();
        }
    }
}

impl Lane {
    /// Returns `None` if the stream has ended or is broken.
    fn read(&self) -> Option<Vec<u8>> {
        let mut buffer = [0; 1 << 14];
        match self.from.as_ref().read(&mut buffer) {
            Ok(0) | Err(_) => None,
            Ok(length) => Some(buffer[..length].to_vec()),
        }
    }
}
