//! Scenarios with readers and with permits.

use std::time::Duration;

use futures::future::{join, join_all};
use tokio::time::{sleep, timeout};

use super::{NEVER, Scenario};
use crate::{
    LockRequest, Permit,
    tests::simulation::{
        chaos,
        history::{Ms, Settings},
        way::NOTICED,
    },
};

const TTL: Ms = 3000;

impl Scenario<'_> {
    pub(super) async fn of_other_kinds(&mut self) {
        match self.chance.below(12) {
            0 => self.readers_together().await,
            1 => self.dead_writer_between_readers().await,
            2 => self.dead_reader_beside_a_live_one().await,
            3 => self.permits_in_order().await,
            4 => self.death_at_the_gate().await,
            5 | 6 => self.several_stand_aside().await,
            7 => self.rolling_restart().await,
            8 => self.deleted_under_a_dead_reader().await,
            9 => self.readers_outside_of_the_line().await,
            _ => self.split_vote().await,
        }
    }

    /// In a run with readers, one of these clients may be one.
    pub(super) fn one_may_read(&mut self, parties: &[usize]) {
        if self.stage.readers > 0 && self.chance.is(self.stage.readers) {
            self.readers.push(self.chance.pick(parties));
        }
    }

    fn reader(&mut self) -> usize {
        let reader = self.enter();
        self.readers.push(reader);
        reader
    }

    /// Waits until the requests so far are in line on all nodes that answer.
    pub(super) async fn in_line(&self) {
        sleep(Duration::from_millis(self.round_trips(10) + self.sick)).await;
    }

    /// F5: the readers behind a writer are admitted together.
    async fn readers_together(&mut self) {
        let (writer, readers) = (self.enter(), [self.reader(), self.reader()]);
        let (call, guard) = self.lock(writer, TTL).await;
        let waiting = 0..self.chance.between(2, 8) as usize;
        let (calls, waits): (Vec<_>, Vec<_>) =
            waiting.map(|place| self.waits(readers[place % 2], TTL)).unzip();
        self.in_line().await;
        let free = self.now();
        self.let_go(call, guard);
        let served = timeout(NEVER, join_all(waits)).await.ok().map(|_| self.now());
        self.tell("F5", calls, free, served, self.round_trips(4), "a writer made way for readers");
    }

    /// F5: so are those that found the line full.
    async fn readers_outside_of_the_line(&mut self) {
        let short = Settings { room: 2, ..self.stage.settings().clone() };
        let (writer, reader) = (self.enter(), self.enter_as(short));
        self.readers.push(reader);
        let (call, guard) = self.lock(writer, TTL).await;
        let (calls, waits): (Vec<_>, Vec<_>) = (0..40).map(|_| self.waits(reader, TTL)).unzip();
        self.in_line().await;
        let free = self.now();
        self.let_go(call, guard);
        let served = timeout(NEVER, join_all(waits)).await.ok().map(|_| self.now());
        let bound = 2 * self.poll() + self.round_trips(12);
        self.tell("F5", calls, free, served, bound, "40 readers waited for a line of 2");
    }

    /// F3: a dead writer keeps a reader from joining the others for one waiter ttl.
    async fn dead_writer_between_readers(&mut self) {
        let (reader, dead) = (self.reader(), self.enter());
        let (first, guard) = self.lock(reader, TTL).await;
        let (second, ticket) = self.ticket(dead, TTL).await;
        self.in_line().await;
        self.dies(dead);
        drop(ticket);
        let (died, ephemeral) = (self.now(), self.stage.settings().ephemeral);
        let pause = self.chance.millis(ephemeral / 2);
        sleep(pause).await;
        let (third, waits) = self.waits(reader, TTL);
        let served = self.served(waits).await;
        let keep_alive = self.stage.settings().node_timeout;
        let bound = ephemeral + ephemeral / 100 + keep_alive + self.round_trips(4);
        self.tell("F3", vec![first, second, third], died, served, bound, "a writer died in line");
        self.releases(first, guard).await;
    }

    /// S6, F3: a reader that does not hear of its turn gets a short vote, and the reader beside it keeps its own.
    async fn dead_reader_beside_a_live_one(&mut self) {
        let (writer, live, dead) = (self.enter(), self.reader(), self.reader());
        let (first, guard) = self.lock(writer, TTL).await;
        let (second, reads) = self.waits(live, TTL);
        let (third, ticket) = self.ticket(dead, TTL).await;
        self.in_line().await;
        let (last, waits) = self.waits(writer, TTL);
        self.dies(dead);
        drop(ticket);
        sleep(Duration::from_millis(NOTICED)).await;
        self.releases(first, guard).await;
        let guard = timeout(NEVER, reads).await.expect("in time").expect("a guard");
        sleep(Duration::from_millis(4 * self.poll())).await;
        let free = self.now();
        self.let_go(second, guard);
        let served = self.served(waits).await;
        let bound = self.poll() + self.round_trips(4);
        self.tell(
            "F3",
            vec![second, third, last],
            free,
            served,
            bound,
            "the other reader was dead",
        );
    }

    /// L1: an operator deletes the key of a dead reader. Its vote does not come back with the next reader.
    async fn deleted_under_a_dead_reader(&mut self) {
        let (dead, reader, writer) = (self.reader(), self.reader(), self.enter());
        let (first, guard) = self.lock(dead, TTL).await;
        self.in_line().await;
        self.dies(dead);
        drop(guard);
        for node in 0..self.stage.settings().nodes {
            self.stage.sim.with(|world| chaos::delete(world, node, self.resource));
        }
        let (second, guard) = self.lock(reader, TTL).await;
        self.releases(second, guard).await;
        let (free, (last, waits)) = (self.now(), self.waits(writer, TTL));
        let served = self.served(waits).await;
        let bound = self.poll() + self.round_trips(6);
        self.tell("L1", vec![first, second, last], free, served, bound, "the last reader had left");
    }

    fn permit(&self, party: usize) -> LockRequest<Permit> {
        let semaphore = self.parties[party].redlock.semaphore(self.name(), 2);
        semaphore.acquire(Duration::from_millis(TTL)).wait_forever()
    }

    /// F7: permits are given in the order of the tickets.
    async fn permits_in_order(&mut self) {
        self.minority_falls_sick();
        let parties = [self.enter(), self.enter()];
        let held = [self.permit(parties[0]).await.unwrap(), self.permit(parties[1]).await.unwrap()];
        let mut tickets = Vec::new();
        for place in 0..self.chance.between(3, 6) as usize {
            tickets.push(self.permit(parties[place % 2]).enqueue().await.unwrap());
        }
        let turns = tickets.iter_mut().rev().map(async |ticket| {
            let _permit = ticket.acquire().await.unwrap();
            let served = self.now();
            sleep(Duration::from_millis(20)).await;
            served
        });
        let release = async {
            self.in_line().await;
            drop(held);
        };
        let (served, ()) = join(timeout(NEVER, join_all(turns)), release).await;
        let in_order = served.is_ok_and(|served| served.iter().rev().is_sorted());
        self.tell("F7", Vec::new(), 0, in_order.then_some(0), 0, "permits were due in order");
    }

    /// L8: the first in line for a permit dies, and the next one waits for about a waiter ttl.
    async fn death_at_the_gate(&mut self) {
        let (holder, dead, next) = (self.enter(), self.enter(), self.enter());
        let held = [self.permit(holder).await.unwrap(), self.permit(holder).await.unwrap()];
        let dying = self.permit(dead);
        self.spawn(dead, async move { drop(dying.await) });
        self.in_line().await;
        self.dies(dead);
        drop(held);
        let died = self.now();
        let served = timeout(NEVER, self.permit(next)).await;
        let served = served.is_ok_and(|permit| permit.is_ok()).then(|| self.now());
        let settings = self.stage.settings();
        let gate = settings.ephemeral.max(3 * settings.node_timeout) * 103 / 100;
        let bound = gate + settings.node_timeout + self.poll() + self.round_trips(10);
        self.tell("L8", Vec::new(), died, served, bound, "the holder of the gate died");
    }
}
