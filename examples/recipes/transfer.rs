//! Locks two accounts for a transfer, without the deadlock that two separate calls can cause.

use std::{collections::HashMap, sync::Arc, time::Duration};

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
    let guard = request.max_hold(Duration::from_secs(60)).await?;

    let (bank, from, to) = (bank.clone(), from.to_owned(), to.to_owned());
    let work = guard.run(move |lease| async move {
        // The one fencing token is good for both accounts.
        let outcome = bank.book(&from, &to, sum, lease.fencing_token()).await;
        // Log here, because a stopping process may exit as soon as the locks are released.
        outcome.inspect_err(|error| eprintln!("transfer of {sum} from {from} to {to}: {error:#}"))
    });

    // Without this task, a caller that hangs up would release the locks in mid-transaction.
    let task = tokio::spawn(async { work.await.inspect_err(|lost| eprintln!("{lost}")) });
    task.await??
}

/// Stands in for your database. It loses updates if two bookings on an account overlap.
#[derive(Clone)]
struct Bank(Arc<Mutex<HashMap<String, i64>>>);

impl Bank {
    /// Stands in for one transaction, which changes both accounts or neither.
    async fn book(&self, from: &str, to: &str, sum: i64, _fencing_token: u64) -> Result<()> {
        let mut rows = self.0.lock().await.clone();
        rows.retain(|account, _| account == from || account == to);
        *rows.get_mut(from).context("there is no such payer")? -= sum;
        *rows.get_mut(to).context("there is no such payee")? += sum;

        tokio::time::sleep(Duration::from_millis(1)).await;
        self.0.lock().await.extend(rows); // the commit
        Ok(())
    }
}

/// Transfers run in both directions at once, first with `lock_all` and then the naive way.
pub(crate) async fn demo(redlock: &FifoRedlock) -> Result<()> {
    use crate::stage::{shut_down_client, spawnable};

    let bank = Bank(Arc::new(Mutex::new(balances(100, 100))));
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
    assert_eq!(*bank.0.lock().await, balances(80, 120));
    println!("with `lock_all`, 20 opposing transfers finished and the balances are right");

    let lock = |account| redlock.lock(account, Duration::from_secs(10));
    let _first_locks = tokio::try_join!(lock("alice"), lock("bob"))?;
    let second = |account| lock(account).wait_timeout(Duration::from_millis(300));
    let (for_bob, for_alice) = tokio::join!(second("bob"), second("alice"));
    assert!(for_bob.is_err() && for_alice.is_err());
    println!("with one lock after the other, two transfers blocked each other and gave up");
    Ok(())
}

fn balances(alice: i64, bob: i64) -> HashMap<String, i64> {
    HashMap::from([("alice".into(), alice), ("bob".into(), bob)])
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    fn start() -> (FifoRedlock, Bank) {
        let bank = Bank(Arc::new(Mutex::new(balances(100, 100))));
        (FifoRedlock::in_memory(1), bank)
    }

    #[tokio::test(start_paused = true)]
    async fn a_transfer_to_an_unknown_payee_books_nothing() {
        let (redlock, bank) = start();

        let outcome = transfer(&redlock, &bank, "alice", "nobody", 1).await;

        assert!(outcome.is_err());
        assert_eq!(*bank.0.lock().await, balances(100, 100));
    }

    #[tokio::test(start_paused = true)]
    async fn a_transfer_outlives_a_caller_that_hangs_up() {
        let (redlock, bank) = start();
        let slow_bank = bank.0.lock().await;

        let call = transfer(&redlock, &bank, "alice", "bob", 1);
        assert!(timeout(Duration::from_secs(1), call).await.is_err());
        drop(slow_bank);

        redlock.shutdown(Duration::from_secs(25)).await.unwrap();
        assert_eq!(*bank.0.lock().await, balances(99, 101));
    }

    #[tokio::test(start_paused = true)]
    async fn a_transfer_that_hangs_loses_its_locks() {
        let (redlock, bank) = start();
        let _hung_bank = bank.0.lock().await;

        let call = transfer(&redlock, &bank, "alice", "bob", 1);
        let outcome = timeout(Duration::from_secs(600), call).await;

        let error = outcome.expect("an end").unwrap_err();
        assert!(error.to_string().contains("max_hold"), "{error}");
    }
}
