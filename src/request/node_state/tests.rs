use std::sync::Arc;

use super::*;
use crate::{
    holder::{ClientId, HolderId},
    resource::Resource,
    runtime::rng::Rng,
};

#[test]
fn l6_an_answer_from_before_a_vote_does_not_undo_the_push_that_told_of_it() {
    let now = Time::ORIGIN.plus(Duration::from_secs(9));
    let waiter_ttl = Duration::from_secs(5);
    let mut node = NodeState::new();
    let asked = Enqueue {
        resource: Arc::new(Resource::new("", "r").expect("a name")),
        id: HolderId::new(Rng.uuid(), &ClientId::new(Rng.uuid(), ""), 0),
        number: Some(7),
        ttl: waiter_ttl,
        room: None,
        gives_back: false,
    };
    // All answers fall within one millisecond, so they have the same `waiter_end`.
    let waits = |node: &mut NodeState, seq| {
        let value =
            Enqueued::Waiting { number: 7, ahead: 0, waiter_end: 14_000, holder_ttl: None, seq };
        let answer = Answer { sent: now, incarnation: Incarnation::test(1, 1), value };
        node.on_enqueued(now, waiter_ttl, &asked, &answer, waiter_ttl, &Config::default())
    };
    let config = Config::default();
    waits(&mut node, 7);
    assert!(!node.on_push(14_000, 7, &config, now), "given back since");
    assert!(node.on_push(14_000, 8, &config, now));
    waits(&mut node, 7);
    assert!(node.vote().is_some(), "it was given later");
    waits(&mut node, 8);
    assert!(node.vote().is_none(), "it has ended since");
}
