//! Runs a server other than Redis in a temporary directory.

use std::{
    env, fs,
    io::{BufRead, BufReader},
    os::unix::{
        fs::{MetadataExt, chown},
        process::CommandExt,
    },
    path::PathBuf,
    process::{self, Child, Command, Stdio},
};

use crate::{Result, wait::until};

/// The id of the user and the group `nobody`.
const NOBODY: u32 = 65534;

/// A server under a shell. The shell stops it and removes its directory when this program ends,
/// however it ends.
pub struct Daemon {
    shell: Child,
    pid: u32,
    directory: PathBuf,
}

impl Daemon {
    /// Runs the shell command `script`. The `port` only makes the directory's name unique.
    pub fn start(script: &str, stop_signal: &str, port: u16) -> Result<Self> {
        let directory = env::temp_dir().join(format!("redlock-bench-{}-{port}", process::id()));
        fs::create_dir(&directory)?;

        // `cat` returns when this program closes the shell's input, which dying does too.
        let supervisor = format!(
            "({script}) </dev/null >log 2>&1 &
             echo $!
             cat
             kill -{stop_signal} $!
             wait
             rm -r \"$0\""
        );
        let mut command = Command::new("sh");
        command.args(["-c", &supervisor]).arg(&directory);
        command.current_dir(&directory).process_group(0);
        command.stdin(Stdio::piped());
        command.stdout(Stdio::piped());
        command.stderr(Stdio::null());

        // PostgreSQL refuses to run as root.
        if fs::metadata(&directory)?.uid() == 0 {
            chown(&directory, Some(NOBODY), Some(NOBODY))?;
            command.uid(NOBODY).gid(NOBODY);
        }

        let mut shell = command.spawn()?;
        let mut first_line = String::new();
        BufReader::new(shell.stdout.take().expect("piped")).read_line(&mut first_line)?;
        let pid = first_line.trim().parse()?;

        Ok(Self {
            shell,
            pid,
            directory,
        })
    }

    /// Waits until `is_up` holds, or fails with the server's log.
    pub async fn wait_until_up(&self, name: &str, is_up: impl AsyncFn() -> bool) -> Result<()> {
        let Err(error) = until("did not start", is_up).await else {
            return Ok(());
        };

        let log = fs::read_to_string(self.directory.join("log")).unwrap_or_default();
        Err(format!("{name} {error}; its log:\n{log}").into())
    }

    pub fn signal(&self, signal: &str) {
        let kill = format!("kill -{signal} {}", self.pid);
        let status = Command::new("sh").args(["-c", &kill]).status();
        assert!(
            status.is_ok_and(|status| status.success()),
            "{signal} was not delivered"
        );
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // `wait` closes the shell's input first.
        let _ = self.shell.wait();
    }
}
