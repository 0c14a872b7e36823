//! S8: no more permits are valid than the semaphore has, each with a slot of its own, whose tokens rise.

use std::collections::BTreeMap;

use super::broken;
use crate::tests::simulation::{
    history::{History, Note, Violation, What},
    work::PERMITS,
};

pub(super) fn validate(history: &History) -> Vec<Violation> {
    let mut tokens = BTreeMap::new();
    let mut found = Vec::new();
    for Note { at, what } in &history.notes {
        let What::Permit { slot, token, beside } = what else {
            continue;
        };
        if *slot >= PERMITS || beside.contains(slot) {
            let what = format!("slot {slot} of {PERMITS} was given beside {beside:?}");
            found.push(broken("S8", *at, &[], what));
        }
        if let Some(earlier) = tokens.insert(slot, token).filter(|earlier| *earlier >= token) {
            found.push(broken(
                "S8",
                *at,
                &[],
                format!("slot {slot} got token {token} after {earlier}"),
            ));
        }
    }
    found
}
