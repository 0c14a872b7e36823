//! The command line.

#[cfg(unix)]
use std::ffi::OsString;
use std::{env, time::Duration};

use clap::{Parser, Subcommand};
use redlock_fifo::{Builder, Credentials, FifoRedlock, unstable};

use crate::failure::Failure;

/// The least time for which the tool tries to reach the nodes. A person is waiting, so this is
/// shorter than the library's default.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a client may take to shut down. During a failover it first checks in with the new
/// primary, which would otherwise wait for it.
pub(crate) const SHUTDOWN_LIMIT: Duration = Duration::from_secs(25);

#[cfg(unix)]
const DEFAULT_SERVER_TIMEOUT: Duration = Duration::from_secs(60);

const EXAMPLES: &str = "\
Examples:
  export LOCK_NODES=redis://a,redis://b,redis://c
  redlock-fifo doctor
  redlock-fifo run deploy --timeout 5m -- ./deploy.sh
  redlock-fifo list
  redlock-fifo show invoice:42
  redlock-fifo revoke invoice:42

A DURATION is a number of seconds, or has units, as in 500ms, 5m and 1h30m.

Exit codes: 0 success; 1 see each command's help; 2 usage error; 69 too few nodes answered.";

/// Run a command under a lock, inspect and revoke locks, and check a deployment.
#[derive(Parser)]
#[command(name = "redlock-fifo", version, after_help = EXAMPLES, max_term_width = 100)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) nodes: NodeArgs,
    #[command(subcommand)]
    pub(crate) command: Action,
    /// Internal: `run` starts its second process with its own process id here
    #[cfg(unix)]
    #[arg(long, hide = true)]
    pub(crate) wrapper: Option<i32>,
}

/// Where the locks are.
#[derive(clap::Args)]
#[command(next_help_heading = "Nodes")]
pub(crate) struct NodeArgs {
    /// The URLs of all nodes that the lock's clients use; REDIS_URLS is read too. Put the password
    /// in LOCK_PASSWORD or REDISCLI_AUTH, because other users of this machine can see the command
    /// line
    #[arg(
        long,
        value_name = "URL,URL,…",
        global = true,
        env = "LOCK_NODES",
        hide_env_values = true
    )]
    nodes: Option<String>,
    /// The `key_prefix` that the lock's clients use
    #[arg(
        long,
        value_name = "PREFIX",
        env = "LOCK_KEY_PREFIX",
        global = true,
        default_value = "",
        hide_default_value = true
    )]
    pub(crate) key_prefix: String,
    /// The `partitions` setting of the lock's clients, which spreads the locks over a cluster
    #[arg(
        long,
        value_name = "N",
        env = "LOCK_PARTITIONS",
        global = true,
        default_value = "1"
    )]
    partitions: usize,
    /// The `restart_grace` that the lock's clients use
    #[arg(
        long,
        value_name = "DURATION",
        env = "LOCK_RESTART_GRACE",
        global = true,
        value_parser = duration,
        default_value = "30s"
    )]
    pub(crate) restart_grace: Duration,
    /// The `wait_after_cold_start` that the lock's clients use (default: true, unless all nodes are
    /// local)
    #[arg(
        long,
        value_name = "BOOL",
        env = "LOCK_WAIT_AFTER_COLD_START",
        global = true,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    wait_after_cold_start: Option<bool>,
    /// The `address_lag` that the lock's clients use
    #[arg(
        long,
        value_name = "DURATION",
        env = "LOCK_ADDRESS_LAG",
        global = true,
        value_parser = duration,
        default_value = "5s"
    )]
    address_lag: Duration,
    /// The `clock_drift_factor` that the lock's clients use
    #[arg(
        long,
        value_name = "FACTOR",
        env = "LOCK_CLOCK_DRIFT_FACTOR",
        global = true,
        default_value = "0.01"
    )]
    clock_drift_factor: f64,
    /// How long a node has to reply. Raise it for distant servers, which also allows more time to
    /// connect
    #[arg(
        long,
        value_name = "DURATION",
        env = "LOCK_NODE_TIMEOUT",
        global = true,
        value_parser = duration,
        default_value = "500ms"
    )]
    pub(crate) node_timeout: Duration,
    /// The username for the password in LOCK_PASSWORD. That password applies to all nodes.
    /// Sentinels get only the `sentinel_password` of their URL
    #[arg(
        long,
        value_name = "NAME",
        env = "LOCK_USERNAME",
        global = true,
        default_value = "",
        hide_default_value = true
    )]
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
pub(crate) enum Action {
    #[cfg(unix)]
    Run(RunArgs),
    /// List all locks that have a holder or waiters
    ///
    /// Prints one line per lock, sorted by name: name, holder, remaining ttl and number of waiters.
    /// If the output is not a terminal, the columns are separated by tabs. Locks of other Redlock
    /// clients are listed only if they have waiters. The exit code is 1 if no locks are found.
    ///
    /// This scans all keys, which costs the server seconds of CPU time for each million.
    List {
        /// Print a JSON array
        #[arg(long)]
        json: bool,
    },
    /// Show who holds a lock and who is waiting for it, in order
    ///
    /// Nodes that failed or disagree with the majority are marked with `!`. The exit code is 1 if
    /// the lock has no holder or waiters.
    Show {
        /// The name of the lock or semaphore
        name: String,
        /// Print a JSON object
        #[arg(long)]
        json: bool,
    },
    /// Watch holders and waiters
    ///
    /// Refreshes every second until you press q. Prints once if the output is not a terminal.
    ///
    /// Without a NAME, each refresh scans all keys. To spare the server, `top` then pauses for ten
    /// times as long as the scan took. The pause is at least 1 s and at most 30 s.
    Top {
        /// The locks to watch (default: all that have a holder or waiters)
        #[arg(value_name = "NAME")]
        names: Vec<String>,
        /// Print once and exit
        #[arg(long)]
        once: bool,
    },
    Revoke(Revoke),
    Doctor(Doctor),
    /// Print a completion script for a shell
    #[command(after_help = "Example: source <(redlock-fifo completions bash)")]
    Completions {
        shell: clap_complete::Shell,
    },
}

/// End the lease of a holder
///
/// No one else gets the lock until the holder's remaining ttl has expired. The holder is notified,
/// or learns of the loss at its next renewal. Its work may still go on beside the next holder's, so
/// stop its process instead if you can. See "What breaks them in practice" in the guarantees.
///
/// A lease that begins in the meantime is not affected. Neither is a key that another program has
/// set, such as your data or another library's lock.
///
/// The exit code is 0 if a majority of the nodes has ended the lease, 1 if there was no such lease,
/// and 69 if too few nodes replied to tell.
#[derive(clap::Args)]
pub(crate) struct Revoke {
    /// The name of the lock or semaphore
    pub(crate) name: String,
    /// Delete the key immediately; use only if you know that the holder is dead
    ///
    /// The first waiter gets the lock at its next poll. If the old holder is still alive, it can
    /// take a third of its ttl to learn of the loss, and its work may go on for longer. Only a
    /// store that checks fencing tokens will reject its writes.
    ///
    /// Also pass the dead holder's id to --holder, because the lock may have a new holder by now.
    /// `show` prints that id; put it in single quotes.
    #[arg(long)]
    pub(crate) now: bool,
    /// The holder to revoke: its id, the first eight or more characters of its id, or its client
    /// name (default: the only holder)
    ///
    /// Each node lists at most 1,000 holders. If the lock may have more, take the whole id from
    /// `show --json`, and decode it with `jq -r`.
    #[arg(
        long,
        value_name = "HOLDER",
        value_parser = clap::builder::NonEmptyStringValueParser::new()
    )]
    pub(crate) holder: Option<String>,
    /// Print a JSON object
    #[arg(long)]
    pub(crate) json: bool,
}

/// Check a deployment, and say what to do about each problem
///
/// Checks that the nodes can be reached, and how quickly. Checks their versions, permissions,
/// eviction, clocks and replication, and tells what a failover would cost. Finds a server that is
/// listed under two names, connected clients whose nodes or settings disagree, and keys of the
/// wrong type. Shows the longest waits, and says what it has not checked. It changes no key, except
/// with --exercise. It scans all keys, which costs the server seconds of CPU time for each million.
///
/// Pass the nodes, the user and the settings that the clients use. The checks of clients and keys
/// also need permission for CLIENT LIST, SCAN and TYPE; a note says so if that is missing.
///
/// The exit code is 0 if there is no error and no warning, and 1 otherwise.
#[derive(clap::Args)]
pub(crate) struct Doctor {
    /// Names of locks or semaphores whose keys should be checked even if they are not in use
    #[arg(value_name = "NAME")]
    pub(crate) names: Vec<String>,
    /// Also take real locks under a scratch name, to see whether the crate works on this service
    ///
    /// Tries many names at once, contention, renewal and a reconnect. This takes a few seconds, or
    /// up to a minute on a server that has just started.
    #[arg(long)]
    pub(crate) exercise: bool,
    /// Print a JSON object
    #[arg(long)]
    pub(crate) json: bool,
}

#[cfg(unix)]
const RUN: &str = "\
Examples:
  redlock-fifo run deploy --timeout 5m --label \"$USER\" -- ./deploy.sh
  redlock-fifo run vendor --permits 3 -c 'curl https://vendor.example | ./import'

A cron job that one of several hosts runs, while the others stay silent:
  redlock-fifo run nightly --no-wait --min-hold 5m --max-hold 23h --quiet -E 0 -- ./backup.sh

For such a job, --min-hold must exceed --server-timeout plus the largest delay between hosts, including any random delay of their timers. Put consecutive steps into one script, under one `run`.

Turn off your scheduler's retries. --min-hold applies even if the job fails, so a retry would find the lock taken and exit with 0, which hides the failure. Retry inside the script instead.

A hung job or a leftover agent, such as gpg-agent, keeps the lock until --max-hold. Stop agents in the script. --max-hold also ends a job that is still working, so set it just below the job's period.

Signals:
  HUP, INT, QUIT and TERM go to the command and all its processes; USR1 and USR2 go to the command alone. Any of these that was ignored at the start, as under nohup, stays ignored. Other signals, such as WINCH, are not passed on. A signal to the whole job, such as Ctrl-C, is not sent a second time; this needs `cat` in PATH. A program that passes signals on, such as timeout, repeats them for its children. If any process handles a signal, those that start at that moment can miss it. The command itself can miss a signal that is sent to the whole job in the instant before it starts. Ctrl-Z stops the command, and the lock stays held.

  With --single-child, all six signals go to the command alone. Once it has ended, HUP, INT, QUIT and TERM go to the processes that it left. A signal to the whole job still reaches all processes, so use timeout with --foreground.

  If Redis does not reply, redlock-fifo can take 25 s to exit. A second signal cuts that to about 3 s, and leaves the lock to expire. So does a single signal to the whole job, as from systemd or timeout, if it kills the command at once.

When the command is ended:
  If the lease cannot be renewed or is revoked, if --max-hold is reached, or if redlock-fifo is killed, all of the command's processes get TERM, even with --single-child. KILL follows after a quarter of the ttl, before anyone else can get the lock. If the servers have lost the lock, KILL follows at once. Here, --restart-grace caps the ttl unless it is 0.

  With --single-child, if the command fails or is killed, the processes that it left get TERM a second later, and KILL after another quarter of the ttl (2.5 s by default). Then the lock is released, and the exit code is the command's. This does not apply if redlock-fifo has already received INT, QUIT or TERM, because workers may be finishing their tasks.

What is not covered:
  A second redlock-fifo process holds the lock, and the two watch each other. If both are killed or stopped, or the survivor cannot open files, the command goes on without the lock. So do processes that redlock-fifo may not signal (sudo) or see (hidepid), or that a daemon starts (docker, systemd-run). A program that keeps forking and exiting might escape too. On systems other than Linux, a process is covered only while its parent lives, and the lock is released when the command itself ends. To be safe in these cases, have your store check the token in FENCING_TOKEN.

Exit codes:
  The command's, or 128 + n if signal n ended the command or the wait. Otherwise:
  1    the lock was busy (see -E)
  2    usage error
  69   too few nodes answered
  70   the lease was lost, or could not be renewed
  124  --max-hold was reached
  126  the command could not be run
  127  the command was not found";

/// Run a command under a lock, like flock(1)
///
/// Waits in the queue, runs the command, and holds the lock until the command and every process
/// that it started have ended. The command keeps the terminal and all open files. Its fencing token
/// is in FENCING_TOKEN.
#[cfg(unix)]
#[derive(clap::Args)]
#[command(after_long_help = RUN)]
pub(crate) struct RunArgs {
    /// The name of the lock. Several names are locked all together
    #[arg(required = true, value_name = "NAME")]
    pub(crate) names: Vec<String>,
    /// Share the lock with other readers
    #[arg(long, short)]
    pub(crate) shared: bool,
    /// Use the semaphore NAME, which has this many permits. It is unrelated to the lock of that
    /// name
    #[arg(long, value_name = "N", conflicts_with = "shared")]
    pub(crate) permits: Option<u32>,
    /// How many of the permits to take
    #[arg(
        long,
        value_name = "N",
        requires = "permits",
        conflicts_with = "shared",
        default_value = "1"
    )]
    pub(crate) take: u32,
    /// Give up after waiting this long for the servers and the lock (default: wait forever)
    #[arg(long, short = 'w', alias = "wait", value_name = "DURATION", value_parser = duration)]
    pub(crate) timeout: Option<Duration>,
    /// Give up at once if the lock is busy; see also --server-timeout
    #[arg(long, short, aliases = ["nonblock", "nb"], conflicts_with = "timeout")]
    pub(crate) no_wait: bool,
    /// With --no-wait: how long to wait while Redis is unreachable, or locks are paused after a
    /// restart or a failover; it must be below --min-hold [default: 60s, or at most three quarters
    /// of --min-hold]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    server_timeout: Option<Duration>,
    /// The exit code if the lock was busy
    #[arg(long, short = 'E', value_name = "CODE", default_value = "1")]
    pub(crate) conflict_exit_code: u8,
    /// Print only errors, and the processes that outlive the command. A busy lock is no error
    #[arg(long, short)]
    pub(crate) quiet: bool,
    /// Keep the lock taken for this long after the command's start, even if it ends sooner. The
    /// tool does not wait for that. Stay well below a scheduled job's period, or its next run is
    /// skipped
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = duration,
        default_value = "0",
        hide_default_value = true
    )]
    pub(crate) min_hold: Duration,
    /// End the command after this long: TERM, and KILL a quarter of the ttl later. It must be at
    /// least --min-hold
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(crate) max_hold: Option<Duration>,
    /// Pass signals on to the command alone, for a program that stops its own workers, such as
    /// Celery or Terraform. A script or -c must start that program with `exec`. If the command
    /// crashes, the processes that it left are ended
    #[arg(long)]
    pub(crate) single_child: bool,
    /// A text that `list`, `show` and `top` display with this request
    #[arg(long, value_name = "TEXT")]
    pub(crate) label: Option<String>,
    /// How long the lock stays taken if this machine fails. The command is sure to survive an outage
    /// of only about a third of this, or of --restart-grace if that is less
    #[arg(long, value_name = "DURATION", value_parser = duration, default_value = "10s")]
    pub(crate) ttl: Duration,
    /// Run this text with $SHELL -c instead of COMMAND; only with a single NAME
    #[arg(
        long = "command",
        short = 'c',
        value_name = "TEXT",
        conflicts_with = "words"
    )]
    script: Option<OsString>,
    /// The command and its arguments
    #[arg(last = true, value_name = "COMMAND")]
    words: Vec<OsString>,
}

#[cfg(unix)]
impl RunArgs {
    /// Refuses the contradictions that the parser cannot see.
    pub(crate) fn validate(&self) -> Result<(), Failure> {
        refuse_detached_values(&self.names)?;
        if self.script.is_none() && self.words.is_empty() {
            return Err(Failure::usage(
                "no command: put `--` before it, as in `run NAME -- echo hi`",
            ));
        }
        // In flock's style, `run NAME bash -c TEXT` would make `bash` the name of a second lock.
        if self.script.is_some() && self.names.len() > 1 {
            return Err(Failure::usage(
                "-c needs exactly one name: put `--` between the names and the command, as in \
                 `run NAME -- bash -c 'echo hi'`",
            ));
        }
        if self.permits.is_some() && self.names.len() > 1 {
            return Err(Failure::usage("--permits needs exactly one name"));
        }
        if let Some(max_hold) = self.max_hold
            && (max_hold.is_zero() || max_hold < self.min_hold)
        {
            return Err(Failure::usage(
                "--max-hold must be above zero, and at least --min-hold",
            ));
        }
        // The parser would waive a `requires` for this as soon as `--timeout` is given.
        if self.server_timeout.is_some() && !self.no_wait {
            return Err(Failure::usage(
                "--server-timeout needs --no-wait; --timeout covers both the servers and the lock",
            ));
        }
        if !self.min_hold.is_zero() && self.server_timeout() >= self.min_hold {
            return Err(Failure::usage(
                "--server-timeout must be below --min-hold, or the command can run twice",
            ));
        }
        Ok(())
    }

    /// How long `--no-wait` waits for the servers.
    pub(crate) fn server_timeout(&self) -> Duration {
        if let Some(timeout) = self.server_timeout {
            return timeout;
        }
        if self.min_hold.is_zero() {
            return DEFAULT_SERVER_TIMEOUT;
        }

        // Leave a quarter of `min_hold` for the difference between the hosts' clocks.
        DEFAULT_SERVER_TIMEOUT.min(self.min_hold / 4 * 3)
    }

    /// The program and its arguments. This is not empty if [`validate`](Self::validate) passes.
    pub(crate) fn words(&self) -> Vec<OsString> {
        let Some(script) = &self.script else {
            return self.words.clone();
        };

        let shell = match env::var_os("SHELL") {
            Some(shell) if !shell.is_empty() => shell,
            _ => "/bin/sh".into(),
        };
        vec![shell, "-c".into(), script.clone()]
    }
}

/// Refuses a value that a space has parted from its option, and that has thus become one of the
/// `names`.
pub(crate) fn refuse_detached_values(names: &[String]) -> Result<(), Failure> {
    const BOOLEANS: [&str; 8] = ["true", "false", "yes", "no", "on", "off", "1", "0"];

    let words: Vec<String> = env::args_os()
        .map(|word| word.to_string_lossy().into_owned())
        .take_while(|word| word != "--")
        .collect();

    for (before, word) in words.iter().zip(words.iter().skip(1)) {
        if !names.contains(word) || names.contains(before) {
            continue;
        }

        if before == "--wait-after-cold-start" && BOOLEANS.contains(&word.to_lowercase().as_str()) {
            return Err(Failure::usage(format!(
                "write {before}=true or {before}=false"
            )));
        }

        let value = before.rsplit('=').next().unwrap_or_default();
        if names.len() > 1 && humantime::parse_duration(&format!("{value} {word}")).is_ok() {
            return Err(Failure::usage(format!(
                "write a duration without spaces, as in {value}{word}; if `{word}` is the name of a \
                 lock, put it before the options"
            )));
        }
    }
    Ok(())
}

/// Parses a number of seconds, or a duration with units.
fn duration(text: &str) -> Result<Duration, &'static str> {
    match text.parse() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).map_err(|_| "is out of range"),
        Err(_) => unstable::parse_duration(text),
    }
}

impl NodeArgs {
    /// A builder with the nodes, the settings and the login from the options and the environment.
    pub(crate) fn builder(&self) -> Result<Builder, Failure> {
        let urls = self.urls()?;

        let mut builder = FifoRedlock::builder()
            .key_prefix(&self.key_prefix)
            .partitions(self.partitions)
            .restart_grace(self.restart_grace)
            .address_lag(self.address_lag)
            .clock_drift_factor(self.clock_drift_factor)
            .node_timeout(self.node_timeout)
            .connect_timeout(self.connect_timeout());
        if let Some(wait_after_cold_start) = self.wait_after_cold_start {
            builder = builder.wait_after_cold_start(wait_after_cold_start);
        }

        #[cfg(feature = "tls")]
        {
            builder = self.with_certificates(builder)?;
        }
        if let Some(credentials) = self.credentials(&urls)? {
            builder = builder.credentials(move |_node| credentials.clone());
        }

        Ok(builder.nodes([urls.as_str()]))
    }

    /// How long the tool tries to reach the nodes. The default `--node-timeout` gives the minimum.
    pub(crate) fn connect_timeout(&self) -> Duration {
        self.node_timeout.saturating_mul(6).max(CONNECT_TIMEOUT)
    }

    /// The URLs of all nodes, as one list that is not empty.
    fn urls(&self) -> Result<String, Failure> {
        let list = match &self.nodes {
            Some(list) => list.clone(),
            None => env::var("REDIS_URLS").unwrap_or_default(),
        };

        let urls = list.trim_matches(|letter: char| letter == ',' || letter.is_whitespace());
        // `REDIS_URL` may name a different Redis, so only suggest it.
        if urls.is_empty() && env::var_os("REDIS_URL").is_some() {
            return Err(Failure::usage(
                "no nodes: set LOCK_NODES, or pass --nodes \"$REDIS_URL\" if that Redis has your \
                 locks",
            ));
        }
        if urls.is_empty() {
            return Err(Failure::usage(
                "no nodes: set LOCK_NODES or REDIS_URLS, or pass --nodes \
                 redis://a,redis://b,redis://c",
            ));
        }
        Ok(urls.to_owned())
    }

    /// Adds the files of `--cacert`, `--cert` and `--key` to `builder`.
    #[cfg(feature = "tls")]
    fn with_certificates(&self, mut builder: Builder) -> Result<Builder, Failure> {
        if let Some(file) = &self.cacert {
            builder = builder.tls_ca_pem(read_file(file)?);
        }

        match (&self.cert, &self.key) {
            (Some(cert_file), Some(key_file)) => {
                let cert = read_file(cert_file)?;
                let key = read_file(key_file)?;
                Ok(builder.tls_client_pem(move || (cert.clone(), key.clone())))
            }
            (None, None) => Ok(builder),
            _ => Err(Failure::usage("--cert and --key must be used together")),
        }
    }

    /// The login from the environment; `None` if the `urls` are to be used as they are.
    fn credentials(&self, urls: &str) -> Result<Option<Credentials>, Failure> {
        let urls_have_password = urls.split("://").any(has_password);

        // As in the service, LOCK_PASSWORD replaces the URLs' passwords. As in redis-cli,
        // REDISCLI_AUTH does not.
        let mut password = env::var("LOCK_PASSWORD").ok();
        if password.is_none() && !urls_have_password {
            password = env::var("REDISCLI_AUTH").ok();
        }

        let Some(password) = password.filter(|password| !password.is_empty()) else {
            let user = &self.user;
            let urls_have_user =
                urls.contains(&format!("://{user}:")) || urls.contains(&format!("user={user}"));
            if !user.is_empty() && !urls_have_user {
                return Err(Failure::usage(
                    "--user needs a password in LOCK_PASSWORD; if the password is in the URL, put \
                     the user there too",
                ));
            }
            return Ok(None);
        };

        let credentials = match self.user.as_str() {
            "" => Credentials::from_password(password),
            user => Credentials::new(user, password),
        };
        Ok(Some(credentials))
    }
}

/// Reads a file that an option names. Failing to do so is a usage error.
#[cfg(feature = "tls")]
fn read_file(file: &std::path::Path) -> Result<Vec<u8>, Failure> {
    std::fs::read(file).map_err(|error| Failure::usage(format!("{}: {error}", file.display())))
}

/// Whether the `rest` of a URL, after its scheme, has a password for the servers with the data.
fn has_password(rest: &str) -> bool {
    let login = rest.rsplit_once('@').map_or("", |(login, _)| login);
    login.contains(':') || rest.contains("pass=")
}
