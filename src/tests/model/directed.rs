//! Runs that are too specific for a search to find.

use super::{
    promises::{Promise, Sight},
    scenario::{ONE_OF_TWO, PLAIN, Scenario, WRITE},
    server::Has,
    world::{Action::*, World},
};

const A: usize = 0;
const B: usize = 1;
const C: usize = 2;

/// Three clients that each want one of two permits.
fn semaphore() -> World {
    World::new(&Scenario {
        asks: &[ONE_OF_TWO; 3],
        ..PLAIN
    })
}

fn assert_ends_well(mut world: World) {
    world.apply(Finish);
    assert!(!world.record.has_broken_any(), "{world:?}");
    assert!(world.shows(Sight::AllServed));
}

/// The holder's quorum moves from B and C to A and C during one round of a scan, so neither list
/// would show it.
#[test]
fn s8_a_node_on_which_a_vote_has_lapsed_during_a_scan_sends_no_list() {
    let mover = 0;
    let other = 1;
    let scanner = 2;
    let mut world = semaphore();

    world.apply_all(&[
        Cut(mover, A),
        Start(mover),
        Pass(0),
        Cut(other, B),
        Start(other),
        Pass(0),
    ]);
    world.apply_all(&[Cut(mover, B), Pass(1100)]);
    assert_eq!(world.holders(), [mover, other]);

    // The scanner gets the votes of A and B, and then the list of A.
    world.apply_all(&[
        Cut(scanner, C),
        Start(scanner),
        Deliver(scanner, A),
        Deliver(scanner, B),
    ]);
    world.apply_all(&[Jam(scanner, B), Pass(0)]);

    assert!(world.counts(scanner, A) && world.counts(scanner, B));
    assert_eq!(
        [A, B].map(|node| world.has(mover, node)),
        [Has::Nothing, Has::Vote]
    );

    world.apply_all(&[Heal(mover, A), Pass(150)]);
    assert_eq!(
        [A, B].map(|node| world.has(mover, node)),
        [Has::Vote, Has::Nothing]
    );

    world.apply_all(&[Heal(scanner, B), Deliver(scanner, B)]);
    assert_eq!(world.holders(), [mover, other]);
    assert_ends_well(world);
}

/// B has forgotten a holder that still counts it. The scanner's own vote there is inherited, so it
/// counts too.
#[test]
fn s8_a_node_in_its_grace_is_not_queried_for_a_list() {
    let forgotten = 0;
    let other = 1;
    let scanner = 2;
    let mut world = semaphore();

    world.apply_all(&[Cut(forgotten, A), Start(forgotten), Pass(0)]);
    world.apply_all(&[
        Cut(other, B),
        Start(other),
        Pass(0),
        Cut(forgotten, B),
        Cut(scanner, C),
    ]);
    world.apply_all(&[Start(scanner), Pass(0), Restart(B), Pass(500)]);
    assert!(world.counts(scanner, A) && world.counts(scanner, B));
    assert_eq!(world.holders(), [forgotten, other]);
    assert_ends_well(world);
}

/// The scanner's first lists lacked the others, but its quorum broke before it entered, and they
/// entered meanwhile.
#[test]
fn s8_a_scan_is_forgotten_when_its_quorum_breaks() {
    let one = 0;
    let other = 1;
    let scanner = 2;
    let mut world = World::new(&Scenario {
        asks: &[ONE_OF_TWO; 3],
        lazy: Some(scanner),
        ..PLAIN
    });

    world.apply_all(&[
        Cut(scanner, C),
        Start(scanner),
        Pass(0),
        Pause(scanner),
        Pass(1300),
    ]);
    world.apply_all(&[
        Cut(one, A),
        Start(one),
        Pass(0),
        Cut(other, B),
        Start(other),
        Pass(0),
    ]);
    world.apply_all(&[
        Resume(scanner),
        Pass(0),
        Poll(scanner),
        Pass(0),
        Poll(scanner),
    ]);

    assert!(world.counts(scanner, A) && world.counts(scanner, B));
    assert_eq!(world.holders(), [one, other]);
    assert_ends_well(world);
}

/// The reply to the confirmation arrives in time, but the client reads it only after its lease has
/// expired.
#[test]
fn s3_a_reply_that_is_read_after_the_lease_has_ended_does_not_revive_it() {
    let mut world = World::new(&Scenario {
        asks: &[WRITE],
        nodes: 1,
        ..PLAIN
    });
    world.apply_all(&[Start(0), Pass(0), Wait, Pause(0), Pass(900), Resume(0)]);
    assert!(world.shows(Sight::LostLease));
    assert_ends_well(world);
}

/// Node A keeps listing the later waiter, so the earlier one could never clear it, and a free
/// permit would stay unused.
#[test]
fn l1_waiters_give_their_votes_back_to_an_overfull_node() {
    let holder = 0;
    let first = 1;
    let second = 2;
    let mut world = semaphore();

    world.apply_all(&[
        Cut(holder, A),
        Start(holder),
        Pass(0),
        Cut(first, C),
        Cut(second, C),
    ]);
    world.apply_all(&[Start(first), Deliver(first, A), Deliver(first, B)]);
    world.apply_all(&[Start(second), Deliver(second, A), Deliver(second, B)]);
    world.apply_all(&[Heal(holder, A), Deliver(holder, A)]);

    assert_eq!(
        [holder, first, second].map(|client| world.has(client, A)),
        [Has::Vote; 3]
    );

    world.apply(Pass(500));
    assert_eq!(world.holders(), [holder, first]);
    assert_ends_well(world);
}

/// This is the cost of R5's exception for a new deployment.
#[test]
fn s5_only_wait_after_cold_start_covers_a_majority_that_restarts_while_the_rest_is_unreachable() {
    for wait_after_cold_start in [false, true] {
        let mut world = World::new(&Scenario {
            newcomer: Some(1),
            wait_after_cold_start,
            ..PLAIN
        });
        world.apply_all(&[Start(0), Pass(0), Pause(0), Restart(A), Restart(B)]);
        world.apply_all(&[Cut(1, C), Start(1), Pass(100)]);
        assert_eq!(
            world.record.has_broken(Promise::Exclusion),
            !wait_after_cold_start
        );
    }
}
