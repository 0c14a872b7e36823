//! Tracks the commands that may still remove a request's vote or place on a node.
//!
//! A give-back, or the release of a parked request, carries an id that stays in use. If such a command ran late, it
//! could remove a vote that the request has since counted (S1). The request therefore asks the node for nothing until
//! the command is answered or can no longer run. This applies on any connection, because a connection may be replaced
//! silently.

use smallvec::SmallVec;

use crate::time::Time;

/// The commands that may still run. There is usually none, and rarely more than one.
#[derive(Clone, Debug, Default)]
pub(super) struct GiveBacks(Option<Box<SmallVec<[GiveBack; 1]>>>);

#[derive(Clone, Copy, Debug)]
struct GiveBack {
    /// `None` once no answer is expected.
    serial: Option<u32>,
    until: Time,
    /// The run of the server that the command was sent to; 0 if unknown.
    run: u64,
}

impl GiveBacks {
    /// Records command `serial`, which the node may run as late as `until`.
    pub(super) fn sent(&mut self, serial: u32, until: Time, run: u64, now: Time) {
        let all = self.0.get_or_insert_default();
        all.retain(|it| it.until > now);
        all.push(GiveBack { serial: Some(serial), until, run });
    }

    /// Ends command `serial`. If it `may_still_run`, it is tracked until its deadline, even if a resend succeeds.
    pub(super) fn ended(&mut self, serial: u32, may_still_run: bool) {
        let Some(all) = &mut self.0 else { return };
        let of_it = |it: &GiveBack| it.serial == Some(serial);
        if may_still_run {
            let its = all.iter_mut().filter(|it| of_it(it));
            its.for_each(|it| it.serial = None);
        } else {
            all.retain(|it| !of_it(it));
        }
    }

    /// The last time at which this run of the server may execute a tracked command. Commands sent to an earlier run can
    /// no longer execute.
    pub(super) fn until(&self, run: u64) -> Time {
        let may_run = |it: &&GiveBack| it.run == run || it.run == 0 || run == 0;
        let until = self.0.iter().flat_map(|all| all.iter()).filter(may_run).map(|it| it.until);
        until.max().unwrap_or_default()
    }
}
