//! Forms, schedules and dissolves the table's [cohorts](crate::client::cohort).

use std::{mem, sync::Arc};

use super::{Effects, Rows};
use crate::{
    client::{
        batch::{Answered, Commands},
        cohort::{Cohort, Members},
        send_queues::SendQueues,
    },
    quorum::NodeIndex,
    request::{Cx, Outgoing, Steady},
};

/// The minimum size of a cohort: half a full batch. Cohorts never merge, so many small ones would mean many calls. Unit
/// tests use the smallest possible size, so that the simulation has cohorts in most runs.
const SMALLEST: usize = if cfg!(test) { 2 } else { 64 };

impl Rows {
    /// Takes a due request off the schedule if it can join a cohort. The caller must pass the result to
    /// [`form_cohorts`](Self::form_cohorts).
    pub(in crate::client) fn take_if_steady(&mut self, key: u64) -> Option<Steady> {
        // A shutdown reads rows without dissolving cohorts, so none may form once it has begun.
        let is_possible = self.rows.len() >= SMALLEST && !self.shut_down;
        let row = self.rows.get_mut(&key).filter(|_| is_possible)?;
        if mem::take(&mut row.skips_cohort) || row.overflow {
            return None;
        }
        let steady = row.request.steady(Cx { now: self.now, servers: &self.servers })?;
        self.schedule(key, None);
        Some(steady)
    }

    /// Groups steady requests into cohorts, and queues their calls. The other requests queue their own commands.
    pub(in crate::client) fn form_cohorts(
        &mut self,
        mut steady: Vec<(u64, Steady)>,
        queues: &mut SendQueues,
        effects: &mut Effects,
    ) {
        while let Some(cadence) = steady.first().map(|(_, first)| first.cadence) {
            let list: Vec<_> = steady.extract_if(.., |(_, it)| it.cadence == cadence).collect();
            let fits = (SMALLEST..=queues.largest_cohort()).contains(&list.len());
            self.arrivals += u64::from(fits);
            let members = Arc::new(Members { key: self.arrivals, cadence, list });
            let cohort = fits.then(|| Cohort::new(members.clone(), queues.quorum(), self.cx()));
            let Some(cohort) = cohort.flatten() else {
                members.list.iter().for_each(|(key, _)| self.queue_due(*key, queues, effects));
                continue;
            };
            for (key, _) in &members.list {
                self.rows.entry(*key).and_modify(|row| row.cohort = Some(members.key));
            }
            self.cohorts.insert(members.key, cohort);
            self.start_round(members.key, queues, effects);
        }
    }

    /// Queues the calls of a cohort that is due, or dissolves it. Returns false if `key` does not belong to a cohort.
    pub(in crate::client) fn start_round(
        &mut self,
        key: u64,
        queues: &mut SendQueues,
        effects: &mut Effects,
    ) -> bool {
        let Some(cohort) = self.cohorts.get_mut(&key) else {
            return false;
        };
        self.due.remove(&(cohort.next_round, key));
        if cohort.start_round(self.now) {
            self.due.insert((cohort.next_round, key));
            let by = cohort.kept_until.minus(cohort.members.cadence.timeout);
            queues.push_cohort(by, key, cohort.members.list.len());
        } else {
            self.dissolve(key, effects);
        }
        true
    }

    /// Records that a cohort's call to a node is sent now, and returns its members; `None` if there is no such call.
    pub(in crate::client) fn send_cohort(
        &mut self,
        key: u64,
        node: NodeIndex,
        effects: &mut Effects,
    ) -> Option<Arc<Members>> {
        let cohort = self.cohorts.get_mut(&key)?;
        if cohort.send(node, Cx { now: self.now, servers: &self.servers }) {
            return Some(cohort.members.clone());
        }
        self.dissolve(key, effects);
        None
    }

    /// Delivers the outcome of a cohort's call. Returns `None` if it confirms every member. Otherwise, dissolves the
    /// cohort and returns the call as an ordinary batch.
    pub(in crate::client) fn confirm(
        &mut self,
        key: u64,
        Answered { mut batch, mut outcome }: Answered,
        quorum: usize,
        effects: &mut Effects,
    ) -> Option<Answered> {
        let cx = Cx { now: self.now, servers: &self.servers };
        if let Some(cohort) = self.cohorts.get_mut(&key)
            && let Ok(answer) = outcome
        {
            let Some(answer) = cohort.confirm(batch.node, answer, cx) else {
                if effects.interest.any && cohort.confirmed() == quorum {
                    let (members, margin) = (&cohort.members.list, cohort.kept_until.since(cx.now));
                    effects.events.extend(members.iter().filter_map(|(_, it)| it.renewed(margin)));
                }
                return None;
            };
            outcome = Ok(answer);
        }
        self.dissolve(key, effects);
        (batch.cohort, batch.commands) = (None, self.handed_back.remove(&(key, batch.node))?);
        Some(Answered { batch, outcome })
    }

    /// Dissolves the cohort that `key` names or belongs to.
    pub(super) fn dissolve(&mut self, key: u64, effects: &mut Effects) {
        if self.cohorts.is_empty() {
            return;
        }
        let key = self.rows.get(&key).and_then(|row| row.cohort).unwrap_or(key);
        let Some(cohort) = self.cohorts.remove(&key) else {
            return;
        };
        self.due.remove(&(cohort.next_round, key));
        let is_queued = cohort.is_queued();
        let mut handed_back = mem::take(&mut self.handed_back);
        for (position, &(member, _)) in cohort.members.list.iter().enumerate() {
            self.rows
                .entry(member)
                .and_modify(|row| (row.cohort, row.skips_cohort) = (None, is_queued));
            let in_flight = |outgoing: Outgoing| {
                let commands: &mut Commands = handed_back.entry((key, outgoing.node)).or_default();
                commands.push((member, outgoing));
            };
            self.change(member, |it, cx| cohort.catch_up(position, it, cx, in_flight), effects);
        }
        self.handed_back = handed_back;
    }
}
