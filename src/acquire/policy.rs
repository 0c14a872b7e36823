//! How long a caller waits, and how the lease is to be held.

use std::time::Duration;

use crate::{
    client::Client,
    config::Config,
    request::{HoldOptions, Renewal},
    time::Time,
};

/// How long to wait.
#[derive(Clone, Copy, Debug)]
pub enum WaitPolicy {
    /// Wait while the request moves forward at least this often. `None` waits forever.
    WhileMoving(Option<Duration>),
    Until(Time),
}

impl WaitPolicy {
    pub(crate) fn of_settings(client: &Client) -> Self {
        let config = &client.nodes.config;
        match config.wait_timeout {
            Some(span) => Self::Until(client.nodes.clock.now().plus(span)),
            None => Self::WhileMoving(config.patience()),
        }
    }

    /// When a request gives up if it makes no progress after `now`. `None` means never.
    pub(crate) fn limit(self, now: Time) -> Option<Time> {
        match self {
            Self::Until(limit) => Some(limit),
            Self::WhileMoving(span) => span.map(|span| now.plus(span)),
        }
    }
}

impl HoldOptions {
    pub(crate) fn of_settings(config: &Config) -> Self {
        Self { max_hold: config.max_hold, ..Self::default() }.auto_extend(config.auto_extend)
    }

    /// Whether the lease is renewed until its guard is dropped.
    pub(crate) fn auto_extend(self, auto_extend: bool) -> Self {
        let renewal = if auto_extend { Renewal::EveryThird } else { Renewal::Off };
        Self { renewal, ..self }
    }
}
