//! Tracks the commands that may still run on one node.
//!
//! A node can run a command long after the client has stopped waiting for the answer. A release is final only once no
//! earlier command can still run (S4, C3).

use crate::{message::Incarnation, time::Time};

/// The commands that may still run on one node. Releases are excluded, because they acquire nothing.
#[derive(Clone, Debug, Default)]
pub(super) struct Pending {
    /// The command whose answer the request awaits.
    awaited: Option<Awaited>,
    /// Whether any command may have reached the node.
    may_know: bool,
    /// How many commands have ended, successfully or not. It may wrap, since at most one ends during a release.
    ended: u8,
    /// `stray_until` from before the first command; `None` once a second one may have reached the node.
    before_first: Option<Time>,
    /// The last time at which a command that is no longer awaited may run.
    stray_until: Time,
    /// The last time at which any command, including the awaited one, may take the vote.
    takes_until: Time,
    /// The route of the commands that `takes_until` covers.
    grant_route: Route,
    /// The deadline of the command that ended last.
    last_deadline: Time,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Awaited {
    serial: u32,
    pub(super) sent: Time,
    /// The last time at which the command may run, if it can take a vote or a place.
    takes_until: Time,
}

/// The point after which no earlier command can run on the node. A release sent after that is final.
#[derive(Clone, Copy, Debug)]
pub(super) struct CarriedOut {
    /// An unanswered command may run until this time.
    pub(super) after: Time,
    /// How many commands have ended: an answer that came after the release was sent does not prove that its
    /// command was carried out before the release.
    pub(super) ended: u8,
    /// Set if only one command was ever sent. It replaces `after` once a release finds a vote or ticket, since that
    /// proves the command has run.
    pub(super) after_find: Option<Time>,
}

impl Pending {
    pub(super) fn new() -> Self {
        Self { before_first: Some(Time::default()), ..Self::default() }
    }

    /// Records a command sent on `connection`. `takes_until` is its deadline, if it can take a vote or a place.
    pub(super) fn send(
        &mut self,
        serial: u32,
        takes_until: Option<Time>,
        connection: Option<Incarnation>,
        now: Time,
    ) {
        self.abandon();
        if let Some(until) = takes_until {
            let earlier = (self.takes_until > now).then_some(self.grant_route);
            self.grant_route = Route::of(connection).and(earlier);
            self.takes_until = self.takes_until.max(until);
        }
        self.before_first = (!self.may_know).then_some(self.stray_until);
        self.awaited =
            Some(Awaited { serial, sent: now, takes_until: takes_until.unwrap_or_default() });
    }

    /// Stops awaiting the command in flight, which may still run.
    pub(super) fn abandon(&mut self) {
        if let Some(awaited) = self.awaited.take() {
            self.may_know = true;
            self.stray_until = self.stray_until.max(awaited.takes_until);
        }
    }

    /// Ends command `serial`, or returns `None` if it is not awaited. `sent` is false if it never left the client.
    pub(super) fn end(&mut self, serial: u32, sent: bool) -> Option<Awaited> {
        let awaited = self.awaited.take_if(|awaited| awaited.serial == serial)?;
        self.last_deadline = if sent { awaited.takes_until } else { Time::default() };
        self.may_know |= sent;
        self.ended = self.ended.wrapping_add(1);
        Some(awaited)
    }

    /// Records that the command that just ended was answered, and so has run.
    pub(super) fn answered(&mut self) {
        self.may_know = true;
        self.takes_until = self.takes_until.min(self.stray_until);
    }

    /// Records that the command that just ended has failed. If it `may_run`, it is tracked until its deadline.
    pub(super) fn unanswered(&mut self, may_run: bool) {
        if may_run {
            self.stray_until = self.stray_until.max(self.last_deadline);
        }
        self.takes_until = self.takes_until.min(self.stray_until);
    }

    pub(super) fn is_awaited(&self) -> bool {
        self.awaited.is_some()
    }

    pub(super) fn awaited_since(&self) -> Option<Time> {
        self.awaited.map(|awaited| awaited.sent)
    }

    pub(super) fn awaits(&self, serial: u32) -> bool {
        self.awaited.is_some_and(|awaited| awaited.serial == serial)
    }

    pub(super) fn may_know(&self) -> bool {
        self.may_know || self.is_awaited()
    }

    pub(super) fn ended(&self) -> u8 {
        self.ended
    }

    /// Whether an earlier command can still take the vote after a release was answered on this route. Commands on the
    /// same connection ran before the release, and commands sent to an earlier server run can no longer execute.
    pub(super) fn may_take(&self, answered: Route, pushes: bool, now: Time) -> bool {
        // A user-supplied connection may have reconnected silently.
        let other = self.grant_route != answered || !pushes;
        let other = other && self.grant_route.same_run(answered);
        self.takes_until > now && other
    }

    pub(super) fn carried_out(&self) -> CarriedOut {
        let awaited = self.awaited.map(|awaited| awaited.takes_until);
        CarriedOut {
            after: self.stray_until.max(awaited.unwrap_or_default()),
            ended: self.ended,
            after_find: self.before_first,
        }
    }
}

/// A compact id of the connection that commands were sent on, used to decide whether they ran before a later release.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Route {
    /// The run of the server; 0 matches any run.
    run: u16,
    /// The connection; 0 if unknown or if there were several.
    epoch: u16,
}

impl Route {
    pub(super) fn of(incarnation: Option<Incarnation>) -> Self {
        incarnation.map_or(Self::default(), |Incarnation { run, epoch, .. }| Self {
            run: run as u16,
            // Never 0, which stands for several connections.
            epoch: (epoch % u64::from(u16::MAX)) as u16 + 1,
        })
    }

    /// Whether both may lead to the same run of the server.
    fn same_run(self, other: Self) -> bool {
        self.run == other.run || self.run == 0 || other.run == 0
    }

    /// Merges this route with an earlier one whose commands may still run.
    fn and(self, earlier: Option<Self>) -> Self {
        match earlier {
            Some(earlier) if earlier != self && earlier.same_run(self) => {
                Self { run: if earlier.run == self.run { self.run } else { 0 }, epoch: 0 }
            }
            _ => self,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn c3_what_was_asked_is_over_if_it_went_over_the_same_connection_or_to_an_earlier_run() {
        let route = Incarnation::test;
        let now = Time::default().plus(Duration::from_secs(9));
        let later = now.plus(Duration::from_secs(1));
        let sent = |routes: &[Option<Incarnation>]| {
            let mut pending = Pending::new();
            for (serial, connection) in (0..).zip(routes) {
                pending.send(serial, Some(later), *connection, now);
            }
            pending
        };
        let over = |run, epoch| Route::of(Some(route(run, epoch)));
        let one = sent(&[Some(route(3, 1))]);
        assert!(!one.may_take(over(3, 1), true, now));
        assert!(one.may_take(over(3, 2), true, now));
        assert!(!one.may_take(over(4, 2), true, now));
        assert!(!one.may_take(over(3, 2), true, later));
        assert!(one.may_take(over(0, 2), true, now), "the run is not known");
        let two = sent(&[Some(route(3, 1)), Some(route(3, 2))]);
        assert!(two.may_take(over(3, 2), true, now), "the first went over another");
        assert!(!two.may_take(over(4, 3), true, now));
        let restarted = sent(&[Some(route(3, 1)), Some(route(4, 2))]);
        assert!(!restarted.may_take(over(4, 2), true, now));
        let unknown = sent(&[Some(route(3, 1)), None]);
        assert!(unknown.may_take(over(3, 1), true, now) && unknown.may_take(over(4, 2), true, now));
    }
}
