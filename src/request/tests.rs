//! Step-by-step tests of the commands that the core sends for a given sequence of answers, reconnects and times.

mod restarts;

use std::{sync::Arc, time::Duration};

use super::*;
use crate::{
    error::NodeError,
    holder::ClientId,
    message::{Answer, Command, Enqueued, Extended, Incarnation, Released, Reply},
    quorum::NodeIndex,
    request::servers::Servers,
};

fn request(nodes: usize) -> Request {
    let client = ClientId::new(uuid::Uuid::nil(), "me");
    Request::new(
        Arc::new(Config::default()),
        Quorum::of(nodes),
        Arc::new(Resource::new("", "r").expect("a name")),
        HolderId::new(uuid::Uuid::nil(), &client, 0),
        Ttl::new(Duration::from_secs(10)).expect("a ttl"),
        None,
        Time::ORIGIN,
    )
}

/// Servers that started long ago, each connected with the given `epoch`.
fn servers(nodes: usize, epoch: u64) -> Servers {
    let mut servers = Servers::new(Quorum::of(nodes), Duration::ZERO, false);
    let incarnation = Some(Incarnation::test(1, epoch));
    (0..nodes).for_each(|node| servers.refresh(node, incarnation));
    servers
}

fn at(millis: u64) -> Time {
    Time::ORIGIN.plus(Duration::from_millis(millis))
}

/// Queues and returns the nodes that are due.
fn queued(request: &mut Request, cx: Cx<'_>) -> Vec<(NodeIndex, Urgency)> {
    let mut queued = Vec::new();
    request.take_due(cx, |node, urgency| queued.push((node, urgency)));
    queued
}

/// Sends and returns the due commands. Each gets the reply from `answer`, or stays in flight on `None`.
fn round(
    request: &mut Request,
    cx: Cx<'_>,
    answer: impl Fn(&Outgoing) -> Option<Enqueued>,
) -> Vec<Outgoing> {
    let due = queued(request, cx);
    let asked = due.into_iter().filter_map(|(node, _)| request.next_command(node, cx));
    let asked: Vec<_> = asked.collect();
    for outgoing in &asked {
        let value = answer(outgoing).map(Reply::Enqueued);
        let incarnation = cx.servers.incarnation(outgoing.node).expect("connected");
        let sent = cx.now;
        let answer = value.map(|value| Answer { sent, incarnation, value });
        if let Some(answer) = answer {
            request.on_reply(outgoing, cx, Ok(answer));
        }
    }
    asked
}

const WAITING: Enqueued = Enqueued::Waiting {
    number: 7,
    ahead: 0,
    waiter_end: 9000,
    holder_ttl: Some(Duration::from_secs(9)),
    seq: 7,
};

fn granted(outranked: bool) -> Enqueued {
    Enqueued::Voted { seq: 7, left: Duration::from_secs(5), outranked }
}

/// Node 0 votes for the request, then reports it as outranked. Returns the unanswered give-back.
fn gives_back(request: &mut Request, servers: &Servers) -> Outgoing {
    let cx = |millis| Cx { now: at(millis), servers };
    for (now, outranked) in [(1000, false), (1010, true)] {
        round(request, cx(now), |asked| {
            Some(if asked.node == 0 { granted(outranked) } else { WAITING })
        });
    }
    let is_it = |asked: &Outgoing| {
        asked.node == 0 && matches!(&asked.command, Command::Enqueue(it) if it.gives_back)
    };
    let asked = round(request, cx(1020), |_| None);
    asked.into_iter().find(is_it).expect("given back")
}

/// A thousand grants may need confirming together. If all were sent at once, a slow node would answer none in time.
#[test]
fn l1_what_confirms_a_grant_is_as_urgent_as_its_votes_are_short() {
    let (mut request, servers) = (request(3), servers(3, 1));
    let cx = |millis| Cx { now: at(millis), servers: &servers };
    // The counters differ, so the token has to be written.
    round(&mut request, cx(1000), |asked| {
        let seq = 7 + asked.node as u64;
        Some(Enqueued::Voted { seq, left: Duration::from_secs(10), outranked: false })
    });
    assert!(matches!(request.take(cx(1000), HoldOptions::default()), Taken::NotYet));
    let due = queued(&mut request, cx(1000));
    assert!(matches!(
        request.next_command(due[0].0, cx(1000)),
        Some(Outgoing { command: Command::Extend(_), .. })
    ));
    for (_, urgency) in due {
        assert!(matches!(urgency, Urgency::Keep { by } if by > at(9000)), "{urgency:?}");
    }
}

/// The server may still run a give-back from a broken connection. That would remove a newer vote while the request
/// still counts it.
#[test]
fn s1_a_node_is_not_asked_while_an_earlier_give_back_may_take_away_what_it_gives() {
    let mut request = request(3);
    let before = servers(3, 1);
    let cx = |now, servers| Cx { now, servers };
    let back = gives_back(&mut request, &before);

    let after = servers(3, 2);
    let now = cx(at(1030), &after);
    request.on_reply(&back, now, Err(NodeError::Broken));
    request.on_reconnect(0);
    let asked_again = |request: &mut Request, millis| {
        let due = queued(request, cx(at(millis), &after));
        let again = due.iter().any(|(node, _)| *node == 0);
        again && request.next_command(0, cx(at(millis), &after)).is_some()
    };
    assert!(!asked_again(&mut request, 1030));
    assert!(!asked_again(&mut request, 1900));
    // The wait is the give-back's deadline, plus a `node_timeout` for clock uncertainty.
    assert!(asked_again(&mut request, 2100));
}

/// A garbled answer closes the connection, but the batch's commands may still be in flight on it.
#[test]
fn c3_a_command_that_is_not_sent_again_may_still_be_carried_out() {
    let (mut request, mut servers) = (request(1), servers(1, 1));
    let now = at(1000);
    let cx = Cx { now, servers: &servers };
    queued(&mut request, cx);
    let enqueue = request.next_command(0, cx).expect("the first round");
    request.end(End::Done, now);
    assert!(!request.resend(&enqueue, &NodeError::Garbled, cx), "it has ended");
    // The release is confirmed on a new connection, before the enqueue's deadline has passed.
    servers.refresh(0, Some(Incarnation::test(1, 2)));
    let mut release = |now| {
        let cx = Cx { now, servers: &servers };
        queued(&mut request, cx);
        let release = request.next_command(0, cx)?;
        let value = Reply::Released(Released::Nothing);
        let incarnation = Incarnation::test(1, 2);
        let answer = Answer { sent: now, incarnation, value };
        request.on_reply(&release, cx, Ok(answer));
        Some(request.is_clean())
    };
    assert_eq!(release(at(1010)), Some(false));
    assert_eq!(release(at(3000)), Some(true));
}

/// Grants the request on three nodes, and leaves it unpolled until it parks. Returns node 0's last keep-alive (if
/// `fresh` is set) and its release.
fn parked(request: &mut Request, before: &Servers, fresh: bool) -> (Option<Outgoing>, Outgoing) {
    let cx = |now| Cx { now, servers: before };
    round(request, cx(at(1000)), |_| Some(granted(false)));
    let first = |asked: Vec<Outgoing>| asked.into_iter().find(|asked| asked.node == 0);
    let fresh = fresh.then(|| first(round(request, cx(at(5990)), |_| None)));
    let release = first(round(request, cx(at(6001)), |_| None)).expect("released");
    assert!(matches!(release.command, Command::Release(_)));
    (fresh.flatten(), release)
}

fn released(over: Incarnation, sent: Time) -> Result<Answer<Reply>, NodeError> {
    Ok(Answer { sent, incarnation: over, value: Reply::Released(Released::Vote) })
}

/// Polls the request again at `millis`, and returns whether it sends a command to node 0.
fn comes_back(request: &mut Request, servers: &Servers, millis: u64) -> bool {
    let now = at(millis);
    let cx = Cx { now, servers };
    request.take(cx, HoldOptions::default());
    let due = queued(request, cx);
    due.iter().any(|(node, _)| *node == 0) && request.next_command(0, cx).is_some()
}

/// The first release is sent on a connection that breaks. The second is answered on the new connection.
#[test]
fn s1_a_second_release_does_not_hide_the_first() {
    let mut request = request(3);
    let (before, after) = (servers(3, 1), servers(3, 2));
    let (_, first) = parked(&mut request, &before, false);
    let cx = |now| Cx { now, servers: &after };
    request.on_reply(&first, cx(at(6010)), Err(NodeError::Broken));
    request.on_reconnect(0);
    queued(&mut request, cx(at(6070)));
    let second = request.next_command(0, cx(at(6070))).expect("released again");
    let over = Incarnation::test(1, 2);
    request.on_reply(&second, cx(at(6071)), released(over, at(6070)));
    assert!(!comes_back(&mut request, &after, 6073), "the first has until 6501");
    assert!(comes_back(&mut request, &after, 7100));
}

/// A user-supplied connection times out the release on its own, and reconnects silently.
#[test]
fn s1_a_connection_that_is_replaced_without_a_word_does_not_hide_a_release() {
    let mut request = request(3);
    let mut servers = servers(3, 1);
    let supplied = Incarnation { pushes: false, ..Incarnation::test(1, 1) };
    (0..3).for_each(|node| servers.refresh(node, Some(supplied)));
    let (_, first) = parked(&mut request, &servers, false);
    let cx = |now| Cx { now, servers: &servers };
    request.on_reply(&first, cx(at(6051)), Err(NodeError::TimedOut));
    queued(&mut request, cx(at(6110)));
    let second = request.next_command(0, cx(at(6110))).expect("released again");
    request.on_reply(&second, cx(at(6111)), released(supplied, at(6110)));
    assert!(!comes_back(&mut request, &servers, 6113), "the first has until 6501");
}

/// A supplied connection has carried the release to a restarted server, before the client knew of the restart.
#[test]
fn s1_a_release_over_a_supplied_connection_may_reach_a_later_run() {
    let mut request = request(3);
    let [before, after] = [1, 2].map(|run| {
        let mut servers = servers(3, 1);
        let supplied = Incarnation { pushes: false, ..Incarnation::test(run, run) };
        (0..3).for_each(|node| servers.refresh(node, Some(supplied)));
        servers
    });
    let (_, release) = parked(&mut request, &before, false);
    request.on_reply(&release, Cx { now: at(6020), servers: &after }, Err(NodeError::Broken));
    request.on_reconnect(0);
    assert!(!comes_back(&mut request, &after, 6022), "it has until 6501");
}

/// A command sent before the release is answered while the release is in flight.
#[test]
fn s1_the_answer_to_an_earlier_command_does_not_hide_a_release() {
    let mut request = request(3);
    let (before, after) = (servers(3, 1), servers(3, 2));
    let (fresh, release) = parked(&mut request, &before, true);
    let now = |now, servers| Cx { now, servers };
    let granted =
        Reply::Enqueued(Enqueued::Voted { seq: 7, left: Duration::from_secs(5), outranked: false });
    let answer = Answer { sent: at(5990), incarnation: Incarnation::test(1, 1), value: granted };
    let fresh = fresh.expect("kept fresh");
    request.on_reply(&fresh, now(at(6010), &before), Ok(answer));
    request.on_reply(&release, now(at(6020), &after), Err(NodeError::Broken));
    request.on_reconnect(0);
    assert!(!comes_back(&mut request, &after, 6022), "it has until 6501");
}

/// A release that was answered, or never left the client, does not delay the next command.
#[test]
fn l6_a_release_that_is_over_does_not_keep_a_node_from_being_asked() {
    let down = NodeError::Down("away".to_owned());
    let over = Incarnation::test(1, 1);
    for outcome in [Err(down), released(over, at(6001))] {
        let mut request = request(3);
        let servers = servers(3, 1);
        let (_, release) = parked(&mut request, &servers, false);
        let cx = Cx { now: at(6010), servers: &servers };
        // The request is polled while the release is in flight.
        assert!(!comes_back(&mut request, &servers, 6005));
        request.on_reply(&release, cx, outcome);
        assert!(comes_back(&mut request, &servers, 6011));
    }
}

/// Resends a garbled give-back with the outcome `again`. Returns whether a vote counts while the first may still run.
fn resent(again: Result<(), NodeError>) -> bool {
    let mut request = request(3);
    let before = servers(3, 1);
    let cx = |now, servers| Cx { now, servers };
    let back = gives_back(&mut request, &before);
    assert!(request.resend(&back, &NodeError::Garbled, cx(at(1021), &before)));
    let after = servers(3, 2);
    match again {
        Err(error) => {
            request.on_reply(&back, cx(at(1022), &before), Err(error));
            request.on_reconnect(0);
        }
        Ok(()) => {
            request.on_reconnect(0);
            let answer = Answer {
                sent: at(1021),
                incarnation: Incarnation::test(1, 2),
                value: Reply::Enqueued(WAITING),
            };
            request.on_reply(&back, cx(at(1025), &after), Ok(answer));
        }
    }
    let now = cx(at(1030), &after);
    let due = queued(&mut request, now);
    let asked =
        due.iter().any(|(node, _)| *node == 0).then(|| request.next_command(0, now)).flatten();
    let Some(asked) = asked else { return false };
    // The request is now first and gets node 0's vote, which would make a majority with node 1.
    let vote = |sent| Answer {
        sent,
        incarnation: Incarnation::test(1, 2),
        value: Reply::Enqueued(granted(false)),
    };
    request.on_reply(&asked, cx(at(1031), &after), Ok(vote(at(1030))));
    request.nodes[0].vote().is_some()
}

#[test]
fn s1_a_give_back_that_is_sent_again_in_vain_does_not_hide_the_first() {
    let down = NodeError::Down("an answer was not understood".to_owned());
    assert!(!resent(Err(down)), "a vote counts at 1031, the first give-back runs until 1520");
}

#[test]
fn s1_a_give_back_that_is_sent_again_and_answered_does_not_hide_the_first() {
    assert!(!resent(Ok(())), "a vote counts at 1031, the first give-back runs until 1520");
}

/// All connections break during a give-back round, and reconnect immediately.
#[test]
fn f2_a_waiter_asks_again_before_its_places_run_out() {
    let mut told = Vec::new();
    for ttl in [300, 900, 10_000] {
        let mut request = request(3);
        request.ttl = Duration::from_millis(ttl);
        request.longest = request.ttl;
        let (before, after) = (servers(3, 1), servers(3, 2));
        let cx = |now, servers| Cx { now, servers };
        let waiting = Enqueued::Waiting {
            number: 7,
            ahead: 0,
            waiter_end: 9000,
            holder_ttl: Some(Duration::from_secs(9)),
            seq: 7,
        };
        for (now, outranked) in [(1000, false), (1010, true)] {
            round(&mut request, cx(at(now), &before), |asked| {
                let left = Duration::from_millis(ttl.min(5000));
                Some(if asked.node == 0 {
                    Enqueued::Voted { seq: 7, left, outranked }
                } else {
                    waiting
                })
            });
        }
        let asked = round(&mut request, cx(at(1020), &before), |_| None);
        assert_eq!(asked.len(), 3);
        for asked in &asked {
            request.on_reply(asked, cx(at(1030), &before), Err(NodeError::Broken));
            request.on_reconnect(asked.node);
        }
        let again =
            (1030..9000).find(|millis| !queued(&mut request, cx(at(*millis), &after)).is_empty());
        told.push((ttl, again.map(|at| at - 1020)));
    }
    assert!(
        told.iter().all(|(ttl, again)| again.is_some_and(|again| again < *ttl)),
        "(ttl, asked again after): {told:?}"
    );
}

/// The client shuts down after the caller has seen the first round fail.
#[test]
fn c3_the_end_of_a_round_does_not_bring_back_what_has_ended() {
    let mut request = request(3);
    request.end(End::ShutDown, at(1000));
    request.end_round();
    assert!(matches!(request.phase(), Phase::Ended(End::ShutDown)));
}

/// Each node keeps voting, but each vote expires before the next node's vote arrives.
#[test]
fn l1_votes_that_never_stand_together_are_left_to_others() {
    let (mut request, servers) = (request(3), servers(3, 1));
    let mut answers: Vec<(u64, Outgoing, Time)> = Vec::new();
    for millis in 1000..2000 {
        let cx = Cx { now: at(millis), servers: &servers };
        let (due, later) = answers.into_iter().partition(|(when, ..)| *when == millis);
        answers = later;
        for (_, asked, sent) in due {
            let incarnation = servers.incarnation(asked.node).expect("connected");
            let left = Duration::from_millis(13 + 2 * asked.node as u64);
            let value = Reply::Enqueued(Enqueued::Voted { seq: 7, left, outranked: false });
            request.on_reply(&asked, cx, Ok(Answer { sent, incarnation, value }));
        }
        if matches!(request.phase(), Phase::Parked) {
            return;
        }
        for (node, _) in queued(&mut request, cx) {
            if let Some(asked) = request.next_command(node, cx) {
                answers.push((millis + 10 + 2 * node as u64, asked, cx.now));
            }
        }
    }
    panic!("it still has them after a second: {:?}", request.phase());
}

/// Such a request rests for longer and longer, and `enqueue` must not wait for it.
#[test]
fn l1_enqueue_has_a_verdict_where_votes_always_end_before_they_are_heard_of() {
    let (mut request, servers) = (request(3), servers(3, 1));
    let cx = Cx { now: at(1000), servers: &servers };
    let ended = Enqueued::Voted { seq: 7, left: Duration::ZERO, outranked: false };
    for _ in 0..10 {
        round(&mut request, cx, |_| Some(ended));
    }
    assert!(request.rests_until.is_some());
    assert!(request.secure_place(cx));
}

/// The node never stores the request's number, so every answer makes it due again.
#[test]
fn no_sequence_of_answers_causes_a_busy_loop() {
    let (mut request, servers) = (request(1), servers(1, 1));
    let mut number = 6;
    let mut commands_at = |millis| {
        let cx = Cx { now: at(millis), servers: &servers };
        let mut is_asked = || {
            number += 1;
            let holder_ttl = Some(Duration::from_secs(9));
            let place =
                Enqueued::Waiting { number, ahead: 0, waiter_end: 9000, holder_ttl, seq: 7 };
            request.on_push(0, &request.id.text().clone(), 0, 0, cx);
            !round(&mut request, cx, |_| Some(place)).is_empty()
        };
        (0..1000).take_while(|_| is_asked()).count()
    };
    assert_eq!([1000, 1001, 1002, 2000].map(&mut commands_at), [17, 1, 1, 17]);
}
