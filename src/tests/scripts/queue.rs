//! Writers: places, tickets, tries, and the handoff.

use super::subject::{Subject, play};
use crate::proto::message::{Push, Reply};

#[test]
fn f1_a_lock_goes_down_the_queue_and_leaves_only_its_counter() {
    play(
        "
        enqueue a => voted
        enqueue b => 0 ahead for 10
        enqueue c => 1 ahead for 10
        state     => a:10 | b c
        release a => released, push b
        state     => b:8 | c
        release c => released
        release b => released
        keys      => seq",
    );
}

#[test]
fn f1_waiters_are_served_by_ticket_and_then_by_id() {
    play(
        "
        enqueue a    => voted
        enqueue d #9 => 0 ahead for 10
        enqueue c #7 => 0 ahead for 10
        enqueue b #9 => 1 ahead for 10
        state        => a:10 | c b d
        -- The agreed ticket replaces the proposed one.
        enqueue c #11 => 2 ahead for 10
        release a     => released, push b",
    );
}

#[test]
fn f1_a_first_round_that_is_sent_again_changes_nothing() {
    play(
        "
        enqueue a => voted
        enqueue b => 0 ahead for 10
        enqueue c => 1 ahead for 10
        enqueue b => 0 ahead for 10
        enqueue a => voted
        state     => a:10 | b c",
    );
}

#[test]
fn f4_a_newcomer_serves_the_queue_before_itself() {
    play(
        "
        enqueue a ttl=1 => voted
        enqueue b       => 0 ahead for 1
        later 2
        enqueue c       => 0 ahead for 8, push b",
    );
}

#[test]
fn f2_f3_a_keep_alive_keeps_a_place_and_all_other_places_expire_together() {
    play(
        "
        enqueue a     => voted
        enqueue b*5   => 4 ahead for 10
        enqueue c     => 5 ahead for 10
        later 3
        enqueue c #   => 5 ahead for 7
        later 3
        enqueue c #   => 0 ahead for 4
        -- A waiter whose place has ended comes back with its ticket.
        enqueue b0004 # => 0 ahead for 4
        state         => a:4 | b0004 c",
    );
}

#[test]
fn s1_a_release_gives_no_vote_to_an_expired_place() {
    play(
        "
        enqueue a         => voted
        enqueue b place=1 => 0 ahead for 10
        enqueue c         => 1 ahead for 10
        later 2
        release a         => released, push c",
    );
}

#[test]
fn l3_a_vote_is_outranked_by_an_earlier_ticket_and_goes_to_it() {
    play(
        "
        enqueue b #5   => voted
        enqueue c #5   => 0 ahead for 8
        enqueue b #5   => voted
        enqueue a #5   => 0 ahead for 10
        enqueue b #5   => outranked
        give back b #5 => 0 ahead for 8, push a
        state          => a:8 | b c
        -- Where nobody is earlier, the vote comes straight back.
        give back a #5 => voted
        -- A give-back that is sent again takes nobody else's vote.
        give back b #5 => 0 ahead for 8",
    );
}

#[test]
fn s4_a_release_removes_only_what_its_request_has() {
    play(
        "
        release a => nothing
        keys      =>
        enqueue a => voted
        release b => nothing
        release b:shared => nothing
        state     => a:10 |
        release a => released
        release a => nothing",
    );
}

#[test]
fn s1_a_plain_redlock_key_and_ours_exclude_each_other() {
    play(
        "
        redis SET r theirs PX 180000
        enqueue a => 0 ahead for 3
        try b     => refused for 3 [a queue]
        release a => released
        try b     => refused for 3 [theirs]
        later 4
        enqueue a => voted
        redis SET r theirs NX PX 180000
        state     => a:10 |",
    );
}

#[test]
fn a_key_that_is_not_a_lock_is_an_error_and_stays() {
    play(
        "
        redis SET r endless
        try a     => WRONGTYPE
        enqueue a => WRONGTYPE
        redis RPUSH s x
        enqueue a name=s => WRONGTYPE
        redis SET r:redlock-fifo:permits junk
        enqueue a:1/2    => WRONGTYPE",
    );
}

#[test]
fn l3_a_try_gets_a_place_only_with_a_ticket() {
    play(
        "
        try a     => voted
        try b     => refused for 10 [a]
        keys      => r seq
        try b #   => 0 ahead for 10 [a]
        try c     => refused for 10 [a queue]
        release a => released, push b
        try b #   => voted",
    );
}

#[test]
fn l2_a_push_carries_the_last_expiry_and_the_counter() {
    let mut subject = Subject::new();
    subject.play("enqueue a => voted\n enqueue b place=1 => 0 ahead for 10");
    let keep_alive = subject.command("enqueue b #");
    subject.run(keep_alive.clone());
    let release = subject.command("release a");
    subject.run(release);

    let Reply::Voted { counter, .. } = subject.run(keep_alive.clone()) else {
        panic!("no vote")
    };
    let [
        Push {
            request,
            expiry,
            counter: pushed,
        },
    ] = subject.pushes()[..]
    else {
        panic!("no push")
    };
    assert_eq!(
        (request, expiry),
        (keep_alive.id.uuid(), Some(keep_alive.expiry))
    );
    assert!(keep_alive.ticket < Some(pushed) && pushed <= counter);
}

#[test]
fn l2_a_far_waiter_is_prompted_when_it_is_first_and_when_it_gets_the_vote() {
    play(
        "
        enqueue a       => voted
        enqueue b       => 0 ahead for 10
        enqueue c far   => 1 ahead for 10
        release a       => released, push b, prompt c
        release b       => released, prompt c
        enqueue c #     => voted",
    );
}

#[test]
fn f3_waiters_that_no_longer_listen_lose_their_turn() {
    play(
        "
        enqueue a       => voted
        enqueue B       => 0 ahead for 10
        enqueue C       => 1 ahead for 10
        enqueue D polls => 2 ahead for 10
        release a       => released
        state           => D:8 |
        -- The caller is there, whether it listens or not.
        enqueue B #     => 0 ahead for 8
        later 4
        enqueue B #     => 0 ahead for 4
        redis DEL r
        enqueue B #     => voted",
    );
}

#[test]
fn f3_a_pattern_subscriber_is_not_a_listener() {
    let mut subject = Subject::new();
    let mut monitor =
        redis::Client::open(subject.server.url()).and_then(|client| client.get_connection());

    redis::cmd("PSUBSCRIBE")
        .arg("*")
        .exec(monitor.as_mut().expect("up"))
        .expect("subscribed");
    subject.play(
        "
        enqueue a => voted
        enqueue B => 0 ahead for 10
        release a => released
        state     => |",
    );
}

#[test]
fn f2_nobody_is_removed_if_subscribers_cannot_be_counted() {
    play(
        "
        redis ACL SETUSER default -pubsub
        enqueue a => voted
        enqueue B => 0 ahead for 10
        release a => released
        state     => B:8 |",
    );
}

#[test]
fn f4_a_queue_that_one_call_cannot_clear_still_keeps_newcomers_out() {
    play(
        "
        enqueue a        => voted
        enqueue B*2500   => 2499 ahead for 10
        enqueue c        => 2500 ahead for 10
        release a        => released
        try d            => refused for 0 [a queue]
        enqueue e        => 0 ahead for 8, push c",
    );
}

#[test]
fn f3_a_waiter_behind_more_expired_places_than_one_call_drops_is_prompted_to_retry() {
    play(
        "
        enqueue a ttl=6    => voted
        enqueue b*2500     => 2499 ahead for 6
        enqueue c place=60 => 2500 ahead for 6
        later 7
        enqueue c #        => 1436 ahead for 0, prompt b1064
        enqueue c #        => 372 ahead for 0, prompt b2128
        enqueue c #        => voted",
    );
}

#[test]
fn c1_a_queue_expires_even_if_somebody_has_deleted_half_of_it() {
    play(
        "
        enqueue a => voted
        enqueue b => 0 ahead for 10
        redis DEL {r}:redlock-fifo:queue
        enqueue c => 0 ahead for 10
        later 11
        keys      =>",
    );
}
