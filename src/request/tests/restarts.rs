//! What a holder does when servers restart.

use super::*;

fn started(run: u64, epoch: u64, millis: u64) -> Incarnation {
    Incarnation {
        up_since: at(millis),
        earliest_start: at(millis).minus(Duration::from_secs(1)),
        ..Incarnation::test(run, epoch)
    }
}

fn extended(over: Incarnation, sent: Time, value: Extended) -> Result<Answer<Reply>, NodeError> {
    Ok(Answer { sent, incarnation: over, value: Reply::Extended(value) })
}

fn holder(servers: &Servers, renewal: Renewal) -> Request {
    let mut request = request(3);
    let cx = Cx { now: at(100_000), servers };
    let granted = Enqueued::Voted { seq: 7, left: Duration::from_secs(10), outranked: false };
    round(&mut request, cx, |_| Some(granted));
    assert!(matches!(
        request.take(cx, HoldOptions { renewal, ..HoldOptions::default() }),
        Taken::Lease(_)
    ));
    request
}

fn graced(cold: bool) -> Servers {
    let mut servers = Servers::new(Quorum::of(3), Duration::from_secs(30), cold);
    (0..3).for_each(|node| servers.refresh(node, Some(Incarnation::test(1, 1))));
    servers
}

/// All three nodes restart together without data. This client has reached two of them, and another client all three.
#[test]
fn s3_a_holder_is_told_at_its_next_renewal_that_all_nodes_have_started_anew() {
    let mut servers = graced(false);
    let mut request = holder(&servers, Renewal::EveryThird);
    let fresh = started(2, 2, 101_000);
    let mut others = Servers::new(Quorum::of(3), Duration::from_secs(30), false);
    (0..3).for_each(|node| others.refresh(node, Some(fresh)));
    assert!(
        others.grace_left(fresh.up_since, at(101_500)).is_zero(),
        "the other's votes count at once"
    );
    servers.refresh(2, None);
    for node in 0..2 {
        servers.refresh(node, Some(fresh));
        request.on_reconnect(node);
    }
    let mut lost_at = None;
    for millis in (101_600..112_000).step_by(10) {
        let cx = Cx { now: at(millis), servers: &servers };
        let due = queued(&mut request, cx);
        for (node, _) in due {
            let Some(asked) = request.next_command(node, cx) else {
                continue;
            };
            let Command::Extend(extend) = &asked.command else {
                continue;
            };
            let value =
                if extend.repair { Extended::InLine { taken_for: None } } else { Extended::Gone };
            let answer = if node == 2 {
                Err(NodeError::Down("away".to_owned()))
            } else {
                extended(fresh, cx.now, value)
            };
            request.on_reply(&asked, cx, answer);
        }
        if !request.is_held(at(millis)) {
            lost_at = Some(millis);
            break;
        }
    }
    assert!(
        lost_at.is_some_and(|at| at < 102_000),
        "the other holds from 101500, ours is told at {lost_at:?}"
    );
}

/// The user calls `extend` while a restarted node awaits repair and another node is down.
#[test]
fn l5_extend_does_not_say_lost_of_a_lease_that_is_being_repaired() {
    let mut servers = graced(false);
    let mut request = holder(&servers, Renewal::EveryThird);
    let runs = [started(2, 2, 101_000)];
    for (node, run) in runs.iter().enumerate() {
        servers.refresh(node, Some(*run));
        request.on_reconnect(node);
    }
    let cx = Cx { now: at(107_500), servers: &servers };
    let asked = request.ask_to_extend(Ttl::new(Duration::from_secs(10)).expect("a ttl"), cx.now);
    let mut verdict = None;
    for _ in 0..3 {
        let due = queued(&mut request, cx);
        for (node, _) in due {
            let Some(sent) = request.next_command(node, cx) else {
                continue;
            };
            let Command::Extend(extend) = &sent.command else {
                continue;
            };
            let (over, value) = match runs.get(node) {
                Some(run) if !extend.repair => (*run, Extended::Gone),
                Some(run) => (*run, Extended::Stands { seq: 1 << 50 }),
                None => (Incarnation::test(1, 1), Extended::Stands { seq: 1 << 50 }),
            };
            let answer = match node {
                2 => Err(NodeError::Down("away".to_owned())),
                _ => extended(over, cx.now, value),
            };
            request.on_reply(&sent, cx, answer);
            verdict = verdict.or(request.verdict(asked, true, cx.now));
        }
    }
    let held = request.is_held(at(115_000));
    assert!(
        held && verdict == Some(Verdict::Stands),
        "held at 115000: {held}, extend says {verdict:?}"
    );
}

/// The connection hangs with a renewal in flight, and is replaced.
#[test]
fn l6_a_new_connection_is_asked_at_once_for_what_the_old_one_left_open() {
    let mut servers = servers(3, 1);
    let mut request = holder(&servers, Renewal::EveryThird);
    let asked = round(&mut request, Cx { now: at(104_000), servers: &servers }, |_| None);
    assert_eq!(asked.len(), 3);
    servers.refresh(0, Some(Incarnation::test(1, 2)));
    request.on_reconnect(0);
    let due = queued(&mut request, Cx { now: at(104_100), servers: &servers });
    assert_eq!(due.into_iter().map(|(node, _)| node).collect::<Vec<_>>(), [0]);
}

/// A waiter to which the first two of `nodes` have given their votes, at these times.
fn voted_at(nodes: usize, servers: &Servers, times: [u64; 2]) -> Request {
    let mut request = request(nodes);
    request.config = Arc::new(Config { fifo_ephemeral_ttl: request.ttl, ..Config::default() });
    let vote = Enqueued::Voted { seq: 7, left: request.ttl, outranked: false };
    round(&mut request, Cx { now: at(times[0]), servers }, |asked| {
        Some(if asked.node == 0 { vote } else { WAITING })
    });
    round(&mut request, Cx { now: at(times[1]), servers }, |asked| {
        (asked.node == 1).then_some(vote)
    });
    request
}

/// With two nodes as well, because the holder may have a third.
#[test]
fn s1_a_vote_whose_server_has_been_silent_for_a_probation_starts_no_lease() {
    for (nodes, later) in [(2, 1900), (2, 2100), (3, 1900), (3, 2100)] {
        let servers = servers(nodes, 1);
        let mut request = voted_at(nodes, &servers, [100_000, 100_000 + later]);
        let cx = Cx { now: at(100_000 + later), servers: &servers };
        assert_eq!(request.votes_coincide(cx, |_| true), later < 2000, "{nodes} nodes");
        assert!(later < 2000 || request.take(cx, HoldOptions::default()) == Taken::NotYet);
    }
}

/// During the grace, a holder may still have counted the vote that node 1 forgot.
#[test]
fn s1_votes_do_not_coincide_during_a_grace() {
    let mut servers = graced(false);
    servers.refresh(1, Some(started(2, 2, 75_000)));
    let mut request = voted_at(3, &servers, [100_000, 100_100]);
    let cx = Cx { now: at(106_000), servers: &servers };
    request.nodes[1].extended_sent = cx.now;
    assert!(!request.votes_coincide(cx, |_| true));
    request.nodes[0].extended_sent = cx.now;
    assert!(request.votes_coincide(cx, |_| true));
}

/// Another request may have held the lock before a stray command won the vote again.
#[test]
fn s2_a_vote_that_ended_while_its_extend_was_in_flight_has_the_new_counter() {
    let (mut request, servers) = (request(3), servers(3, 1));
    let cx = |millis| Cx { now: at(millis), servers: &servers };
    round(&mut request, cx(1000), |_| Some(granted(false)));
    assert_eq!(request.take(cx(5800), HoldOptions::default()), Taken::NotYet);
    let asked = round(&mut request, cx(5800), |_| None).remove(0);
    let stands = extended(Incarnation::test(1, 1), at(5800), Extended::Stands { seq: 9 });
    request.on_reply(&asked, cx(6200), stands);
    assert!(matches!(request.phase, Phase::Fencing { token: 9, .. }));
}
