//! The link to one server: whatever enters it on either side leaves it on the other after the same delay.
//!
//! Each piece has a deadline of its own, counted from its arrival, so what follows it closely is not held up any
//! further. One thread waits for input and for the next deadline alike, in a call that takes nanoseconds. A thread
//! wakes up to 0.1 ms late, so each wait is cut by as much as makes half of the pieces early and half of them late.

use std::{
    collections::VecDeque,
    io::{Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    rc::Rc,
    time::{Duration, Instant},
};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// More than any command or answer here.
const PIECE: usize = 1 << 14;

/// By how much each piece corrects the time that a wait is cut by.
const STEP: Duration = Duration::from_micros(1);

/// One direction of a connection.
struct Lane {
    from: Rc<TcpStream>,
    to: Rc<TcpStream>,
}

/// What is under way.
enum Piece {
    /// A client connects, which takes a round trip: the kernel has accepted at once, so the link must wait.
    Syn(TcpStream),
    /// Its server has accepted.
    Ack([Lane; 2]),
    /// Nothing more comes after an empty one.
    Bytes(Rc<TcpStream>, Vec<u8>),
}

pub(crate) struct Link {
    door: TcpListener,
    server: SocketAddr,
    delay: Duration,
    lanes: Vec<Lane>,
    /// With its deadline. The delay is the same for all, so the first is due first.
    under_way: VecDeque<(Instant, Piece)>,
    /// How late a wait ends.
    late: Duration,
}

impl Link {
    pub(crate) fn new(door: TcpListener, server: SocketAddr, delay: Duration) -> Self {
        let (lanes, under_way, late) = (Vec::new(), VecDeque::new(), Duration::ZERO);
        Self { door, server, delay, lanes, under_way, late }
    }

    pub(crate) fn run(mut self) -> ! {
        loop {
            let (knocks, ready) = self.wait();
            let arrived = Instant::now();
            if knocks && let Ok((client, _)) = self.door.accept() {
                self.send(arrived, Piece::Syn(client));
            }
            // From the last, so that the places of the others stay.
            for place in ready.into_iter().rev() {
                self.read(place, arrived);
            }
            while let Some(piece) = self.next_due() {
                self.deliver(piece);
            }
        }
    }

    fn next_due(&mut self) -> Option<Piece> {
        let now = Instant::now();
        self.under_way.front().filter(|(due, _)| *due <= now + self.late)?;
        let (due, piece) = self.under_way.pop_front()?;
        self.late = if due < now { self.late + STEP } else { self.late.saturating_sub(STEP) };
        Some(piece)
    }

    /// Waits for input or the next deadline: whether a client connects, and which lanes can be read.
    fn wait(&self) -> (bool, Vec<usize>) {
        let lanes = self.lanes.iter().map(|lane| PollFd::new(&*lane.from, PollFlags::IN));
        let mut all: Vec<_> = lanes.collect();
        all.push(PollFd::new(&self.door, PollFlags::IN));
        let left = self.under_way.front().map(|(due, _)| {
            let left = due.saturating_duration_since(Instant::now() + self.late);
            Timespec::try_from(left).expect("short")
        });
        poll(&mut all, left.as_ref()).expect("it can wait");
        let mut ready = all.iter().map(|polled| !polled.revents().is_empty());
        let knocks = ready.next_back().expect("the door");
        let places = ready.enumerate().filter_map(|(place, ready)| ready.then_some(place));
        (knocks, places.collect())
    }

    fn read(&mut self, place: usize, arrived: Instant) {
        let Lane { from, to } = &self.lanes[place];
        let mut bytes = vec![0; PIECE];
        // A connection that broke has ended, too.
        let length = (&**from).read(&mut bytes).unwrap_or(0);
        bytes.truncate(length);
        let piece = Piece::Bytes(to.clone(), bytes);
        if length == 0 {
            self.lanes.swap_remove(place);
        }
        self.send(arrived, piece);
    }

    fn send(&mut self, arrived: Instant, piece: Piece) {
        self.under_way.push_back((arrived + self.delay, piece));
    }

    /// A side that is gone is noticed when it is read.
    fn deliver(&mut self, piece: Piece) {
        match piece {
            Piece::Syn(client) => {
                let Ok(server) = TcpStream::connect(self.server) else { return };
                let ends = [client, server].map(|end| {
                    end.set_nodelay(true).expect("an open socket");
                    Rc::new(end)
                });
                let lane = |from: usize, to: usize| Lane {
                    from: ends[from].clone(),
                    to: ends[to].clone(),
                };
                self.send(Instant::now(), Piece::Ack([lane(0, 1), lane(1, 0)]));
            }
            Piece::Ack(lanes) => self.lanes.extend(lanes),
            Piece::Bytes(to, bytes) if bytes.is_empty() => {
                let _ = to.shutdown(Shutdown::Write);
            }
            Piece::Bytes(to, bytes) => {
                let _ = (&*to).write_all(&bytes);
            }
        }
    }
}
