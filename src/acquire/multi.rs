//! Several locks at once.
//!
//! The first round requests all names, so each gets a ticket. The caller then waits for the first missing name. It
//! keeps the names that sort earlier and stands aside on later ones. A caller thus never waits for a name while holding
//! a later one, so callers cannot deadlock (L7).

use futures::future::{BoxFuture, select_all, try_join_all};

use crate::{
    acquire::{kind::Kind, options::LockOptions, pending::PendingLock, policy::WaitPolicy},
    error::LockError,
    guard::MultiGuard,
    request::NEVER_WAITS,
};

impl Kind for MultiGuard {
    /// Sorted, without duplicates.
    type Wanted = Vec<String>;

    fn acquire(options: LockOptions<Vec<String>>) -> BoxFuture<'static, Result<Self, LockError>> {
        Box::pin(async move {
            let patience = options.patience();
            let lock = async {
                let mut locks = options.enter_all(options.room(), patience).await?;
                let mut limit = None;
                loop {
                    reserve_all(&locks, patience).await?;
                    if let Some(guards) = options.hand_out(&mut locks, patience).await? {
                        return Ok(Self::new(guards));
                    }
                    if let Some(pending) = locks.first()
                        && options.gives_up(patience, &mut limit)
                    {
                        return Err(pending.timeout_error());
                    }
                }
            };
            options.instrument("lock_all", &options.names(), lock, |_| None).await
        })
    }

    async fn try_once(options: LockOptions<Vec<String>>) -> Result<Option<Self>, LockError> {
        let attempt = async {
            let mut locks = options.enter_all(NEVER_WAITS, options.served()).await?;
            let free = try_join_all(locks.iter().map(PendingLock::reserve_at_once)).await?;
            if free.contains(&false) {
                return Ok(None);
            }
            let guards = options.hand_out(&mut locks, options.served()).await?;
            Ok(guards.map(Self::new))
        };
        options.instrument("try_lock_all", &options.names(), attempt, |_| None).await
    }
}

impl LockOptions<Vec<String>> {
    async fn enter_all(
        &self,
        room: Option<u64>,
        patience: WaitPolicy,
    ) -> Result<Vec<PendingLock>, LockError> {
        // Validate all names before sending anything.
        let requests = self.wanted.iter().map(|name| self.named(name, room));
        let requests = requests.collect::<Result<Vec<_>, _>>()?;
        let enter = |request| PendingLock::enter(&self.client, request, patience);
        try_join_all(requests.into_iter().map(enter)).await
    }

    /// Summarizes the names for the log.
    fn names(&self) -> String {
        match &*self.wanted {
            [] => String::new(),
            [name] => name.clone(),
            [first, others @ ..] => format!("{first} (and {} more)", others.len()),
        }
    }
}

/// Waits until the leases of all places are reserved at once.
async fn reserve_all(locks: &[PendingLock], patience: WaitPolicy) -> Result<(), LockError> {
    loop {
        let reserved = try_join_all(locks.iter().map(PendingLock::reserve_if_first)).await?;
        let Some(missing) = reserved.iter().position(|reserved| !reserved) else {
            return Ok(());
        };
        let (earlier, later) = (&locks[..missing], &locks[missing + 1..]);
        later.iter().for_each(PendingLock::stand_aside);
        tokio::select! {
            biased;
            turn = locks[missing].reserve(patience) => turn?,
            lost = first_lost(earlier) => lost?,
        }
    }
}

/// Keeps the leases of these places until one of them is lost.
async fn first_lost(locks: &[PendingLock]) -> Result<(), LockError> {
    if locks.is_empty() {
        return std::future::pending().await;
    }
    select_all(locks.iter().map(|pending| Box::pin(pending.kept()))).await.0
}
