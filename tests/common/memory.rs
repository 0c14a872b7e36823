//! Memory nodes for the behaviours, under a clock that stands still while anything has to be done.

use std::time::Duration;

use redlock_fifo::{
    Builder, FifoRedlock,
    testing::{MemoryCluster, MemoryNode},
};
use tokio::{runtime::Runtime, time::Instant};

use crate::cluster::{Nodes, now};

/// The bare commands of another Redis client.
pub(crate) trait RawKeys {
    /// `FLUSHALL`.
    fn flush(&self);

    /// `GET key`.
    fn get(&self, key: &str) -> Option<String>;

    /// `PTTL key`; `None` if there is no such key.
    fn ttl(&self, key: &str) -> Option<Duration>;

    /// `DEL key`.
    fn delete(&self, key: &str);

    /// `SET key value NX PX ttl`.
    fn set_nx(&self, key: &str, value: &str, ttl: Duration) -> bool;
}

impl RawKeys for MemoryNode {
    fn flush(&self) {
        self.command(&["FLUSHALL"]).expect("a known command");
    }

    fn get(&self, key: &str) -> Option<String> {
        self.command(&["GET", key]).expect("a string key")
    }

    fn ttl(&self, key: &str) -> Option<Duration> {
        let left = self.command(&["PTTL", key]).expect("a known command")?;
        left.parse().ok().map(Duration::from_millis)
    }

    fn delete(&self, key: &str) {
        self.command(&["DEL", key]).expect("a known command");
    }

    fn set_nx(&self, key: &str, value: &str, ttl: Duration) -> bool {
        let ttl = ttl.as_millis().to_string();
        self.command(&["SET", key, value, "NX", "PX", &ttl]).expect("a valid ttl").is_some()
    }
}

impl Nodes for MemoryCluster {
    const MANY: usize = 100;

    fn start(nodes: usize) -> Self {
        Self::new(nodes)
    }

    fn builder(&self) -> Builder {
        FifoRedlock::builder().memory(self)
    }

    fn stop(&self, place: usize) {
        self.node(place).stop();
    }

    fn restart(&self, place: usize) {
        self.node(place).restart();
    }

    fn pause(&self, place: usize) {
        self.node(place).pause();
    }

    fn resume(&self, place: usize) {
        self.node(place).resume();
    }

    fn flush(&self, place: usize) {
        self.node(place).flush();
    }

    fn value(&self, place: usize, key: &str) -> Option<String> {
        self.node(place).get(key)
    }

    fn ttl(&self, place: usize, key: &str) -> Option<Duration> {
        self.node(place).ttl(key)
    }

    fn delete(&self, place: usize, key: &str) {
        self.node(place).delete(key);
    }

    fn set_nx(&self, place: usize, key: &str, value: &str, ttl: Duration) -> bool {
        self.node(place).set_nx(key, value, ttl)
    }

    fn residue(&self, place: usize) -> Vec<String> {
        self.node(place).used()
    }

    fn runtime() -> Runtime {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .start_paused(true)
            .build()
            .expect("a runtime")
    }

    async fn catch_up(with: Instant) {
        let ahead = with.saturating_duration_since(now());
        if !ahead.is_zero() {
            tokio::time::advance(ahead).await;
        }
    }
}
