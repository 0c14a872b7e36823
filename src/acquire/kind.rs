//! What a request can ask for: one lock, several, or a permit.

use std::fmt;

use futures::future::BoxFuture;

use crate::{
    acquire::{options::LockOptions, pending::PendingLock, policy::WaitPolicy},
    error::{LockError, ReleaseError},
    guard::{LockGuard, Lost, MultiGuard, Permit},
    request::NEVER_WAITS,
};

/// The result of a [`LockRequest`](crate::LockRequest): a [`LockGuard`], a [`MultiGuard`] or a [`Permit`].
///
/// No other type can implement it.
pub trait Guard: Kind {
    /// Completes with the reason when the lock is lost.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: a lost lease stays lost.
    fn lost(&self) -> Lost;

    /// Releases the lock, and waits until a quorum of the nodes has confirmed.
    ///
    /// # Cancel safety
    ///
    /// If this future is dropped, the release goes on in the background.
    ///
    /// # Errors
    ///
    /// Those of [`LockGuard::release`].
    fn release(self) -> impl Future<Output = Result<(), ReleaseError>> + Send;
}

/// How to acquire this kind of guard.
pub trait Kind: Sized + Send + Sync + 'static {
    type Wanted: fmt::Debug + Send + Sync + Unpin;

    fn acquire(options: LockOptions<Self::Wanted>) -> BoxFuture<'static, Result<Self, LockError>>;

    fn try_once(
        options: LockOptions<Self::Wanted>,
    ) -> impl Future<Output = Result<Option<Self>, LockError>> + Send;
}

/// A guard for which callers wait in one line, so that they can have a ticket.
pub trait Queued: Guard {
    /// The state of a wait, apart from its place in line. A ticket keeps this state when the wait is cancelled (C2).
    type Progress: Default + Send + Sync + Unpin;

    /// The name that the caller gave.
    fn name(wanted: &Self::Wanted) -> &str;

    /// Gets in line.
    fn enter(
        options: &LockOptions<Self::Wanted>,
        patience: WaitPolicy,
    ) -> impl Future<Output = Result<PendingLock, LockError>> + Send;

    /// Waits for the guard. The place is kept if this is cancelled.
    fn wait(
        options: &LockOptions<Self::Wanted>,
        pending: &mut PendingLock,
        progress: &mut Self::Progress,
        patience: WaitPolicy,
    ) -> impl Future<Output = Result<Self, LockError>> + Send;

    fn token(&self) -> Option<u64>;
}

/// Gets in line and waits for the guard.
pub(super) async fn wait_in_line<G: Queued>(
    call: &'static str,
    options: LockOptions<G::Wanted>,
) -> Result<G, LockError> {
    let patience = options.patience();
    let guard = async {
        let mut pending = G::enter(&options, patience).await?;
        G::wait(&options, &mut pending, &mut G::Progress::default(), patience).await
    };
    options.instrument(call, G::name(&options.wanted), guard, G::token).await
}

/// Implements `Guard` by forwarding to each type's inherent methods.
macro_rules! guards {
    ($($guard:ty),*) => {$(
        impl Guard for $guard {
            fn lost(&self) -> Lost {
                self.lost()
            }

            async fn release(self) -> Result<(), ReleaseError> {
                self.release().await
            }
        }
    )*};
}

guards!(LockGuard, MultiGuard, Permit);

impl Kind for LockGuard {
    type Wanted = String;

    fn acquire(options: LockOptions<String>) -> BoxFuture<'static, Result<Self, LockError>> {
        Box::pin(wait_in_line("lock", options))
    }

    async fn try_once(options: LockOptions<String>) -> Result<Option<Self>, LockError> {
        let resource = &*options.wanted;
        // With `NEVER_WAITS`, a node grants its vote or records nothing, so no ticket is left behind.
        let attempt = async {
            let mut pending = options.enter(resource, NEVER_WAITS, options.served()).await?;
            pending.take_at_once(options.hold).await
        };
        let token = |guard: &Option<Self>| Some(guard.as_ref()?.fencing_token());
        options.instrument("try_lock", resource, attempt, token).await
    }
}

impl Queued for LockGuard {
    type Progress = ();

    fn name(wanted: &String) -> &str {
        wanted
    }

    async fn enter(
        options: &LockOptions<String>,
        patience: WaitPolicy,
    ) -> Result<PendingLock, LockError> {
        options.enter(&options.wanted, options.room(), patience).await
    }

    async fn wait(
        options: &LockOptions<String>,
        pending: &mut PendingLock,
        (): &mut (),
        patience: WaitPolicy,
    ) -> Result<Self, LockError> {
        pending.wait(patience, options.hold).await
    }

    fn token(&self) -> Option<u64> {
        Some(self.fencing_token())
    }
}
