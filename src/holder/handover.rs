//! The text by which a lease passes from one process to another.

use std::{fmt, str::FromStr, sync::Arc};

use crate::{error::ArgumentError, holder::ParsedId};

/// The prefix of the text, which includes the format version.
const VERSION: &str = "redlock-fifo/2/";

/// A bound on this crate's holder ids. A huge id would block the connections and cost the client its other leases.
const MAX_HOLDER_ID: usize = 256;

/// A bound on the number of servers that a text may list.
const MAX_RUNS: usize = 1024;

/// The terminator, which keeps a truncated or padded text from naming another lock.
const END: char = ';';

/// What the next holder needs to know about a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Handover {
    pub(crate) resource: String,
    pub(crate) holder_id: Arc<str>,
    /// The server runs that had the lease when it was handed over; 0 stands for one that is unknown.
    pub(crate) runs: Vec<u64>,
}

impl Handover {
    /// Whether a vote from this server run may have been handed over. Another server can have given its vote to a place
    /// that the holder left behind, even after another request has held the lock (S9).
    pub(crate) fn covers(&self, run: u64) -> bool {
        run == 0 || self.runs.iter().any(|known| [run, 0].contains(known))
    }
}

impl fmt::Display for Handover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { resource, holder_id, runs } = self;
        f.write_str(VERSION)?;
        runs.iter().try_for_each(|run| write!(f, "{run:x}."))?;
        write!(f, "/{}/{holder_id}{resource}{END}", holder_id.len())
    }
}

/// The text is untrusted. The resource name is validated later, like any other name.
impl FromStr for Handover {
    type Err = ArgumentError;

    fn from_str(text: &str) -> Result<Self, ArgumentError> {
        let parse = || {
            let (runs, rest) = text.strip_prefix(VERSION)?.strip_suffix(END)?.split_once('/')?;
            let runs = runs.split_terminator('.').take(MAX_RUNS);
            let runs = runs.map(|run| u64::from_str_radix(run, 16).ok()).collect::<Option<_>>()?;
            let (length, rest) = rest.split_once('/')?;
            let length = length.parse().ok().filter(|length| *length <= MAX_HOLDER_ID)?;
            let (holder_id, resource) = rest.split_at_checked(length)?;
            ParsedId::of(holder_id)?;
            let (resource, holder_id) = (resource.to_owned(), holder_id.into());
            let parsed = Self { resource, holder_id, runs };
            // Accept only the canonical form.
            (parsed.to_string() == text).then_some(parsed)
        };
        parse().ok_or(ArgumentError::NotHandedOver)
    }
}

#[cfg(test)]
mod tests {
    use proptest::{prop_assert, proptest};

    use super::*;

    const ID: &str = "0199b0a4-7e5c-8f00-9c1d-2b7f6c1d2e3f:web/1:1700000000000";

    #[test]
    fn a_text_is_read_as_it_was_written() {
        for resource in ["a", "{t}/ä 12/", ":"] {
            let written = Handover {
                resource: resource.to_owned(),
                holder_id: ID.into(),
                runs: vec![0, u64::MAX],
            };
            assert!(format!("{written}\n").parse::<Handover>().is_err());
            assert_eq!(written.to_string().parse(), Ok(written));
        }
    }

    proptest! {
        #[test]
        fn no_text_does_harm(text in "(redlock-fifo/2/[+.0-9a-f]{0,20}/)?[+0-9]{0,21}/.{0,80}") {
            if let Ok(read) = text.parse::<Handover>() {
                prop_assert!(read.to_string() == text);
            }
        }
    }
}
