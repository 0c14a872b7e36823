//! Shared votes on a lock.

use super::subject::play;

#[test]
fn s6_the_key_lasts_as_long_as_the_longest_vote() {
    play(
        "
        enqueue a:shared ttl=20 => voted
        enqueue b:shared        => voted
        try w                   => refused for 20 [redlock-fifo:shared]
        release a:shared        => released
        try w                   => refused for 10 [redlock-fifo:shared]
        confirm b:shared ttl=30 => voted
        try w                   => refused for 30 [redlock-fifo:shared]
        release b:shared        => released
        keys                    => seq",
    );
}

#[test]
fn s6_a_short_place_does_not_end_the_list_of_readers() {
    play(
        "
        enqueue a:shared ttl=30 => voted
        enqueue w place=1       => 0 ahead for 30
        later 20
        confirm a:shared        => voted",
    );
}

/// The keys have moved to a shard whose clock is behind.
#[test]
fn s6_a_renewal_prolongs_keys_that_would_end_before_the_vote() {
    play(
        "
        enqueue a:shared ttl=20 => voted
        redis PEXPIRE r 60000
        redis PEXPIRE {r}:redlock-fifo:waiters 60000
        confirm a:shared        => voted
        later 5
        try w                   => refused for 15 [redlock-fifo:shared]
        state                   => a:15 |",
    );
}

/// The keys have moved to a shard whose clock is ahead.
#[test]
fn l6_a_key_that_outlasts_the_votes_blocks_no_repair() {
    play(
        "
        enqueue a:shared ttl=1 => voted
        redis PEXPIRE r 300000
        redis PEXPIRE {r}:redlock-fifo:waiters 300000
        later 2
        try w                  => refused for 3 [redlock-fifo:shared]
        repair a:shared        => voted
        state                  => a:10 |",
    );
}

#[test]
fn f5_readers_up_to_the_next_writer_are_admitted_together() {
    play(
        "
        enqueue v        => voted
        enqueue a:shared => 0 ahead for 10
        enqueue b:shared => 1 ahead for 10
        enqueue w        => 2 ahead for 10
        enqueue c:shared => 3 ahead for 10
        release v        => released, push a b
        release a:shared => released
        release b:shared => released, push w
        release w        => released, push c",
    );
}

#[test]
fn f5_a_reader_waits_behind_a_writer_but_a_repair_joins() {
    play(
        "
        enqueue a:shared => voted
        enqueue w        => 0 ahead for 10
        -- What is in this reader's way is the writer's place (F3).
        enqueue b:shared => 1 ahead for 5
        try c:shared     => refused for 10 [a queue]
        repair d:shared ttl=9 => voted
        release w        => released, push b
        state            => a:10 d:9 b:8 |",
    );
}

#[test]
fn f5_the_first_reader_that_one_call_cannot_admit_is_prompted() {
    play(
        "
        enqueue w              => voted
        enqueue a*1200:shared  => 1199 ahead for 10
        release w              => released, push 1000 ids, prompt a1000
        enqueue a1000:shared # => voted, push 199 ids",
    );
}

#[test]
fn s6_votes_from_before_a_deletion_do_not_come_back() {
    play(
        "
        enqueue a:shared => voted
        redis DEL r
        confirm a:shared => gone
        enqueue b:shared => voted
        confirm a:shared => gone
        state            => b:10 |",
    );
}

#[test]
fn s6_the_key_stays_when_the_list_of_readers_is_deleted() {
    play(
        "
        enqueue a:shared       => voted
        redis DEL {r}:redlock-fifo:waiters
        release a:shared       => nothing
        enqueue b:shared ttl=1 => 0 ahead for 10
        release b:shared       => released
        enqueue w              => 0 ahead for 10",
    );
}
