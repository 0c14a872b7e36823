//! Shared votes with weights.

use super::subject::{Subject, play};

#[test]
fn s8_f7_votes_fit_into_the_limit_and_nobody_passes_the_head() {
    play(
        "
        enqueue a:2/4 => voted
        enqueue b:3/4 => 0 ahead for 10
        enqueue c:1/4 => 1 ahead for 5
        enqueue d:1/4 => 2 ahead for 5
        release a:2/4 => released, push b c
        release b:3/4 => released, push d
        release c:1/4 => released
        release d:1/4 => released
        keys          => seq",
    );
}

#[test]
fn s8_each_request_is_served_by_its_own_limit() {
    play(
        "
        enqueue a:1/1   => voted
        enqueue b:1/2   => voted
        enqueue c:1/2   => 0 ahead for 10
        -- A lock of the same name is unrelated.
        enqueue w       => voted
        release a:1/1   => released, push c
        enqueue d:1/1   => 0 ahead for 10",
    );
}

#[test]
fn l2_a_vote_that_expires_frees_its_weight() {
    play(
        "
        enqueue a:2/3 ttl=1 => voted
        enqueue b:1/3       => voted
        enqueue c:2/3       => 0 ahead for 10
        later 2
        enqueue c:2/3 #     => voted
        enqueue d:1/3       => 0 ahead for 8
        later 30
        keys                =>",
    );
}

#[test]
fn s8_a_scan_lists_the_votes_unless_one_has_lapsed_since_it_began() {
    play(
        "
        enqueue a:1/3 ttl=1        => voted
        enqueue b:1/3              => voted
        enqueue b:1/3 # since=0.1  => voted [a b]
        -- The node may have forgotten a lapse of over a minute ago.
        enqueue b:1/3 # since=2    => voted
        later 1.25
        enqueue b:1/3 # since=0.75 => voted
        enqueue b:1/3 # since=0.1  => voted [b]
        -- A lapse is remembered when no vote is left, and a new vote comes without a list.
        release b:1/3              => released
        enqueue b:1/3 # since=0    => voted
        enqueue b:1/3 # since=0.75 => voted",
    );
}

#[test]
fn s8_one_call_lists_a_semaphore_once() {
    play(
        "
        enqueue a*3:1/3             => voted
        enqueue a*3:1/3 # since=0.1 => voted as in answer 1",
    );
}

#[test]
fn l5_a_repair_may_overfill_a_node_which_outranks_its_votes() {
    play(
        "
        enqueue a:1/2     => voted
        enqueue b:1/2     => voted
        repair h:1/2      => voted
        enqueue a:1/2 #   => outranked
        confirm h:1/2     => voted
        give back b:1/2 # => 0 ahead for 10
        enqueue a:1/2 #   => voted",
    );
}

#[test]
fn a_try_receives_the_votes_and_the_waiters_in_front() {
    play(
        "
        try a:1/2     => voted
        enqueue b:2/2 => 0 ahead for 10
        try c:1/2     => 1 ahead for 5 [a] [b]
        state         => a:10 | b c",
    );
}

#[test]
fn s8_a_client_that_has_gone_loses_its_place_but_keeps_its_vote() {
    play(
        "
        enqueue A:1/2 => voted
        enqueue b:1/2 => voted
        enqueue C:1/2 => 0 ahead for 10
        enqueue d:1/2 => 1 ahead for 10
        release b:1/2 => released, push d
        state         => A:10 d:8 |",
    );
}

/// Otherwise the votes would vanish without lowering `used`.
#[test]
fn s8_the_votes_outlast_the_totals() {
    let mut subject = Subject::new();
    subject.play("enqueue a:1/2 ttl=0.01 => voted\n enqueue b:1/2 ttl=90 => voted");
    let left = |key: &str| subject.server.number(&["PTTL", key]);
    let votes = left("{r:redlock-fifo:permits}:redlock-fifo:waiters");
    assert!((90 * 60_000..votes).contains(&left("r:redlock-fifo:permits")));
}

/// The keys have moved to a shard whose clock is behind.
#[test]
fn s8_a_renewal_prolongs_totals_that_would_end_before_the_vote() {
    play(
        "
        enqueue a:1/1 ttl=20 => voted
        redis PEXPIRE r:redlock-fifo:permits 60000
        confirm a:1/1        => voted
        later 5
        enqueue b:1/1        => 0 ahead for 15",
    );
}
