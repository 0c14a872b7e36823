//! A *look-up* finds the node's server again, as a new client would. It confirms a session's server
//! only if it ends at the same process, as far as the servers tell their ids.

use std::time::Duration;

use tokio::time::timeout;

use super::{
    kind::Kind,
    lease::Confirmation,
    timing::{IDLE_LOOK_UP_AGE, LONE_LOOK_UP, LOOK_UP_AGE},
};
use crate::{
    error::Cause,
    node::{context::Context, discovery::Discovery, handshake, session::Session},
    proto::time::Time,
};

/// When the next look-up is due, if the last one began at `last`. `jitter` is a random part of
/// [`LONE_LOOK_UP`].
pub(super) fn due(
    kind: Kind,
    state: &Confirmation,
    last: Time,
    jitter: Duration,
    now: Time,
) -> Time {
    match kind {
        Kind::Supplied => Time::NEVER,
        _ if !kind.needs_primary_lease(state.confirmed) => last.plus(LONE_LOOK_UP + jitter),
        _ if state.is_idle(now) => state.confirmed.plus(IDLE_LOOK_UP_AGE),
        _ => state.confirmed.plus(LOOK_UP_AGE),
    }
}

/// Looks the primary up, and returns whether it is still the server of `session`.
pub(super) async fn finds(
    session: &Session,
    discovery: &Discovery,
    context: &Context,
) -> Result<bool, Cause> {
    let endpoint = discovery.find().await?;
    if endpoint.identity() != session.endpoint.identity() {
        return Ok(false);
    }
    if let Some(is_same) = endpoint.is_process(session.found.process.as_deref()) {
        return Ok(is_same);
    }
    let limit = endpoint.connect_timeout(context);
    let connection = endpoint.open(context).await?;
    let is_same = async {
        let found = handshake::run_id(&connection).await?;
        let is_another = found
            .zip(session.found.run_id.as_ref())
            .is_some_and(|(found, own)| found != *own);
        // Only a server that can be a node takes the place of this one.
        if is_another {
            handshake::handshake(&connection, context, false).await?;
        }
        Ok(!is_another)
    };
    timeout(limit, is_same)
        .await
        .unwrap_or(Err(Cause::TimedOut))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn look_ups_keep_a_primary_lease_and_are_rare_without_one() {
        let at = |seconds| Time::ORIGIN.plus(Duration::from_secs(seconds));
        for (kind, used, expected) in [
            (Kind::Member, 100, at(102)),
            (Kind::Member, 0, at(106)),
            (Kind::Young { until: at(101) }, 100, at(102)),
            (Kind::Young { until: at(99) }, 100, at(167)),
            (Kind::Lone, 100, at(167)),
            (Kind::Supplied, 100, Time::NEVER),
        ] {
            let mut state = Confirmation::default();
            (state.confirmed, state.used) = (at(100), at(used));
            assert_eq!(
                due(kind, &state, at(100), Duration::from_secs(7), at(100)),
                expected,
                "{kind:?}"
            );
        }
    }
}
