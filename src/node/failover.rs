//! Confirms that a session's server is still the primary.
//!
//! An old primary may go on replying after a failover, and cannot tell that it has been replaced.
//! Its replicas prove nothing, because one of them may have been promoted. So only a *look-up*
//! confirms a primary: the client finds the server again, as a new client would. A reply or a push
//! counts only within the [primary lease](PrimaryLease) that follows a look-up. The clients share
//! their look-ups through the [term record](super::term).

use futures::{StreamExt, stream::FuturesUnordered};
use tokio::{sync::Notify, time::timeout};

use super::{
    context::Context,
    discovery::Discovery,
    handshake,
    liveness::PrimaryLease,
    session::Session,
    timing::{IDLE_LOOK_UP_AGE, LOOK_UP_AGE, REFRESH},
};
use crate::{error::NodeError, proto::time::Time};

/// How many look-ups may be under way, so that one that stalls does not block the next.
const MOST_LOOK_UPS: usize = 4;

/// The server of a session, and the way to find it again.
pub(super) struct Primary<'a> {
    pub(super) discovery: &'a Discovery,
    pub(super) context: &'a Context,
    pub(super) session: &'a Session,
}

impl Primary<'_> {
    /// Looks the primary up when `is_due` is notified or the primary lease is getting old, and
    /// notifies `is_done` after each success. Returns when a look-up leads to another server.
    pub(super) async fn confirm(&self, lease: &PrimaryLease, is_due: &Notify, is_done: &Notify) {
        let (clock, mut open, mut last) =
            (self.context.clock, FuturesUnordered::new(), Time::ORIGIN);
        loop {
            let next = async {
                clock.sleep_until(last.plus(REFRESH)).await;
                tokio::select! {
                    biased;
                    () = is_due.notified() => {}
                    () = lease.sleep(|| lease.confirmed(), LOOK_UP_AGE, IDLE_LOOK_UP_AGE) => {}
                }
            };
            tokio::select! {
                biased;
                Some((began, is_current)) = open.next() => match is_current {
                    Ok(true) => {
                        lease.confirm(began);
                        is_done.notify_one();
                    }
                    Ok(false) => return,
                    Err(error) => lease.fail(error),
                },
                () = next, if open.len() < MOST_LOOK_UPS => {
                    let began = clock.now();
                    open.push(async move { (began, self.is_current().await) });
                    last = began;
                }
            }
        }
    }

    /// Looks the primary up, and returns whether it is still this server.
    pub(super) async fn is_current(&self) -> Result<bool, NodeError> {
        let endpoint = self.discovery.find().await?;
        if endpoint.identity() != self.session.endpoint.identity() {
            return Ok(false);
        }
        if let Some(is_same) = endpoint.is_process(self.session.found.process.as_deref()) {
            return Ok(is_same);
        }
        let limit = endpoint.connect_timeout(self.context);
        let connection = endpoint.open(self.context).await?;
        let is_same = async {
            let found = handshake::run_id(&connection).await?;
            let is_another = found
                .as_deref()
                .zip(self.session.found.run_id.as_deref())
                .is_some_and(|(found, own)| found != own);
            // Only a server that can be a node takes the place of this one.
            if is_another {
                handshake::handshake(&connection, self.context, false).await?;
            }
            Ok(!is_another)
        };
        timeout(limit, is_same).await.unwrap_or(Err(NodeError::TimedOut))
    }
}
