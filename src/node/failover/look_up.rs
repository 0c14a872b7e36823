//! A *look-up* finds the node's server again, as a new client would. It confirms a session's server
//! only if it ends at the same process.

use tokio::time::timeout;

use super::{
    lease::Confirmation,
    timing::{IDLE_LOOK_UP_AGE, LOOK_UP_AGE},
};
use crate::{
    error::NodeError,
    node::{context::Context, discovery::Discovery, handshake, session::Session},
    proto::time::Time,
};

/// When the next look-up is due.
pub(super) fn due(state: &Confirmation, now: Time) -> Time {
    state.confirmed.plus(if state.is_idle(now) { IDLE_LOOK_UP_AGE } else { LOOK_UP_AGE })
}

/// Looks the primary up, and returns whether it is still the server of `session`.
pub(super) async fn finds(
    session: &Session,
    discovery: &Discovery,
    context: &Context,
) -> Result<bool, NodeError> {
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
        let is_another =
            found.zip(session.found.run_id.as_ref()).is_some_and(|(found, own)| found != *own);
        // Only a server that can be a node takes the place of this one.
        if is_another {
            handshake::handshake(&connection, context, false).await?;
        }
        Ok(!is_another)
    };
    timeout(limit, is_same).await.unwrap_or(Err(NodeError::TimedOut))
}
