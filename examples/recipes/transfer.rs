//! Locks two accounts for a transfer, without the deadlock that two separate calls can cause.

use std::{collections::HashMap, time::Duration};

use redlock_fifo::{Error, FifoRedlock};
use tokio::sync::Mutex;

async fn transfer(
    redlock: &FifoRedlock,
    bank: &Bank,
    from: &str,
    to: &str,
    amount: i64,
) -> Result<(), Error> {
    let accounts = redlock.lock_all([from, to], Duration::from_secs(10));
    accounts
        .run(|lease| async move {
            // The one fencing token is good for both accounts.
            bank.book(from, -amount, lease.fencing_token()).await;
            bank.book(to, amount, lease.fencing_token()).await;
        })
        .await
}

/// Stands in for your database. It loses updates if two bookings on an account overlap.
struct Bank(Mutex<HashMap<String, i64>>);

impl Bank {
    async fn book(&self, account: &str, amount: i64, _fencing_token: u64) {
        let balance = self.0.lock().await[account];
        tokio::time::sleep(Duration::from_millis(1)).await;
        self.0.lock().await.insert(account.to_owned(), balance + amount);
    }
}

/// Transfers run in both directions at once, first with `lock_all` and then the naive way.
pub(crate) async fn demo(redlock: &FifoRedlock) -> crate::Outcome {
    for broken in crate::broken().await? {
        assert!(transfer(&broken, &Bank(Mutex::default()), "a", "b", 1).await.is_err());
    }

    let balances = |alice, bob| HashMap::from([("alice".into(), alice), ("bob".into(), bob)]);
    let bank = Bank(Mutex::new(balances(100, 100)));
    let orders = [("alice", "bob", 3), ("bob", "alice", 1)].repeat(10);
    let transfers = orders
        .iter()
        .map(|&(from, to, amount)| crate::spawnable(transfer(redlock, &bank, from, to, amount)));
    futures::future::try_join_all(transfers).await?;
    assert_eq!(bank.0.into_inner(), balances(80, 120));
    println!("with `lock_all`, 20 opposing transfers finished and the balances are right");

    let lock = |account| redlock.lock(account, Duration::from_secs(10));
    let _first_locks = tokio::try_join!(lock("alice"), lock("bob"))?;
    let second = |account| lock(account).wait_timeout(Duration::from_millis(300));
    let outcomes = tokio::join!(second("bob"), second("alice"));
    for outcome in <[_; 2]>::from(outcomes) {
        let error = outcome.expect_err("the other transfer holds this account");
        assert!(matches!(error.kind(), redlock_fifo::ErrorKind::TimedOut { .. }));
    }
    println!("with one lock after the other, two transfers blocked each other and timed out");
    Ok(())
}
