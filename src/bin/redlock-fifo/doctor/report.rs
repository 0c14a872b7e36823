//! What `doctor` has found, as text and as JSON. The JSON fields are documented on the `operating`
//! page.

use std::fmt::{self, Display};

use serde::{Serialize, Serializer, ser::SerializeStruct};

use crate::text::{counted, plain};

#[derive(Default)]
pub(super) struct Report {
    pub(super) servers: Vec<Facts>,
    /// The steps of `--exercise` that have passed.
    pub(super) exercised: Vec<&'static str>,
    findings: Vec<Finding>,
}

/// A server that clients can use.
#[derive(Serialize)]
pub(super) struct Facts {
    pub(super) node: String,
    pub(super) address: String,
    pub(super) version: String,
    pub(super) round_trip_ms: f64,
    pub(super) replicas: u64,
    /// How long new locks pause after a failover if a client does not check in; `None` without
    /// replicas.
    pub(super) failover_pause_ms: Option<u128>,
    /// Whether the last failover's pause ended early, and if not, why.
    pub(super) last_failover: Option<String>,
}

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

    fn add(
        &mut self,
        level: Level,
        check: &'static str,
        problem: impl Display,
        advice: &'static str,
    ) {
        self.insert(Finding { level, check, node: None, problem: problem.to_string(), advice });
    }

    /// Adds the findings of a report about `node`.
    pub(super) fn merge(&mut self, node: &str, other: Self) {
        for finding in other.findings {
            self.insert(Finding { node: Some(node.to_owned()), ..finding });
        }
    }

    /// Keeps the worst first. Partitions that share a server make the same findings, which are
    /// listed once.
    fn insert(&mut self, finding: Finding) {
        if !self.findings.contains(&finding) {
            let place = self.findings.partition_point(|it| it.level <= finding.level);
            self.findings.insert(place, finding);
        }
    }

    pub(super) fn is_ok(&self) -> bool {
        self.count(Level::Error) + self.count(Level::Warning) == 0
    }

    fn count(&self, level: Level) -> u64 {
        self.findings.iter().filter(|finding| finding.level == level).count() as u64
    }
}

impl Serialize for Report {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut report = serializer.serialize_struct("Report", 4)?;
        report.serialize_field("ok", &self.is_ok())?;
        report.serialize_field("exercised", &self.exercised)?;
        report.serialize_field("servers", &self.servers)?;
        report.serialize_field("findings", &self.findings)?;
        report.end()
    }
}

impl Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Facts {
            node,
            address,
            version,
            round_trip_ms,
            replicas,
            failover_pause_ms,
            last_failover,
        } in &self.servers
        {
            let (version, replicas) = (plain(version), counted(*replicas, "replica"));
            writeln!(
                f,
                "{node}\n  {version} at {address}, round trip {round_trip_ms:.2} ms, {replicas}"
            )?;
            if let Some(pause) = failover_pause_ms.map(|millis| millis.div_ceil(1000)) {
                writeln!(
                    f,
                    "  after a failover, new locks pause until all clients have checked in, at most {pause} s"
                )?;
            }
            if let Some(recovery) = last_failover {
                writeln!(f, "  last failover: {}", plain(recovery))?;
            }
        }
        if !self.exercised.is_empty() {
            writeln!(f, "\nreal locks work: {}", self.exercised.join(", "))?;
        }
        for Finding { level, node, problem, advice, .. } in &self.findings {
            let level = match level {
                Level::Error => "error",
                Level::Warning => "warning",
                Level::Note => "note",
            };
            let node = node.as_ref().map_or_else(String::new, |node| format!("{node}: "));
            writeln!(f, "\n{level}: {node}{}\n  {advice}", plain(problem))?;
        }
        let (errors, warnings) = (self.count(Level::Error), self.count(Level::Warning));
        match self.is_ok() {
            true => writeln!(f, "\nno problems found"),
            false => {
                writeln!(f, "\n{}, {}", counted(errors, "error"), counted(warnings, "warning"))
            }
        }
    }
}
