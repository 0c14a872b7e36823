//! Each step of the manual's *Changing the nodes*, taken by one process after the other while all of them contend.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use redlock_fifo::FifoRedlock;
use tokio::time::sleep;

use test_support::Server;

use crate::{
    clients::{PATIENCE, now, patient, servers, until},
    harness::{
        process::{Acquisition, Worker},
        worker::{Toil, report},
    },
};

const TTL: Duration = Duration::from_secs(2);
const GRACE: Duration = TTL;
const PROCESSES: usize = 8;

/// The distinct names of the clients on a server, which `doctor` compares.
fn names(server: &Server) -> BTreeSet<String> {
    let clients = server.text(&["CLIENT", "LIST"]);
    let names = clients.split(' ').filter(|field| field.starts_with("name=redlock-fifo:"));
    names.map(str::to_owned).collect()
}

/// A process that contends on these nodes.
fn contender(servers: &[Server], nodes: &[usize]) -> Worker {
    let urls: Vec<_> = nodes.iter().map(|node| servers[*node].url()).collect();
    let settings = format!("restart_grace={}", GRACE.as_millis());
    let mut worker = Worker::start_at(&urls, &settings);
    worker.order("rounds");
    worker
}

/// Takes the steps by replacing one process after the other.
async fn roll_out(servers: &[Server], steps: &[&[usize]]) {
    let mut rounds = Rounds::default();
    let mut workers = [(); PROCESSES].map(|()| contender(servers, steps[0]));
    for step in &steps[1..] {
        for worker in &mut workers {
            rounds.stop(worker);
            *worker = contender(servers, step);
            rounds.await_turn(worker);
        }
        // The names show that no client has the former list.
        for (node, server) in servers.iter().enumerate() {
            let told = usize::from(step.contains(&node));
            until("all have the new list", || names(server).len() == told).await;
        }
        // As the page has it: a lease of a client that was killed would stand on the former nodes for so long.
        sleep(GRACE).await;
    }
    workers.iter_mut().for_each(|worker| rounds.stop(worker));
}

#[tokio::test]
async fn s1_one_node_becomes_three_and_one_of_them_is_replaced_by_adding_and_removing() {
    roll_out(&servers(4), &[&[0], &[0, 1], &[0, 1, 2], &[0, 1, 2, 3], &[0, 1, 3]]).await;
}

#[tokio::test]
async fn s1_l6_f2_all_servers_are_replaced_under_their_names_beside_a_lease_and_a_line() {
    let servers = servers(3);
    let mut rounds = Rounds::default();
    let mut workers = [(); PROCESSES].map(|()| contender(&servers, &[0, 1, 2]));
    // The first process holds, and the others stand in line. The ttl outlasts any pause of a busy machine; the lease
    // and the line still have to be written to each new server.
    let lock = "lock held 10000";
    let token_of = |locked: Vec<String>| locked[1].parse::<u64>().expect("a token");
    workers[0].order(lock);
    let mut token = token_of(rounds.expect(&workers[0], "locked"));
    let has_line = |server: &Server, waiters: usize| {
        server.number(&["EXISTS", "held"]) == 1
            && server.number(&["ZCARD", "{held}:redlock-fifo:queue"]) == waiters as i64
    };
    for (place, worker) in workers.iter_mut().enumerate().skip(1) {
        worker.order(lock);
        until("it is in line", || servers.iter().all(|server| has_line(server, place))).await;
    }
    for server in &servers {
        server.kill();
        workers.iter().for_each(|worker| rounds.await_turn(worker));
        sleep(GRACE).await;
        server.restart();
        // Its vote counts again then.
        sleep(GRACE + Duration::from_secs(1)).await;
        until("the line is back", || has_line(server, PROCESSES - 1)).await;
    }
    workers[0].order("held held");
    assert_eq!(rounds.expect(&workers[0], "held"), ["true"], "L6");
    for (place, worker) in workers.iter_mut().enumerate() {
        if place > 0 {
            // F1, F2: a process that was served out of turn would keep the lock from this one.
            let next = token_of(rounds.expect(worker, "locked"));
            assert!(next > std::mem::replace(&mut token, next), "S2");
        }
        worker.order("release held");
        rounds.expect(worker, "released");
    }
    workers.iter_mut().for_each(|worker| rounds.stop(worker));
}

#[tokio::test]
async fn clients_have_the_same_name_only_if_their_nodes_and_settings_agree() {
    let servers = servers(3);
    let on = |nodes: &[usize]| patient().nodes(nodes.iter().map(|node| servers[*node].url()));
    let builders = [
        (on(&[0, 1]), 1),
        (on(&[1, 0]), 1),
        (on(&[0, 2]), 2),
        (on(&[0, 1]).key_prefix("with spaces é"), 3),
        (on(&[0, 1]).restart_grace(Duration::from_secs(77)), 4),
        (on(&[0, 1]).cold_start_grace(true), 5),
    ];
    let mut clients = Vec::new();
    for (builder, distinct) in builders {
        clients.push(builder.connect().await.expect("connected"));
        assert_eq!(names(&servers[0]).len(), distinct, "{:?}", names(&servers[0]));
    }
}

/// How often the name changes.
const ROUND: Duration = Duration::from_millis(50);

fn round_at(time: Duration) -> u128 {
    time.as_millis() / ROUND.as_millis()
}

/// In a worker: takes the name of each round once, and reports that.
pub(crate) fn contend(redlock: &FifoRedlock, toil: &mut Toil) {
    let (redlock, stopped) = (redlock.clone(), toil.stopped());
    toil.start(async move {
        while !*stopped.borrow() {
            let into = u64::try_from(now().as_nanos() % ROUND.as_nanos()).expect("short");
            sleep(ROUND - Duration::from_nanos(into)).await;
            let asked = now();
            let guard = redlock.lock(format!("r{}", round_at(asked)), TTL).await.expect("the lock");
            let (acquired, token) = (now(), guard.fencing_token());
            sleep(Duration::from_millis(2)).await;
            let released = now();
            if guard.is_held() {
                report(&Acquisition { asked, recorded: None, acquired, released, token }.write());
            }
        }
    });
}

/// What the workers have reported, by round.
#[derive(Default)]
struct Rounds(BTreeMap<u128, Vec<Acquisition>>);

impl Rounds {
    /// Waits until `worker` gets a lock that it asks for from now on.
    fn await_turn(&mut self, worker: &Worker) {
        let since = now();
        while self.note(&worker.expect("served")).asked < since {}
    }

    /// The next report of `worker` that is not about a round, without its first word, which must be `word`.
    fn expect(&mut self, worker: &Worker, word: &str) -> Vec<String> {
        let deadline = now() + PATIENCE;
        loop {
            let mut report = worker.report();
            let first = report.remove(0);
            if first == word {
                return report;
            }
            assert!(first == "served" && now() < deadline, "not {word}: {first} {report:?}");
            self.note(&report);
        }
    }

    /// Ends `worker`, and checks all that it has reported.
    fn stop(&mut self, worker: &mut Worker) {
        worker.order("stop");
        self.expect(worker, "done");
        worker.kill();
    }

    fn note(&mut self, words: &[String]) -> Acquisition {
        let served = Acquisition::read(words);
        let round = self.0.entry(round_at(served.asked)).or_default();
        round.push(served);
        round.sort_by_key(|served| served.acquired);
        for pair in round.windows(2) {
            assert!(pair[0].released <= pair[1].acquired, "S1: {pair:?}");
            assert!(pair[0].token < pair[1].token, "S2: {pair:?}");
        }
        served
    }
}
