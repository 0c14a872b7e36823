//! Confirmations, repairs, and leases that an operator takes away.

use super::subject::{Subject, id, play, resource_of};
use crate::node::codec::{self, Invocation};

#[test]
fn s4_a_confirmation_never_shortens_a_vote_and_never_creates_one() {
    for kind in ["", ":shared", ":1/2"] {
        play(
            &"
            confirm a@        => gone
            keys              =>
            enqueue a@        => voted
            confirm a@ ttl=30 => voted
            confirm a@ ttl=1  => voted
            confirm b@        => gone
            state             => a:30 |
            later 31
            confirm a@        => gone"
                .replace('@', kind),
        );
    }
}

#[test]
fn l5_a_repair_takes_a_free_vote_before_the_queue() {
    play(
        "
        enqueue a       => voted
        enqueue b       => 0 ahead for 10
        redis DEL r
        repair a ttl=20 => voted
        state           => a:20 | b",
    );
}

#[test]
fn l5_a_repair_waits_first_in_queue_and_prompts_the_owners() {
    play(
        "
        enqueue b #5   => voted
        enqueue c #6   => 0 ahead for 8
        repair a       => 0 ahead for 8, prompt b
        enqueue b #5   => outranked
        give back b #5 => 0 ahead for 8, push a
        state          => a:8 | b c",
    );
    play(
        "
        enqueue b:shared => voted
        enqueue c:shared ttl=9 => voted
        repair a         => 0 ahead for 10, prompt b c",
    );
}

#[test]
fn l6_f2_leases_and_places_go_on_when_the_server_is_full() {
    for kind in ["", ":shared", ":1/1"] {
        let other = if kind == ":1/1" { kind } else { "" };
        play(
            &"
            enqueue a@        => voted
            enqueue b%        => 0 ahead for 10
            redis CONFIG SET maxmemory 1
            enqueue c% name=s => OOM
            confirm a@ ttl=20 => voted
            enqueue b% #      => 0 ahead for 20
            release a@        => released, push b
            give back b% #    => voted
            revoke b%         => released, prompt b
            confirm b%        => revoked"
                .replace('@', kind)
                .replace('%', other),
        );
    }
}

#[test]
fn s1_a_revoked_vote_expires_under_a_placeholder() {
    for (kind, placeholder) in [("", "taken away"), (":shared", "-a"), (":1/1", "-a")] {
        let other = if kind == ":1/1" { kind } else { "" };
        play(
            &"
            enqueue a@   => voted
            enqueue b% place=60 => 0 ahead for 10
            revoke a@    => released, prompt a
            revoke a@    => nothing
            confirm a@   => revoked
            repair a@    => revoked
            release a@   => nothing
            state        => PLACEHOLDER:10 | b
            later 11
            enqueue b% # => voted"
                .replace('@', kind)
                .replace('%', other)
                .replace("PLACEHOLDER", placeholder),
        );
    }
}

#[test]
fn a_vote_that_is_revoked_at_once_is_not_repaired_while_its_mark_lasts() {
    for kind in ["", ":shared", ":1/1"] {
        play(
            &"
            revoke a@ at_once    => nothing
            enqueue a@           => voted
            revoke b@ at_once    => nothing
            revoke a@ at_once    => released, prompt a
            state                => |
            later 10
            repair a@            => revoked
            later 2
            confirm a@           => gone
            -- The holder's release removes the mark.
            enqueue a@           => voted
            revoke a@ at_once    => released, prompt a
            release a@           => nothing
            keys                 => seq"
                .replace('@', kind),
        );
    }
}

#[test]
fn the_value_of_a_shared_key_stands_for_all_its_readers() {
    let mut subject = Subject::new();
    subject.play("enqueue a:shared => voted\n enqueue b:shared => voted");
    let all = Invocation::revoke(&resource_of(&id("a"), "r"), "redlock-fifo:shared", false);
    assert_eq!(codec::revoked(&subject.call(&all).1), Ok(true));
    subject.play("confirm a:shared => gone\n confirm b:shared => gone");
    subject.play("state => taken away:10 |");
}
