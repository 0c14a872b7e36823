//! A *look-up* finds the node's server again, as a new client would. It confirms a session's server
//! only if it ends at the same process, as far as the servers tell their ids.
//!
//! A primary cannot tell that a failover has replaced it. Its replies therefore count only within
//! the *primary lease*, a few seconds after a look-up has confirmed it.

use std::time::Duration;

use tokio::time::timeout;

use super::{
    kind::Kind,
    lease::Confirmation,
    timing::{IDLE_LOOK_UP_AGE, LONE_LOOK_UP, LOOK_UP_AGE},
};
use crate::{
    error::Cause,
    node::{
        context::Context, discovery::Discovery, handshake, session::Session, transport::Connection,
    },
    proto::time::Time,
};

/// When the next look-up is due, if the last one began at `last_began_at`. `jitter` is a random part
/// of [`LONE_LOOK_UP`].
pub(super) fn due(
    kind: Kind,
    state: &Confirmation,
    last_began_at: Time,
    jitter: Duration,
    now: Time,
) -> Time {
    // The client has no address for a connection that the user has supplied.
    if kind == Kind::Supplied {
        return Time::NEVER;
    }
    // A server without replicas is looked up rarely, only to follow an address that has moved.
    if !kind.needs_primary_lease(state.confirmed_at) {
        return last_began_at.plus(LONE_LOOK_UP + jitter);
    }

    // A busy client renews its primary lease well before the end. An idle one saves the traffic,
    // and its next call may have to wait for a look-up.
    let longest_age = if state.is_idle(now) {
        IDLE_LOOK_UP_AGE
    } else {
        LOOK_UP_AGE
    };
    state.confirmed_at.plus(longest_age)
}

/// Looks the primary up, and returns whether it is still the server of `session`. False means that
/// another server has taken over, so the session must end. An error proves neither.
pub(super) async fn finds_same_server(
    session: &Session,
    discovery: &Discovery,
    context: &Context,
) -> Result<bool, Cause> {
    let endpoint = discovery.find().await?;

    // Sentinel's epoch rises with each failover. The address alone would miss that the same server
    // was chosen again, with another primary in between.
    if endpoint.address_and_epoch() != session.endpoint.address_and_epoch() {
        return Ok(false);
    }

    // Sentinels and shards usually name the process as well.
    if let Some(is_same) = endpoint.is_process(session.found.process.as_deref()) {
        return Ok(is_same);
    }

    // Otherwise only a new connection shows where the address leads.
    let limit = endpoint.connect_timeout(context);
    let connection = endpoint.open(context).await?;
    let outcome = timeout(limit, leads_to(&connection, session, context)).await;
    outcome.unwrap_or(Err(Cause::TimedOut))
}

/// Whether a new `connection` leads to the server of `session`, as far as their run ids show.
async fn leads_to(
    connection: &Connection,
    session: &Session,
    context: &Context,
) -> Result<bool, Cause> {
    let run_id = handshake::run_id(connection).await?;
    let is_another = match (&run_id, &session.found.run_id) {
        (Some(found), Some(own)) => found != own,
        _ => false,
    };
    if !is_another {
        return Ok(true);
    }

    // If the other server is unusable, such as a replica, the handshake fails. The look-up then
    // ends in an error, so that the client does not give up its session for that server.
    handshake::handshake(connection, context, false).await?;
    Ok(false)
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
            state.confirmed_at = at(100);
            state.used_at = at(used);

            assert_eq!(
                due(kind, &state, at(100), Duration::from_secs(7), at(100)),
                expected,
                "{kind:?}"
            );
        }
    }
}
