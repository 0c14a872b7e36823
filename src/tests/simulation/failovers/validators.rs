//! The validators.

use super::*;

/// The promises that are judged. `order` is F1, F5 and F7 for a queue; `pause` is that locks resume
/// within seconds if all clients are alive, and that a planned failover costs no lease.
pub(super) const PROMISES: &[&str] = &[
    "S1",
    "S2",
    "S2 in sequence",
    "S3",
    "S6",
    "S7",
    "S8",
    "S10",
    "L1",
    "L9",
    "L10",
    "order",
    "pause",
    BACKED,
];

/// Notes any two calls of a queue that exclude each other and were served out of order.
pub(super) fn check_order(world: &mut World, waiters: &[u16]) {
    count("order checked");
    for (place, first) in waiters.iter().enumerate() {
        for later in &waiters[place + 1..] {
            let [one, other] = [first, later].map(|call| world.history.call(*call));
            let are_readers = one.shared && other.shared && one.permits.is_none();
            if !are_readers && other.had < one.had {
                world.broken(
                    "order",
                    &[*first, *later],
                    format!("call {later} passed call {first}"),
                );
            }
        }
    }
}

/// Notes if a lease ended before its holder released it.
pub(super) fn check_kept(world: &mut World, call: u16) {
    let mut ends = world
        .history
        .notes
        .iter()
        .filter_map(|note| match note.what {
            What::Over(it) if it == call => Some(false),
            What::Releases(it) if it == call => Some(true),
            _ => None,
        });
    if ends.next() != Some(true) {
        world.broken("pause", &[call], "the lease was lost".into());
    }
}
