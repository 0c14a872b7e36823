//! A failed command's exit code and message.

use std::io;

use redlock_fifo::{BuildError, Error, ErrorKind};

use crate::text::{explain, in_tool_terms};

/// The exit code for a lock that is unused, a lease that was not revoked, or a deployment with a
/// problem.
pub(crate) const NOTHING: u8 = 1;
/// The exit code for wrong options or arguments.
const USAGE: u8 = 2;
/// The exit code if too few nodes have replied.
pub(crate) const UNAVAILABLE: u8 = 69;
/// The exit code of `run` if the lease was lost, or could not be renewed.
#[cfg(unix)]
pub(crate) const LOST: u8 = 70;

/// Why the tool exits early: the exit code, and the message for stderr if there is one.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) code: u8,
    pub(crate) message: Option<String>,
}

impl Failure {
    pub(crate) fn new(code: u8, message: impl Into<String>) -> Self {
        Self {
            code,
            message: Some(message.into()),
        }
    }

    pub(crate) fn silent(code: u8) -> Self {
        Self {
            code,
            message: None,
        }
    }

    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(USAGE, message)
    }
}

impl From<BuildError> for Failure {
    fn from(error: BuildError) -> Self {
        match &error {
            // The library's message ends with advice for programmers.
            BuildError::Unreachable { failures, .. } => {
                let mut message = "cannot reach Redis".to_owned();
                for failure in failures {
                    message += &format!("; {}: {failure}", failure.node());
                }
                Self::new(UNAVAILABLE, in_tool_terms(message))
            }
            BuildError::WrongServer(_) => Self::new(UNAVAILABLE, in_tool_terms(error)),
            _ => Self::usage(in_tool_terms(error)),
        }
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let code = match error.kind() {
            ErrorKind::InvalidArgument(_) => USAGE,
            _ => UNAVAILABLE,
        };
        Self::new(code, explain(&error))
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        // The reader closed the pipe, as `head` does. That is not a failure.
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Self::silent(0);
        }
        Self::new(UNAVAILABLE, error.to_string())
    }
}
