//! The look-up through sentinels: the primary is the server that a majority of all sentinels names.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicUsize, Ordering},
};

use redis::{Value, cmd};

use super::{
    lines::{Line, Lines, Query, has_new_line},
    poll::{Poll, View, Voter},
};
use crate::{
    error::{Cause, Down, Role, WrongServer},
    node::{
        codec, error,
        transport::{Endpoint, KnownAs},
        url::Address,
    },
    proto::quorum::Quorum,
};

/// How many polls one look-up makes at most.
const ROUNDS: usize = 4;

/// The most connections to one address, however many sentinels it may lead to.
pub(super) const MOST_LINES: usize = 24;

/// The sentinels that watch one node.
pub(super) struct SentinelGroup {
    addresses: Vec<Address>,
    /// How many sentinels exist at least, whatever they say of each other.
    pub(super) least: usize,
    /// The name by which the sentinels know the primary.
    pub(super) service: String,
    /// Holds the credentials for the primary.
    login: Box<Address>,
    pub(super) lines: Lines,
    /// How many lines each address gets, since it may lead to several sentinels.
    lines_per_address: AtomicUsize,
}

/// A sentinel that has replied.
#[derive(Clone)]
pub(super) struct Sentinel<'a> {
    id: String,
    /// The line that has led to this sentinel.
    pub(super) line: Line<'a>,
    /// How many sentinels this one knows, including itself.
    known_sentinels: usize,
    /// For how many milliseconds this sentinel lets the primary be silent.
    #[cfg_attr(not(feature = "cli"), allow(dead_code))]
    pub(super) down_after: Option<u64>,
    /// Whether this sentinel takes the primary to be down.
    #[cfg_attr(not(feature = "cli"), allow(dead_code))]
    pub(super) sees_down: bool,
}

impl Voter for Sentinel<'_> {
    fn id(&self) -> &str {
        &self.id
    }

    fn known_voters(&self) -> usize {
        self.known_sentinels
    }

    /// Every sentinel that watches the service is a voter.
    fn accepts_voter(&self, _other: &Self) -> bool {
        true
    }
}

impl SentinelGroup {
    pub(super) fn new(
        addresses: Vec<Address>,
        least: usize,
        service: String,
        login: Box<Address>,
        lines: Lines,
    ) -> Self {
        Self {
            addresses,
            least,
            service,
            login,
            lines,
            lines_per_address: AtomicUsize::new(1),
        }
    }

    /// Finds the primary that a majority of all sentinels names. An address may lead to any of
    /// them, so this dials until it has reached enough different ones.
    pub(super) async fn find(&self) -> Result<Endpoint, Cause> {
        let mut poll = Poll::new(self.least);

        for _ in 0..ROUNDS {
            let lines_per_address = self.lines_per_address.load(Ordering::Relaxed);
            let lines = self.each_line(lines_per_address);
            let queries = lines.iter().map(|line| self.ask(*line));
            poll = Poll::new(self.least);
            let majority = poll.majority(queries).await;

            if majority.is_some() {
                // A sentinel that has restarted under a new id may have been counted twice, so the
                // majority must hold in a second poll of the same sentinels.
                if let Some(view) = self.ask_again(&poll).await {
                    self.drop_spare_lines(&poll, &lines);
                    return Ok(Endpoint::new(view.primary, None, view.known_as));
                }
            } else {
                let may_reach_others = has_new_line(&lines, &self.each_line(1))
                    || self.renew_lines(&poll, &lines, lines_per_address);
                if !may_reach_others {
                    break;
                }
            }
        }

        Err(self.failure(&poll))
    }

    /// The first `lines_per_address` lines to each address, or to each IP address of a name that has
    /// several.
    pub(super) fn each_line(&self, lines_per_address: usize) -> Vec<Line<'_>> {
        let firsts: Vec<_> = self
            .addresses
            .iter()
            .flat_map(|address| self.lines.refresh(address))
            .collect();
        let numbered = |number| firsts.iter().map(move |first| Line { number, ..*first });
        (0..lines_per_address).flat_map(numbered).collect()
    }

    /// Goes back to one line for each IP address of a name, if that was enough for the majority in `poll`.
    fn drop_spare_lines(&self, poll: &Poll<Sentinel<'_>>, lines: &[Line<'_>]) {
        if !are_by_ip(lines) || answering_addresses(poll) < poll.views().len() {
            return;
        }

        self.lines_per_address.store(1, Ordering::Relaxed);
        for line in lines.iter().filter(|line| line.number > 0) {
            self.lines.hang_up(*line);
        }
    }

    /// Prepares the lines for the next poll, after `poll` has found no majority with
    /// `lines_per_address`. Returns whether the next poll may reach other sentinels.
    fn renew_lines(
        &self,
        poll: &Poll<Sentinel<'_>>,
        lines: &[Line<'_>],
        lines_per_address: usize,
    ) -> bool {
        // Together, the addresses need one line for each sentinel that exists. The IP addresses of a
        // name may be load balancers, so those that answer must make up for the others.
        let addresses = match answering_addresses(poll) {
            answering if answering > 0 && are_by_ip(lines) => answering,
            _ => lines.len() / lines_per_address,
        };
        let needed = poll.voter_count().div_ceil(addresses);
        let needed = needed.min(MOST_LINES);
        self.lines_per_address.store(needed, Ordering::Relaxed);

        // A second line to one sentinel is of no use, but a new connection may lead to another.
        for sentinel in poll.repeats() {
            self.lines.hang_up(sentinel.line);
        }

        needed > lines_per_address || !poll.repeats().is_empty()
    }

    /// The error for a look-up whose last poll was `poll`.
    fn failure(&self, poll: &Poll<Sentinel<'_>>) -> Cause {
        let reached = poll.views().len();
        let known = poll.voter_count();

        // Enough sentinels have replied, so they have disagreed, or not confirmed their majority.
        if reached >= Quorum::of(known).size() {
            let role = Role::Sentinel;
            return poll.failure(|first| Down::NoMajority { role, first });
        }

        // The advice differs if the number comes from the URL, and no sentinel has reported more.
        let is_assumed = known <= self.least;
        poll.failure(|first| Down::TooFewSentinels {
            reached,
            known,
            is_assumed,
            first: first.or(shared_id(poll).map(Box::new)),
        })
    }

    /// The primary that a majority names, if only the sentinels in `first` count.
    ///
    /// A sentinel that restarts from its original file gets a new id, and so may have replied twice
    /// in `first`. Only one of its ids can reply again.
    async fn ask_again<'a>(&self, first: &Poll<Sentinel<'a>>) -> Option<View<Sentinel<'a>>> {
        let queries = first.views().map(|view| self.ask_same(&view.voter));
        let mut second = Poll::new(first.voter_count());
        second.majority(queries).await
    }

    /// Queries the line that has led to `earlier`, and fails if another sentinel replies.
    async fn ask_same<'a>(&self, earlier: &Sentinel<'a>) -> Result<View<Sentinel<'a>>, Cause> {
        let view = self.ask(earlier.line).await?;
        if view.voter.id != earlier.id {
            return Err(Cause::Broken);
        }
        Ok(view)
    }

    /// The view of the sentinel on `line`. After a failure, this hangs up, and names the sentinel
    /// in the error.
    pub(super) async fn ask<'a>(&self, line: Line<'a>) -> Result<View<Sentinel<'a>>, Cause> {
        let cause = match self.query(line).await {
            Ok(view) => return Ok(view),
            // A sentinel has a password of its own, so the error must not point to the primary's.
            Err(Cause::WrongServer(WrongServer::NeedsAuthentication)) => {
                WrongServer::NeedsSentinelPassword.into()
            }
            Err(cause) => cause,
        };

        self.lines.hang_up(line);
        Err(error::at(Role::Sentinel, line.address.server(), cause))
    }

    /// Queries the sentinel on `line`, and parses its replies.
    async fn query<'a>(&self, line: Line<'a>) -> Result<View<Sentinel<'a>>, Cause> {
        let [address, details, id] = self.lines.query(line, self.queries()).await?;

        let address = address?;
        if address == Value::Nil {
            let reason = format!("it does not know the service `{}`", self.service);
            return Err(error::unsupported(reason));
        }
        let (host, port) = codec::host_and_port(&address).ok_or(Cause::Garbled)?;
        let details = details?;

        // Sentinels announce IP addresses by default, although certificates have only host names.
        let primary = self.login.at(host, port).ok_or(Cause::Garbled)?;
        let primary = primary.certified_as(line.address.host_name());
        let known_as = KnownAs {
            epoch: Some(required_number(&details, "config-epoch")?),
            process: codec::sentinel_run_id(&details, (host, port)).map(str::to_owned),
        };

        let peers = required_number(&details, "num-other-sentinels")?;
        let voter = Sentinel {
            id: sentinel_id(&id?)?,
            line,
            known_sentinels: usize::try_from(peers + 1).unwrap_or(usize::MAX),
            down_after: codec::sentinel_field(&details, "down-after-milliseconds"),
            sees_down: codec::sentinel_sees_down(&details),
        };

        Ok(View {
            primary,
            known_as,
            voter,
        })
    }

    /// The queries for the primary's address, for its details, and for the sentinel's own id.
    fn queries(&self) -> [Query; 3] {
        let service = self.service.as_str();
        let query = |arguments: &[&str], right| Query {
            command: cmd("SENTINEL").arg(arguments).clone(),
            right,
        };

        [
            query(
                &["get-master-addr-by-name", service],
                "sentinel|get-master-addr-by-name",
            ),
            query(&["master", service], "sentinel|master"),
            query(&["myid"], "sentinel|myid"),
        ]
    }
}

/// Whether any of the `lines` is to one of several IP addresses of a name.
fn are_by_ip(lines: &[Line<'_>]) -> bool {
    lines.iter().any(|line| line.ip.is_some())
}

/// Over how many different addresses the sentinels in `poll` have replied.
fn answering_addresses(poll: &Poll<Sentinel<'_>>) -> usize {
    let destinations = poll.views().map(|view| view.voter.line.destination());
    destinations.collect::<BTreeSet<_>>().len()
}

/// The error for a poll that lacks sentinels because different addresses have given the same id.
pub(super) fn shared_id(poll: &Poll<Sentinel<'_>>) -> Option<Cause> {
    if !poll.failures().is_empty() {
        return None;
    }

    // One sentinel may well have an address of each IP version.
    let is_ipv6 = |line: Line<'_>| line.ip.is_some_and(|ip| ip.is_ipv6());
    let has_twin = |one: &&Sentinel<'_>| {
        poll.views().any(|other| {
            other.voter.id == one.id
                && other.voter.line.destination() != one.line.destination()
                && is_ipv6(other.voter.line) == is_ipv6(one.line)
        })
    };
    let twin = poll.repeats().iter().find(has_twin)?;
    Some(Down::SharedId(twin.id.clone()).into())
}

/// A number that every reply to `SENTINEL MASTER` has.
fn required_number(details: &Value, name: &str) -> Result<u64, Cause> {
    codec::sentinel_field(details, name).ok_or(Cause::Garbled)
}

/// Parses the reply to `SENTINEL MYID`. A stray text must not pass for one more sentinel.
fn sentinel_id(reply: &Value) -> Result<String, Cause> {
    match codec::text(reply) {
        Some(id) if id.len() == 40 => Ok(id.to_owned()),
        _ => Err(Cause::Garbled),
    }
}
