//! Locks two accounts for a transfer, without the deadlock that two separate calls can cause.

use std::{collections::HashMap, time::Duration};

use anyhow::{Context, Result};
use redlock_fifo::FifoRedlock;
use tokio::sync::Mutex;

async fn transfer(
    redlock: &FifoRedlock,
    bank: &Bank,
    from: &str,
    to: &str,
    sum: i64,
) -> Result<()> {
    let request = redlock.lock_all([from, to], Duration::from_secs(10));
    // A transfer keeps one account while it waits for the other, so a long wait would spread.
    let request = request.wait_timeout(Duration::from_secs(5));
    let bookings = request.run(|lease| async move {
        // The one fencing token is good for both accounts.
        bank.book(from, -sum, lease.fencing_token()).await?;
        bank.book(to, sum, lease.fencing_token()).await
    });
    bookings.await?
}

/// Stands in for your database. It loses updates if two bookings on an account overlap.
struct Bank(Mutex<HashMap<String, i64>>);

impl Bank {
    async fn book(&self, account: &str, sum: i64, _fencing_token: u64) -> Result<()> {
        let balance = *self
            .0
            .lock()
            .await
            .get(account)
            .context("there is no such account")?;
        tokio::time::sleep(Duration::from_millis(1)).await;
        self.0
            .lock()
            .await
            .insert(account.to_owned(), balance + sum);
        Ok(())
    }
}

/// Transfers run in both directions at once, first with `lock_all` and then the naive way.
pub(crate) async fn demo(redlock: &FifoRedlock) -> Result<()> {
    use crate::stage::{shut_down_client, spawnable};

    let balances = |alice, bob| HashMap::from([("alice".into(), alice), ("bob".into(), bob)]);
    let bank = Bank(Mutex::new(balances(100, 100)));
    assert!(
        transfer(&shut_down_client().await?, &bank, "alice", "bob", 1)
            .await
            .is_err()
    );
    assert!(transfer(redlock, &bank, "nobody", "bob", 1).await.is_err());

    let mut transfers = Vec::new();
    for _ in 0..10 {
        transfers.push(spawnable(transfer(redlock, &bank, "alice", "bob", 3)));
        transfers.push(spawnable(transfer(redlock, &bank, "bob", "alice", 1)));
    }
    futures::future::try_join_all(transfers).await?;
    assert_eq!(bank.0.into_inner(), balances(80, 120));
    println!("with `lock_all`, 20 opposing transfers finished and the balances are right");

    let lock = |account| redlock.lock(account, Duration::from_secs(10));
    let _first_locks = tokio::try_join!(lock("alice"), lock("bob"))?;
    let second = |account| lock(account).wait_timeout(Duration::from_millis(300));
    let (for_bob, for_alice) = tokio::join!(second("bob"), second("alice"));
    assert!(for_bob.is_err() && for_alice.is_err());
    println!("with one lock after the other, two transfers blocked each other and gave up");
    Ok(())
}
