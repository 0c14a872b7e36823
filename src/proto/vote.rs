//! The state of one request on one node: the open call (R1), pushes (R3), and whether the vote
//! counts (R6).
//!
//! [`Standing`] is what the node stores for the request, and decides give-backs and repairs.
//! [`Validity`] is how long the client counts the vote, and decides quorums. The two can differ: a
//! node in its grace can have a vote that is not valid, and can have forgotten one that still is.

use std::time::Duration;

use super::{
    message::{List, Op, Push, Reply},
    time::Time,
    timing::{BURST, PAUSE, Timing},
};
use crate::error::Cause;

/// What a node stores for a request, according to its last reply.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) enum Standing {
    /// The node has not replied since the request began, gave its vote back, or returned from
    /// standing aside.
    #[default]
    Unknown,
    /// The request has had the vote from `since` on. The node keeps it for `ttl` after the last
    /// command.
    Voted {
        counter: u64,
        since: Time,
        ttl: Duration,
    },
    /// See [`Reply::Waiting`].
    Waiting {
        ticket: u64,
        ahead: Option<u64>,
        blocked_until: Time,
        in_front: Option<[List; 2]>,
    },
    /// The request has the vote, but must give it back (R2).
    Outranked,
    /// The node does not have the holder's vote.
    Gone,
    /// A release was sent. If `must_find` is set and the node has nothing to release, the lease was
    /// lost.
    Releasing { must_find: bool },
    /// The node has confirmed the release. `was_missing` says that it should have found something,
    /// and did not.
    Released { was_missing: bool },
}

/// The validity of a vote: how long it counts towards a quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Validity {
    pub(crate) until: Time,
    /// The node's counter when this unbroken validity began, and the highest since then (R9).
    pub(crate) first: u64,
    pub(crate) seen: u64,
}

/// The last command that was sent to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Sent {
    pub(crate) op: Op,
    pub(crate) at: Time,
    /// The requested duration of the vote.
    pub(crate) ttl: Duration,
    /// The requested waiter ttl, and the place's expiry on the node's clock.
    pub(crate) waiter_ttl: Duration,
    pub(crate) expiry: u64,
    /// The request's round at that time.
    pub(crate) round: u32,
    /// The connection that carried the command, and the end of that server's grace.
    pub(crate) session_id: u64,
    pub(crate) grace_end: Time,
    /// Whether the server is a successor, and whether it could prolong a valid vote then (R14).
    pub(crate) is_to_successor: bool,
    pub(crate) renews: bool,
    /// When the command's deadline has surely passed on the node's clock.
    pub(crate) ends: Time,
    /// The vote's `expires` before this command.
    pub(crate) expires_before: Time,
}

/// What a confirmed release has removed from a node. A successor may still have it (R16).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Removed {
    /// When the node confirmed the release.
    pub(crate) at: Time,
    /// When the vote or the place would have ended by itself.
    pub(crate) expires: Time,
}

/// The state of the last call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Call {
    /// The node has replied, or nothing was sent yet.
    #[default]
    Replied,
    Open,
    /// The call is open, and a push has already reported a vote.
    Pushed,
    /// The call got no reply, so the command may run until its deadline.
    Lost,
}

/// The state of one request on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Vote {
    pub(crate) standing: Standing,
    validity: Option<Validity>,
    last: Option<Sent>,
    call: Call,
    /// The round of the last command that got a reply, and when that reply arrived.
    pub(crate) replied_round: u32,
    pub(crate) replied_at: Time,
    /// The send time of the last command that returned a vote or a ticket. The request's view of
    /// this node's queue is at least that recent.
    pub(crate) known_as_of: Time,
    /// Whether the last reply "voted" gave the vote validity.
    pub(crate) has_counted: bool,
    /// The connection on which the node last reported a vote or a place, or else that of the first
    /// command; and until when that server keeps the vote at least.
    backing: Option<(u64, Time)>,
    /// The highest expiry that a push may repeat.
    last_near_expiry: u64,
    /// Why the last call failed.
    pub(crate) failure: Option<Cause>,
    /// Whether the last call arrived after its deadline.
    was_late: bool,
    /// Whether to send the next command as soon as possible.
    pub(crate) is_prompted: bool,
    /// Until when the node may have a vote or a place of the request.
    pub(crate) expires: Time,
    /// The value of `expires` before the last confirmed release.
    expires_unless_released: Time,
    /// The rate limiter, which each command advances by a [`PAUSE`].
    pace: Time,
}

impl Vote {
    /// The vote's validity, if the vote is valid at `now`.
    pub(crate) fn validity(&self, now: Time) -> Option<Validity> {
        self.validity.filter(|validity| validity.until > now)
    }

    pub(crate) fn last(&self) -> Option<&Sent> {
        self.last.as_ref()
    }

    pub(crate) fn is_open(&self) -> bool {
        matches!(self.call, Call::Open | Call::Pushed)
    }

    /// Whether the server of the session `session_id` has everything that the request had on this
    /// node: its place, and its vote for as long as that is valid, up to `limit` (R14).
    pub(crate) fn is_restored(&self, session_id: u64, limit: Time, now: Time) -> bool {
        let relied_on = self
            .validity(now)
            .map_or(Time::ORIGIN, |it| it.until.min(limit));
        self.backing
            .is_none_or(|(on, until)| on == session_id && until >= relied_on)
    }

    /// The session on which the node last reported a vote or a place.
    pub(crate) fn backed_by(&self) -> Option<u64> {
        Some(self.backing?.0)
    }

    /// Whether the request neither counts this node, nor can have anything on it.
    pub(crate) fn is_void(&self, now: Time) -> bool {
        self.validity(now).is_none() && !self.is_open() && self.expires <= now
    }

    /// Whether the vote is valid although a restarted server has forgotten it. A successor's denial
    /// is no such case, because the holder is expected to restore its vote there.
    pub(crate) fn is_forgotten(&self, now: Time) -> bool {
        self.is_denied()
            && self.validity(now).is_some()
            && self.last.is_some_and(|last| !last.is_to_successor)
    }

    /// The earliest time for the next command; `None` while a call is open (R1).
    pub(crate) fn free_from(&self) -> Option<Time> {
        let paced = self.pace.minus(BURST);
        match (self.call, &self.last) {
            (Call::Open | Call::Pushed, _) => None,
            (Call::Lost, Some(last)) => Some(paced.max(last.ends)),
            _ => Some(paced),
        }
    }

    /// The expiry for a place that ends at `millis`. Its two lowest bits tell the node whether the
    /// client listens (R4), and whether the place is far from the front (R13).
    ///
    /// A push grants the vote by repeating an expiry, so an expiry near the front is never used
    /// twice (R3). No push repeats a far expiry, so the waiter ttl can shrink as the waiter moves
    /// up.
    pub(crate) fn next_expiry(&mut self, millis: u64, listens: bool, is_far: bool) -> u64 {
        if is_far {
            return millis.next_multiple_of(4) + 2 + u64::from(listens);
        }
        self.last_near_expiry = millis.max(self.last_near_expiry + 1).next_multiple_of(4);
        self.last_near_expiry + u64::from(listens)
    }

    /// Whether the node's last reply was that the request has no vote.
    pub(crate) fn is_denied(&self) -> bool {
        matches!(self.standing, Standing::Waiting { .. } | Standing::Gone)
    }

    pub(crate) fn is_releasing(&self) -> bool {
        matches!(self.standing, Standing::Releasing { .. })
    }

    pub(crate) fn is_released(&self) -> bool {
        matches!(self.standing, Standing::Released { .. })
    }

    /// How many waiters are ahead, if the request has a place or the vote.
    pub(crate) fn ahead(&self) -> Option<u64> {
        match self.standing {
            Standing::Waiting { ahead, .. } => ahead,
            Standing::Voted { .. } => Some(0),
            _ => None,
        }
    }

    /// Schedules a command to the node at once, and clears the last failure, which says nothing
    /// about the next reply.
    pub(crate) fn ask_again(&mut self) {
        (self.is_prompted, self.failure) = (true, None);
    }

    /// What the last command has removed, if it was a release and the node has confirmed it.
    pub(crate) fn removed(&self) -> Option<Removed> {
        let removed = Removed {
            at: self.replied_at,
            expires: self.expires_unless_released,
        };
        self.is_released().then_some(removed)
    }

    /// Allows for a new primary that still has what the last release removed (R16).
    pub(crate) fn undo_release(&mut self) {
        self.expires = self.expires.max(self.expires_unless_released);
    }

    /// Lets the next command go without a pause.
    pub(crate) fn reset_pace(&mut self) {
        self.pace = Time::ORIGIN;
    }

    /// Stops counting the vote, and marks it to be given back (R2).
    pub(crate) fn give_back(&mut self) {
        if matches!(self.standing, Standing::Voted { .. }) {
            (self.validity, self.standing) = (None, Standing::Outranked);
        }
    }

    /// Records a command. Any vote or place that it creates ends by `expires`.
    pub(crate) fn send(&mut self, sent: Sent, expires: Time) {
        match (sent.op, &self.standing) {
            // The first release may have run.
            (Op::Release, Standing::Releasing { .. } | Standing::Released { .. }) => {
                self.standing = Standing::Releasing { must_find: false };
            }
            (Op::Release, _) => {
                // Even a valid vote may be gone: a restarted node may have forgotten it, or it may
                // expire while the release is in flight.
                let may_be_gone = |it: Validity| sent.at < sent.grace_end || it.until < sent.ends;
                let is_excused = self.validity(sent.at).is_some_and(may_be_gone);
                self.standing = Standing::Releasing {
                    must_find: !is_excused,
                };
                self.validity = None;
            }
            // `give_back` has already ended the validity.
            (Op::GiveBack, _) | (_, Standing::Releasing { .. } | Standing::Released { .. }) => {
                self.standing = Standing::Unknown;
            }
            _ => {}
        }
        (self.last, self.call, self.is_prompted) = (Some(sent), Call::Open, false);
        self.backing.get_or_insert((sent.session_id, Time::ORIGIN));
        self.expires = self.expires.max(expires);
        self.pace = self.pace.max(sent.at).plus(PAUSE);
    }

    /// Ends the open call with its reply.
    pub(crate) fn on_reply(&mut self, reply: &Reply, now: Time, timing: &Timing) {
        let Some(last) = self.last else { return };
        let was_pushed = std::mem::take(&mut self.call) == Call::Pushed;
        (self.replied_round, self.replied_at) = (last.round, now);
        (self.failure, self.was_late) = (None, false);
        if matches!(reply, Reply::Waiting { .. }) {
            self.known_as_of = last.at;
        }
        self.standing = match *reply {
            Reply::Voted { counter, .. } => return self.on_voted(counter, last.ttl, now, timing),
            // The node sent the push after this reply, but the push overtook it.
            Reply::Waiting { .. } if was_pushed => return,
            Reply::Waiting {
                ticket,
                ahead,
                blocked_for,
                ref in_front,
            } => {
                if ahead.is_none() {
                    self.expires = Time::ORIGIN;
                }
                let (blocked_until, in_front) = (now.plus(blocked_for), in_front.clone());
                Standing::Waiting {
                    ticket,
                    ahead,
                    blocked_until,
                    in_front,
                }
            }
            Reply::Gone | Reply::Revoked | Reply::Foreign(_) => Standing::Gone,
            Reply::Released { found } => {
                self.expires_unless_released = self.expires_unless_released.max(self.expires);
                self.expires = Time::ORIGIN;
                let must_find = self.standing == Standing::Releasing { must_find: true };
                Standing::Released {
                    was_missing: must_find && !found,
                }
            }
        };
        // No other client counts this node before its grace ends, so a vote that the node has
        // forgotten stays valid until then (R6). Usually the grace is long past, and the validity
        // ends at once.
        if let Some(validity) = &mut self.validity {
            validity.until = validity.until.min(last.grace_end);
        }
        if self.is_denied() {
            self.backing = Some((last.session_id, Time::ORIGIN));
        }
    }

    /// Records that the open call has failed.
    pub(crate) fn on_error(&mut self, error: Cause) {
        // A command that was refused has left nothing to release.
        let has_not_run = error.has_not_run();
        if let (true, Some(last)) = (has_not_run, self.last) {
            self.expires = last.expires_before;
        }
        // If the key has never been a lock, there is nothing to release, and the node would refuse
        // every retry for a whole lease period.
        let is_release = self.last.is_some_and(|last| last.op == Op::Release);
        if is_release && error == Cause::NotALock && self.replied_at == Time::ORIGIN {
            self.expires = Time::ORIGIN;
        }
        let is_reply = has_not_run || error == Cause::NotALock;
        self.call = if is_reply { Call::Replied } else { Call::Lost };
        // The reading of the node's clock may have been stale, so retry with the one from this
        // reply.
        let is_first_late = error == Cause::Late && !self.was_late;
        self.was_late = error == Cause::Late;
        if is_first_late {
            self.is_prompted = true;
        } else {
            self.failure = Some(error);
        }
    }

    /// Handles a push that came over the session `session_id`. A vote from a handoff lasts for
    /// `period` (R3).
    pub(crate) fn on_push(
        &mut self,
        push: Push,
        session_id: u64,
        period: Duration,
        now: Time,
        timing: &Timing,
    ) {
        if push.expiry == 0 {
            self.is_prompted = true;
            // A node prompts only the first waiter, and requests that have its vote.
            if let Standing::Waiting {
                ahead: Some(ahead), ..
            } = &mut self.standing
            {
                *ahead = 0;
            }
        }
        // Any other push concerns an earlier command, and the reply to the last command supersedes
        // it.
        let is_reply = |last: &Sent| (last.expiry, last.session_id) == (push.expiry, session_id);
        let Some(last) = self.last.filter(is_reply) else {
            return;
        };
        if self.call == Call::Open {
            self.call = Call::Pushed;
        }
        (self.replied_round, self.replied_at) = (last.round, now);
        self.on_voted(push.counter, period, now, timing);
    }

    /// Handles the reply "voted" to the last command, for a vote of `ttl`.
    fn on_voted(&mut self, counter: u64, ttl: Duration, now: Time, timing: &Timing) {
        let Some(last) = self.last else { return };
        let since = match self.standing {
            Standing::Outranked => return,
            Standing::Voted { since, .. } => since,
            _ => now,
        };
        (self.standing, self.known_as_of) = (
            Standing::Voted {
                counter,
                since,
                ttl,
            },
            last.at,
        );
        let (until, old) = (last.at.plus(timing.validity(ttl)), self.validity(now));
        self.backing = self.backing.max(Some((last.session_id, until)));
        // A vote is valid if it continues a valid one, or if it was requested after the grace (R6).
        self.has_counted = if old.is_some() {
            last.renews
        } else {
            last.at >= last.grace_end
        };
        self.validity = match old {
            _ if !self.has_counted => old,
            Some(Validity {
                until: old,
                first,
                seen,
            }) => Some(Validity {
                until: until.max(old),
                first,
                seen: seen.max(counter),
            }),
            None => Some(Validity {
                until,
                first: counter,
                seen: counter,
            }),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The command may still be on its way over the old connection.
    #[test]
    fn s4_after_a_broken_connection_the_next_command_waits_for_the_deadline_of_the_last() {
        let (at, second) = (Time::ORIGIN, Duration::from_secs(1));
        let sent = Sent {
            op: Op::Enqueue,
            at,
            ttl: second,
            waiter_ttl: second,
            expiry: 0,
            round: 1,
            session_id: 1,
            grace_end: at,
            is_to_successor: false,
            renews: true,
            ends: at.plus(second),
            expires_before: at,
        };
        let mut vote = Vote::default();
        vote.send(sent, at.plus(2 * second));
        assert_eq!(vote.free_from(), None);
        vote.on_error(Cause::Broken);
        assert_eq!(vote.free_from(), Some(sent.ends));
    }
}
