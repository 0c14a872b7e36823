//! For tests that change their whole process.

use std::{env, process::Command, thread};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Runs the calling test again, alone in a new process that has these `variables`.
pub(crate) fn rerun_alone(variables: &[(&str, &str)]) {
    // The harness names each thread after its test.
    let thread = thread::current();
    let test = thread.name().expect("a name");

    let output = Command::new(env::current_exe().expect("a program"))
        .args(["--exact", test])
        .envs(variables.iter().copied())
        .output()
        .expect("it runs");
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("1 passed"), "{variables:?}: {report}");
}

/// Lowers a limit of this process, until it is dropped.
pub(crate) struct Shortage {
    resource: Resource,
    original: Rlimit,
}

impl Shortage {
    pub(crate) fn begin(resource: Resource, limit: u64) -> Self {
        let original = getrlimit(resource);
        let lowered = Rlimit {
            current: Some(limit),
            ..original
        };
        setrlimit(resource, lowered).expect("a lower limit");
        Self { resource, original }
    }
}

impl Drop for Shortage {
    fn drop(&mut self) {
        setrlimit(self.resource, self.original).expect("the original limit");
    }
}
