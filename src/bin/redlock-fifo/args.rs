//! The command line.

use std::{env, ffi::OsString, time::Duration};

use clap::{Parser, Subcommand};
use redlock_fifo::{Builder, FifoRedlock};

use crate::failure::Failure;

/// How long the tool tries to reach the nodes. A person is waiting, so this is shorter than the library's default.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

const EXAMPLES: &str = "\
Examples:
  export REDIS_URLS=redis://a,redis://b,redis://c
  redlock-fifo list
  redlock-fifo show invoice:42
  redlock-fifo revoke invoice:42
  redlock-fifo run nightly --timeout 60 -- ./backup.sh

Exit codes: 0 success; 1 nothing found or lock not acquired; 2 usage error; 69 too few nodes answered. See also `run --help`.";

/// Inspect and revoke redlock-fifo locks, or run a command under a lock.
#[derive(Parser)]
#[command(name = "redlock-fifo", version, after_help = EXAMPLES, max_term_width = 100)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) nodes: Nodes,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// Where the locks are.
#[derive(clap::Args)]
#[command(next_help_heading = "Nodes")]
pub(crate) struct Nodes {
    /// The URLs of all nodes that the lock's clients use. Put the password in REDISCLI_AUTH, because other users of
    /// this machine can see the command line
    #[arg(
        long,
        value_name = "URL,URL,…",
        global = true,
        env = "REDIS_URLS",
        hide_env_values = true
    )]
    nodes: Option<String>,
    /// The `key_prefix` that the lock's clients use
    #[arg(
        long,
        value_name = "PREFIX",
        global = true,
        default_value = "",
        hide_default_value = true
    )]
    key_prefix: String,
    /// The number of `slots` that the lock's clients use
    #[arg(long, value_name = "N", global = true, default_value = "1")]
    slots: usize,
    /// The `address_lag` that the lock's clients use. The first client to reach a new primary sets the pause for all
    #[arg(long, value_name = "S", global = true, value_parser = seconds, default_value = "5")]
    address_lag: Duration,
    /// The username for the password in REDISCLI_AUTH. That password applies to all nodes, but is ignored if any URL
    /// contains a password. Sentinels get only the `sentinel_password` of their URL
    #[arg(long, value_name = "NAME", global = true, default_value = "", hide_default_value = true)]
    user: String,
    /// The CA certificate (PEM) for rediss:// nodes, if the system does not trust it
    #[cfg(feature = "tls")]
    #[arg(long, value_name = "FILE", global = true)]
    cacert: Option<std::path::PathBuf>,
    /// The client certificate (PEM) for rediss:// nodes
    #[cfg(feature = "tls")]
    #[arg(long, value_name = "FILE", global = true)]
    cert: Option<std::path::PathBuf>,
    /// The private key (PEM) for --cert
    #[cfg(feature = "tls")]
    #[arg(long, value_name = "FILE", global = true)]
    key: Option<std::path::PathBuf>,
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// List all locks that have a holder or waiters
    ///
    /// Prints one line per lock, sorted by name: name, holder, remaining ttl and number of waiters. If the output is
    /// not a terminal, the columns are separated by tabs. Locks of other Redlock clients are not listed, and those of
    /// dead holders may be missing after a minute. The exit code is 1 if no locks are found.
    List {
        /// Print a JSON array
        #[arg(long)]
        json: bool,
    },
    /// Show who holds a lock and who is waiting for it, in order
    ///
    /// Nodes that failed or disagree with the majority are marked with `!`. The exit code is 1 if the lock has no holder or waiters.
    Show {
        /// The name of the lock
        name: String,
        /// Print a JSON object
        #[arg(long)]
        json: bool,
    },
    Revoke(Revoke),
    #[cfg(unix)]
    Run(Run),
    /// Watch holders and waiters
    ///
    /// Refreshes every second until interrupted. Prints once if the output is not a terminal.
    Top {
        /// The locks to watch (default: all that have a holder or waiters)
        #[arg(value_name = "NAME")]
        names: Vec<String>,
        /// Print once and exit
        #[arg(long)]
        once: bool,
    },
}

/// End the lease of a holder
///
/// No one else gets the lock until the holder's remaining ttl has expired, so there are never two holders. The holder
/// learns of the loss at its next renewal, within a third of its ttl.
///
/// A lease that begins in the meantime is not affected. The exit code is 0 if the lease is over, 1 if that holder
/// had no lease, and 69 if too few nodes answered to tell.
#[derive(clap::Args)]
pub(crate) struct Revoke {
    /// The name of the lock
    pub(crate) name: String,
    /// Delete the key immediately; use only if you know that the holder is dead
    ///
    /// The first waiter gets the lock at its next poll. If the old holder is still alive, it keeps working alongside
    /// the new one until its next renewal fails, for up to a third of its ttl. Only a store that checks fencing tokens
    /// will reject its writes.
    #[arg(long)]
    pub(crate) now: bool,
    /// Revoke only the lease of the holder with this id (default: the current holder)
    #[arg(long, value_name = "ID")]
    pub(crate) holder: Option<String>,
    /// Print a JSON object
    #[arg(long)]
    pub(crate) json: bool,
}

/// Run a command under a lock, like flock(1)
///
/// Waits in line and reports its position. If the lease is lost, the command's process group is killed before anyone
/// else can get the lock. Because it runs in its own group, the command cannot read from a terminal. If redlock-fifo
/// itself is killed or stopped, the command keeps running, so have your store check the token passed in FENCING_TOKEN.
/// HUP, INT, QUIT, TERM, CONT, USR1 and USR2 are forwarded to the command; Ctrl-Z is not.
///
/// Exits with the command's exit code, or: 128 + n if signal n ended the command or the wait; 127 if the command could
/// not be run; 1 if the lock was not acquired in time; 70 if the lease was lost; 69 if too few nodes answered.
#[cfg(unix)]
#[derive(clap::Args)]
#[command(after_help = "Example: redlock-fifo run nightly --no-wait -- ./backup.sh --all")]
pub(crate) struct Run {
    /// The name of the lock
    pub(crate) name: String,
    /// Share the lock with other readers
    #[arg(long)]
    pub(crate) shared: bool,
    /// Give up after this many seconds (default: wait forever)
    #[arg(long, value_name = "S", value_parser = seconds)]
    pub(crate) timeout: Option<Duration>,
    /// Fail immediately if the lock has a holder or waiters
    #[arg(long, conflicts_with = "timeout")]
    pub(crate) no_wait: bool,
    /// How long the lock stays taken if redlock-fifo is killed
    #[arg(long, value_name = "S", value_parser = seconds, default_value = "10")]
    pub(crate) ttl: Duration,
    /// The command and its arguments
    #[arg(last = true, required = true, value_name = "CMD")]
    pub(crate) command: Vec<OsString>,
}

fn seconds(text: &str) -> Result<Duration, String> {
    let seconds: f64 = text.parse().map_err(|_| "not a number of seconds")?;
    Duration::try_from_secs_f64(seconds).map_err(|error| error.to_string())
}

impl Nodes {
    pub(crate) fn builder(self) -> Result<Builder, Failure> {
        let nodes = self.nodes.unwrap_or_default();
        let urls = nodes.trim_matches(|it: char| it == ',' || it.is_whitespace());
        if urls.is_empty() {
            let missing = "no nodes: set REDIS_URLS, or pass --nodes redis://a,redis://b,redis://c";
            return Err(Failure::usage(missing));
        }
        let mut builder = FifoRedlock::builder()
            .key_prefix(self.key_prefix)
            .slots(self.slots)
            .address_lag(self.address_lag)
            .connect_timeout(CONNECT_TIMEOUT);
        #[cfg(feature = "tls")]
        {
            let read = |file: &std::path::Path| {
                let unreadable = |error| Failure::usage(format!("{}: {error}", file.display()));
                std::fs::read(file).map_err(unreadable)
            };
            if let Some(file) = self.cacert {
                builder = builder.tls_ca_pem(read(&file)?);
            }
            match (self.cert, self.key) {
                (Some(cert), Some(key)) => {
                    let identity = (read(&cert)?, read(&key)?);
                    builder = builder.tls_client_pem(move || identity.clone());
                }
                (None, None) => {}
                _ => return Err(Failure::usage("--cert and --key must be used together")),
            }
        }
        // As redis-cli has it.
        let password = env::var("REDISCLI_AUTH").unwrap_or_default();
        if !password.is_empty() && !urls.split("://").any(has_password) {
            let user = self.user;
            builder = builder.credentials(move || (user.clone(), password.clone()));
        }
        Ok(builder.nodes([urls]))
    }
}

/// Whether the `rest` of a URL, after its scheme, has a password for the servers with the data.
fn has_password(rest: &str) -> bool {
    let login = rest.rsplit_once('@').map_or("", |(login, _)| login);
    login.contains(':') || rest.contains("pass=")
}
