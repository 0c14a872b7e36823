//! What `doctor` has found, as text and as JSON. The JSON fields are documented on the `operating`
//! page.

use std::fmt::{self, Display};

use serde::{Serialize, Serializer, ser::SerializeStruct};

use crate::text::{counted, plain};

/// The results of one run of `doctor`, or of its checks of one node.
#[derive(Default)]
pub(super) struct Report {
    pub(super) servers: Vec<Facts>,
    /// The steps of `--exercise` that have passed.
    pub(super) exercised: Vec<&'static str>,
    /// How many locks have a holder or a waiter; `None` if they could not be listed.
    pub(super) locks_in_use: Option<usize>,
    /// The locks with the longest waits.
    pub(super) busy_locks: Vec<BusyLock>,
    /// What this run could not check, besides the findings that say so.
    unchecked: Vec<&'static str>,
    /// The worst come first.
    findings: Vec<Finding>,
}

/// A lock that has waiters, or an old holder.
#[derive(Serialize)]
pub(super) struct BusyLock {
    pub(super) name: String,
    pub(super) held_by: String,
    /// How long ago the oldest holder made its request.
    pub(super) holder_asked_ms: u128,
    pub(super) waiting: u64,
    pub(super) longest_wait_ms: u128,
}

/// A server that clients can use.
#[derive(Serialize)]
pub(super) struct Facts {
    pub(super) node: String,
    pub(super) address: String,
    pub(super) version: String,
    pub(super) round_trip_ms: f64,
    pub(super) replicas: u64,
    /// How many clients of these locks are connected; `None` if the server does not list them.
    pub(super) clients: Option<u64>,
    /// How long new locks pause after a failover if a client does not check in; `None` without
    /// replicas.
    pub(super) failover_pause_ms: Option<u128>,
    /// Whether the last failover's pause ended early, and if not, why.
    pub(super) last_failover: Option<String>,
}

/// A problem, and what to do about it.
#[derive(Serialize, PartialEq)]
struct Finding {
    level: Level,
    check: &'static str,
    node: Option<String>,
    problem: String,
    advice: &'static str,
}

#[derive(Serialize, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[serde(rename_all = "lowercase")]
enum Level {
    /// Locks are unsafe, or a node cannot grant them.
    Error,
    /// Locks are slower or less robust than they could be.
    Warning,
    /// Nothing is known to be wrong.
    Note,
}

impl Report {
    pub(super) fn error(
        &mut self,
        check: &'static str,
        problem: impl Display,
        advice: &'static str,
    ) {
        self.add(Level::Error, check, problem, advice);
    }

    pub(super) fn warning(
        &mut self,
        check: &'static str,
        problem: impl Display,
        advice: &'static str,
    ) {
        self.add(Level::Warning, check, problem, advice);
    }

    pub(super) fn note(
        &mut self,
        check: &'static str,
        problem: impl Display,
        advice: &'static str,
    ) {
        self.add(Level::Note, check, problem, advice);
    }

    /// Adds a finding that names no node; [`merge`](Self::merge) can add that later.
    fn add(
        &mut self,
        level: Level,
        check: &'static str,
        problem: impl Display,
        advice: &'static str,
    ) {
        self.insert(Finding {
            level,
            check,
            node: None,
            problem: problem.to_string(),
            advice,
        });
    }

    /// Records something that this run could not check.
    pub(super) fn not_checked(&mut self, subject: &'static str) {
        self.unchecked.push(subject);
    }

    /// Adds the findings of a report about `node`.
    pub(super) fn merge(&mut self, node: &str, other: Self) {
        for finding in other.findings {
            self.insert(Finding {
                node: Some(node.to_owned()),
                ..finding
            });
        }
    }

    /// Adds a finding behind those that are at least as bad.
    fn insert(&mut self, finding: Finding) {
        // Partitions that share a server make the same findings, which are listed once.
        if self.findings.contains(&finding) {
            return;
        }

        let place = self
            .findings
            .partition_point(|other| other.level <= finding.level);
        self.findings.insert(place, finding);
    }

    /// Whether there is no error and no warning.
    pub(super) fn is_ok(&self) -> bool {
        self.count(Level::Error) == 0 && self.count(Level::Warning) == 0
    }

    fn count(&self, level: Level) -> u64 {
        let findings = self.findings.iter();
        findings.filter(|finding| finding.level == level).count() as u64
    }
}

// This is written by hand because `ok` is computed.
impl Serialize for Report {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut report = serializer.serialize_struct("Report", 7)?;
        report.serialize_field("ok", &self.is_ok())?;
        report.serialize_field("exercised", &self.exercised)?;
        report.serialize_field("servers", &self.servers)?;
        report.serialize_field("locks_in_use", &self.locks_in_use)?;
        report.serialize_field("busy_locks", &self.busy_locks)?;
        report.serialize_field("unchecked", &self.unchecked)?;
        report.serialize_field("findings", &self.findings)?;
        report.end()
    }
}

impl Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for server in &self.servers {
            write!(f, "{server}")?;
        }

        if let Some(in_use) = self.locks_in_use {
            writeln!(f, "\n{} in use", counted(in_use as u64, "lock"))?;
        }
        for lock in &self.busy_locks {
            writeln!(f, "  {lock}")?;
        }
        if !self.busy_locks.is_empty() {
            writeln!(
                f,
                "  If a holder hangs, stop its process. If you cannot, see `revoke --help`."
            )?;
        }

        if !self.exercised.is_empty() {
            writeln!(f, "\nreal locks work: {}", self.exercised.join(", "))?;
        }
        for finding in &self.findings {
            write!(f, "\n{finding}")?;
        }

        writeln!(f, "\nnot checked:")?;
        for item in &self.unchecked {
            writeln!(f, "  - {item}")?;
        }

        if self.is_ok() {
            return writeln!(f, "\nno problems found in what was checked");
        }
        let errors = counted(self.count(Level::Error), "error");
        let warnings = counted(self.count(Level::Warning), "warning");
        writeln!(f, "\n{errors}, {warnings}")
    }
}

impl Display for Facts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.node)?;
        write!(f, "  {} at {}", plain(&self.version), self.address)?;
        write!(f, ", round trip {:.2} ms", self.round_trip_ms)?;
        write!(f, ", {}", counted(self.replicas, "replica"))?;
        if let Some(clients) = self.clients {
            write!(f, ", {}", counted(clients, "client"))?;
        }
        writeln!(f)?;

        if let Some(millis) = self.failover_pause_ms {
            let seconds = millis.div_ceil(1000);
            let pause = "new locks pause until all clients have checked in";
            writeln!(f, "  after a failover, {pause}, at most {seconds} s")?;
        }
        if let Some(recovery) = &self.last_failover {
            writeln!(f, "  last failover: {}", plain(recovery))?;
        }
        Ok(())
    }
}

impl Display for BusyLock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: held by {}", plain(&self.name), self.held_by)?;
        if self.holder_asked_ms > 0 {
            write!(f, ", asked {} s ago", self.holder_asked_ms / 1000)?;
        }
        if self.waiting > 0 {
            let seconds = self.longest_wait_ms / 1000;
            write!(f, "; {} waiting, for up to {seconds} s", self.waiting)?;
        }
        Ok(())
    }
}

impl Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let level = match self.level {
            Level::Error => "error: ",
            Level::Warning => "warning: ",
            Level::Note => "note: ",
        };
        f.write_str(level)?;

        if let Some(node) = &self.node {
            write!(f, "{node}: ")?;
        }
        writeln!(f, "{}\n  {}", plain(&self.problem), self.advice)
    }
}
