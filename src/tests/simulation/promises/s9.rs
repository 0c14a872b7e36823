//! S9: nobody has a lock between its holder who hands it over and the one who takes it over, of whom there is one at most.

use std::collections::BTreeSet;

use super::broken;
use crate::tests::simulation::history::{History, Note, Violation, What};

pub(super) fn validate(history: &History) -> Vec<Violation> {
    let mut found = Vec::new();
    let mut taken = BTreeSet::new();
    for (place, Note { at, what }) in history.notes.iter().enumerate() {
        let What::Had(call, _) = what else {
            continue;
        };
        let (resource, before) = (history.call(*call).resource, history.call(*call).before);
        let Some(before) = before else {
            continue;
        };
        if !taken.insert(before) {
            let what =
                format!("the lease of call {before} was taken over twice, by {call} as well");
            found.push(broken("S9", *at, &[before, *call], what));
        }
        let handed = history.call(before).had.unwrap_or(0);
        let between = |note: &&Note| match note.what {
            What::Had(other, _) => {
                let is_other =
                    other != before && other != *call && history.readers([other, before]) < 2;
                is_other && history.call(other).resource == resource && note.at > handed
            }
            _ => false,
        };
        if let Some(Note { what: What::Had(other, _), .. }) =
            history.notes[..place].iter().find(between)
        {
            let what = format!("call {other} had the lock between {before} and {call}");
            found.push(broken("S9", *at, &[before, *other, *call], what));
        }
    }
    found
}
