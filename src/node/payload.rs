//! The commands of a call, with their encoding for a Redis server.
//!
//! A round usually sends the same commands to every node. The first node encodes them, and the others reuse its work.

use std::{collections::VecDeque, mem, sync::Arc};

use redis::Cmd;

use super::encode::{Encoded, Header, Scripts};
use crate::message::{Command, Replies};

/// How many encodings are kept. A node that lags has several calls in flight.
const RECENT: usize = 8;

/// Commands of one kind. The caller keeps this from one call to the next.
#[derive(Default)]
pub(crate) struct Payload {
    commands: Vec<Command>,
    /// The header of the newest encoding, or `None` if the current `commands` have not been encoded yet.
    header: Option<Header>,
    /// The last few encodings. A new one reuses the oldest one's buffer, unless a call in flight still holds it.
    recent: VecDeque<Arc<Encoded<Replies>>>,
}

impl Payload {
    pub(crate) fn commands(&self) -> &[Command] {
        &self.commands
    }

    /// Replaces the commands, and keeps their encoding if they are the same as before.
    pub(crate) fn set<'a>(&mut self, commands: impl Iterator<Item = &'a Command> + Clone) {
        if !commands.clone().eq(&self.commands) {
            self.clear();
            self.commands.extend(commands.cloned());
        }
    }

    /// Drops the commands, and any encoding that may be large.
    pub(crate) fn clear(&mut self) {
        self.commands.clear();
        self.header = None;
        self.recent.retain(|encoded| encoded.is_short);
    }

    /// The call for a server that needs `header`. Its deadline is up to `slack` milliseconds early, so that servers
    /// whose clocks differ by less than half of that can share it. An early deadline is always safe (S4).
    pub(super) fn encode(
        &mut self,
        scripts: &Scripts,
        header: Header,
        slack: u64,
    ) -> Arc<Encoded<Replies>> {
        let serves = |known: &Header| {
            (header.deadline.saturating_sub(slack)..=header.deadline).contains(&known.deadline)
                && *known == Header { deadline: known.deadline, ..header }
        };
        if let Some(latest) = self.recent.back()
            && self.header.as_ref().is_some_and(serves)
            && latest.is_known_to(scripts)
        {
            return latest.clone();
        }
        // Zero would mean no deadline.
        let header =
            Header { deadline: header.deadline.saturating_sub(slack / 2).max(1), ..header };
        let encode = |cmd| Encoded::call(cmd, scripts, header, &self.commands);
        let oldest = if self.recent.len() == RECENT { self.recent.pop_front() } else { None };
        let encoded = if let Some(mut oldest) = oldest
            && let Some(unused) = Arc::get_mut(&mut oldest)
        {
            *unused = encode(mem::take(&mut unused.cmd));
            oldest
        } else {
            let parts = 9 + 9 * self.commands.len();
            Arc::new(encode(Cmd::with_capacity(parts, 32 * parts)))
        };
        self.header = Some(header);
        self.recent.push_back(encoded.clone());
        encoded
    }
}

#[cfg(test)]
impl FromIterator<Command> for Payload {
    fn from_iter<I: IntoIterator<Item = Command>>(commands: I) -> Self {
        Self { commands: commands.into_iter().collect(), ..Self::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::encode::tests::{HEADER, enqueue, scripts, words};

    fn until(deadline: u64) -> Header {
        Header { deadline, ..HEADER }
    }

    #[test]
    fn nodes_with_similar_clocks_share_one_encoding() {
        let command = Command::Enqueue(enqueue("a", None, None));
        let mut payload = Payload::default();
        let encodings = [500, 496, 504].map(|deadline| {
            payload.set([command.clone()].iter());
            payload.encode(&scripts(), until(deadline), 8)
        });
        assert!(encodings.iter().all(|encoded| Arc::ptr_eq(encoded, &encodings[0])));
    }

    #[test]
    fn s4_a_shared_deadline_is_never_late_and_at_most_the_slack_early() {
        let mut payload: Payload =
            [Command::Enqueue(enqueue("a", None, None))].into_iter().collect();
        for deadline in [500, 495, 500, 505, 1, 3, 9, 9_000, 500] {
            let encoded = payload.encode(&scripts(), until(deadline), 8);
            let sent: u64 = words(&encoded.cmd)[9].parse().expect("a deadline");
            assert!(sent > 0 && sent <= deadline && sent + 8 >= deadline, "{sent} for {deadline}");
        }
    }

    #[test]
    fn any_other_difference_gets_an_encoding_of_its_own() {
        let [one, other] = ["a", "b"].map(|name| Command::Enqueue(enqueue(name, None, None)));
        // This server gives `enqueue` the name that the others have for `release`.
        let renamed = Scripts::new(["re", "ex", "en", "in", "ha", "us", "ta"].map(Into::into));
        let mut payload = Payload::default();
        for (command, scripts, header) in [
            (&one, &scripts(), HEADER),
            (&other, &scripts(), HEADER),
            (&other, &renamed, HEADER),
            (&other, &renamed, Header { floor: 99, ..HEADER }),
            (&one, &renamed, Header { floor: 99, ..HEADER }),
        ] {
            payload.set([command].into_iter());
            let alone = Encoded::call(Cmd::new(), scripts, header, payload.commands());
            assert_eq!(words(&payload.encode(scripts, header, 0).cmd), words(&alone.cmd));
        }
    }
}
