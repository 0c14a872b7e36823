//! Calls the system's resolver, which blocks, on threads of the crate's own.
//!
//! Tokio's `lookup_host` uses the application's blocking pool. There it would wait behind the
//! application's jobs until a lease is lost, and panic if no thread can be started.
//!
//! - Each query gets a call of its own. The primary lease is dated from the start of a look-up, so
//!   a cached or shared answer could be too old, and give a lock two holders (S9).
//! - No call waits for another, because one lost packet stalls a call for seconds (L6).
//! - An idle thread is reused, so that frequent look-ups go on when no new thread can be started.
//! - No thread is ever joined. A call whose caller has gone runs to its end, and delays no exit.

use std::{
    io,
    net::{SocketAddr, ToSocketAddrs},
    process,
    sync::{Mutex, mpsc},
    thread::{self, ThreadId},
    time::Duration,
};

use tokio::sync::oneshot;

use crate::runtime::lock;

/// An idle thread outlasts the 6 s between the look-ups of an idle client.
static POOL: Pool = Pool::new(Duration::from_secs(10));

type Answer = io::Result<Vec<SocketAddr>>;

/// The IP addresses of `host`, each with `port`.
pub(super) async fn resolve(host: &str, port: u16) -> Answer {
    let address = (host.to_owned(), port);
    let call = move || address.to_socket_addrs().map(Vec::from_iter);
    POOL.run(call).await
}

/// A pool of threads that has no queue and no limit.
struct Pool {
    /// A stack, so that spare threads stay idle, and end.
    idle: Mutex<Vec<IdleThread>>,
    /// How long a thread stays idle before it ends.
    keep_alive: Duration,
}

struct IdleThread {
    id: ThreadId,
    process_id: u32,
    next_job: mpsc::Sender<Job>,
}

struct Job {
    call: Box<dyn FnOnce() -> Answer + Send>,
    caller: oneshot::Sender<Answer>,
}

impl Pool {
    const fn new(keep_alive: Duration) -> Self {
        Self {
            idle: Mutex::new(Vec::new()),
            keep_alive,
        }
    }

    /// Runs `call` on an idle thread, or else on a new one.
    async fn run(&'static self, call: impl FnOnce() -> Answer + Send + 'static) -> Answer {
        let (caller, answer) = oneshot::channel();
        let call = Box::new(call);
        let job = Job { call, caller };

        match self.take_idle_thread() {
            // A thread that has been taken waits for its job, so sending cannot fail.
            Some(thread) => drop(thread.next_job.send(job)),
            None => self.start_thread(job)?,
        }
        answer.await.map_err(io::Error::other)?
    }

    fn take_idle_thread(&self) -> Option<IdleThread> {
        // A forked process inherits the list, but not the threads.
        lock(&self.idle).pop_if(|thread| thread.process_id == process::id())
    }

    fn start_thread(&'static self, first_job: Job) -> io::Result<()> {
        let builder = thread::Builder::new().name("redlock-dns".to_owned());
        match builder.spawn(|| self.work(first_job)) {
            Ok(_detached) => Ok(()),
            Err(error) => Err(io::Error::other(format!("cannot start a thread: {error}"))),
        }
    }

    /// Runs jobs on this thread, until none has come for `keep_alive`.
    fn work(&self, mut job: Job) {
        loop {
            let answer = (job.call)();

            // Become idle before answering, so that the caller's next query finds this thread.
            let inbox = self.become_idle();
            let _ = job.caller.send(answer);

            match self.wait_for_job(&inbox) {
                Some(next_job) => job = next_job,
                None => return,
            }
        }
    }

    fn become_idle(&self) -> mpsc::Receiver<Job> {
        let (next_job, inbox) = mpsc::channel();
        lock(&self.idle).push(IdleThread {
            id: thread::current().id(),
            process_id: process::id(),
            next_job,
        });
        inbox
    }

    fn wait_for_job(&self, inbox: &mpsc::Receiver<Job>) -> Option<Job> {
        if let Ok(job) = inbox.recv_timeout(self.keep_alive) {
            return Some(job);
        }

        // Leaving the list closes the channel, unless a caller has just taken this thread. Its job
        // is then on the way.
        let own_id = thread::current().id();
        lock(&self.idle).retain(|thread| thread.id != own_id);
        inbox.recv().ok()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use test_support::{soon, until};

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    /// Makes a call, and returns the thread that has run it.
    async fn next_thread(pool: &'static Pool) -> ThreadId {
        let (sender, receiver) = mpsc::channel();
        let call = move || {
            sender.send(thread::current().id()).unwrap();
            Ok(Vec::new())
        };
        soon("an answer", pool.run(call)).await.unwrap();
        receiver.try_recv().unwrap()
    }

    /// Begins a call that hangs until the result is dropped.
    fn hang(pool: &'static Pool) -> mpsc::Sender<Vec<SocketAddr>> {
        let (sender, receiver) = mpsc::channel();
        let call = move || receiver.recv().map_err(io::Error::other);
        assert!(pool.run(call).now_or_never().is_none());
        sender
    }

    #[tokio::test]
    async fn l6_no_call_waits_for_one_that_hangs() {
        static POOL: Pool = Pool::new(HOUR);
        let first_thread = next_thread(&POOL).await;

        let _hanging = hang(&POOL);
        assert_ne!(next_thread(&POOL).await, first_thread);
    }

    #[tokio::test]
    async fn one_thread_serves_consecutive_calls_even_after_a_burst() {
        static POOL: Pool = Pool::new(HOUR);
        drop([hang(&POOL), hang(&POOL), hang(&POOL)]);
        until("all are idle", || lock(&POOL.idle).len() == 3).await;

        let first_thread = next_thread(&POOL).await;
        for _ in 0..100 {
            assert_eq!(next_thread(&POOL).await, first_thread);
        }
    }

    #[tokio::test]
    async fn idle_threads_end_without_losing_a_call() {
        static POOL: Pool = Pool::new(Duration::ZERO);
        for _ in 0..1000 {
            next_thread(&POOL).await;
        }
        until("no thread is idle", || lock(&POOL.idle).is_empty()).await;
    }

    #[tokio::test]
    async fn a_thread_of_the_parent_process_gets_no_call() {
        static POOL: Pool = Pool::new(HOUR);
        let parents_thread = next_thread(&POOL).await;

        lock(&POOL.idle)[0].process_id -= 1;
        assert_ne!(next_thread(&POOL).await, parents_thread);
    }
}
