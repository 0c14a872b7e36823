//! The validators of exclusion and of tokens, for readers, writers and permits.

use std::time::Duration;

use super::{PERMITS, history::Request, promises::Trial};

impl Trial<'_> {
    /// Only readers hold a name together. This includes S1, whether the holders lived to see the overlap or not.
    pub(crate) fn s6(mut self) -> Self {
        for acquisitions in self.history.acquisitions() {
            let mut holders: Vec<&Request> = Vec::new();
            for next in acquisitions {
                holders.retain(|holder| lasts_until(holder, next));
                if let Some(holder) = holders.iter().find(|holder| holder.excludes(next)) {
                    self.broken("S6: an exclusive holder was not alone", holder, next);
                }
                holders.push(next);
            }
        }
        self
    }

    /// A writer's token is above all earlier ones, and a reader's is above those of earlier writers.
    pub(crate) fn s7(self) -> Self {
        self.tokens_rise(|request| request.acquired)
    }

    /// The same where S6 is void: a lease counts as earlier only if it began before the other was asked for.
    /// No two writers share a token even then.
    pub(crate) fn s7_of_overlapping_leases(mut self) -> Self {
        for mut writers in self.history.acquisitions() {
            writers.retain(|request| !request.shared);
            writers.sort_by_key(|request| request.token);
            for pair in writers.windows(2).filter(|pair| pair[0].token == pair[1].token) {
                self.broken("S2: two leases with one token", pair[0], pair[1]);
            }
        }
        self.tokens_rise(|request| Some(request.asked))
    }

    fn tokens_rise(mut self, start: fn(&Request) -> Option<Duration>) -> Self {
        for mut acquisitions in self.history.acquisitions() {
            let mut earlier = acquisitions.clone().into_iter().peekable();
            acquisitions.sort_by_key(|request| start(request));
            // The writer and the reader with the highest token so far.
            let mut highest = [None::<&Request>; 2];
            for next in acquisitions {
                while let Some(before) = earlier.next_if(|other| other.acquired < start(next)) {
                    let highest = &mut highest[usize::from(before.shared)];
                    *highest = highest.filter(|it| it.token > before.token).or(Some(before));
                }
                let mut rivals = highest.iter().flatten().filter(|before| before.excludes(next));
                if let Some(before) = rivals.find(|before| before.token >= next.token) {
                    self.broken("S7: the token did not rise", before, next);
                }
            }
        }
        self
    }

    /// No more permits are valid at once than the semaphore has.
    pub(crate) fn s8(mut self) -> Self {
        let mut permits = self.history.acquisitions().concat();
        permits.retain(|request| request.permits > 0);
        permits.sort_by_key(|permit| permit.acquired);
        let mut holders: Vec<&Request> = Vec::new();
        for next in permits {
            holders.retain(|holder| lasts_until(holder, next));
            if holders.iter().map(|holder| holder.permits).sum::<u64>() + next.permits
                > PERMITS.into()
            {
                self.broken("S8: too many permits", &holders, next);
            }
            holders.push(next);
        }
        self
    }
}

/// Whether `holder` was still valid when `next` got its guard.
fn lasts_until(holder: &Request, next: &Request) -> bool {
    holder.held().map(|(_, until)| until) > next.acquired
}
