//! Locks two accounts for a transfer, without the deadlock that two separate calls can cause.

use std::{
    collections::{HashMap, hash_map::Entry},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use redlock_fifo::FifoRedlock;
use tokio::sync::Mutex;

#[derive(Clone, Debug, PartialEq)]
struct Transfer {
    /// The caller chooses this, for example as a UUID, and sends it again in each retry.
    id: u128,
    from: String,
    to: String,
    sum: i64,
}

async fn transfer(redlock: &FifoRedlock, bank: &Bank, transfer: Transfer) -> Result<()> {
    let request = redlock.lock_all([&transfer.from, &transfer.to], Duration::from_secs(10));
    // A transfer keeps one account while it waits for the other, so a long wait would spread.
    let request = request.wait_timeout(Duration::from_secs(5));
    let guard = request.max_hold(Duration::from_secs(60)).await?;

    let bank = bank.clone();
    let work = guard.run(move |lease| async move {
        // The one fencing token is good for both accounts.
        let outcome = bank.book(&transfer, lease.fencing_token()).await;
        // Log here, because a stopping process may exit as soon as the locks are released.
        outcome.inspect_err(|error| eprintln!("{transfer:?}: {error:#}"))
    });

    // Without this task, a caller that hangs up would release the locks in mid-transaction.
    let task = tokio::spawn(async { work.await.inspect_err(|lost| eprintln!("{lost}")) });
    task.await??
}

/// Stands in for your database. It loses updates if two bookings on an account overlap.
#[derive(Clone)]
struct Bank(Arc<Mutex<Tables>>);

struct Tables {
    balances: HashMap<String, i64>,
    /// Stands in for a table with a unique constraint on the id.
    transfers: HashMap<u128, Transfer>,
}

impl Bank {
    /// Stands in for one transaction, which stores the transfer and changes both accounts.
    async fn book(&self, transfer: &Transfer, _fencing_token: u64) -> Result<()> {
        let Transfer { id, from, to, sum } = transfer;
        let mut rows = self.0.lock().await.balances.clone();
        rows.retain(|account, _| account == from || account == to);
        *rows.get_mut(from).context("there is no such payer")? -= sum;
        *rows.get_mut(to).context("there is no such payee")? += sum;

        tokio::time::sleep(Duration::from_millis(1)).await;
        let mut tables = self.0.lock().await;
        match tables.transfers.entry(*id) {
            Entry::Occupied(row) => ensure!(row.get() == transfer, "another transfer has this id"),
            Entry::Vacant(row) => {
                row.insert(transfer.clone());
                tables.balances.extend(rows); // the commit
            }
        }
        Ok(())
    }
}

/// Transfers run in both directions at once, first with `lock_all` and then the naive way.
pub(crate) async fn demo(redlock: &FifoRedlock) -> Result<()> {
    use crate::stage::{shut_down_client, spawnable};

    let bank = Bank::new(balances(100, 100));
    let first = Transfer::new(1, "alice", "bob", 3);
    let stopped_client = shut_down_client().await?;
    assert!(
        transfer(&stopped_client, &bank, first.clone())
            .await
            .is_err()
    );
    let from_nobody = Transfer::new(2, "nobody", "bob", 1);
    assert!(transfer(redlock, &bank, from_nobody).await.is_err());

    // Many more would outlast the recipe's `wait_timeout` on a busy machine.
    let transfers = [
        first.clone(),
        Transfer::new(3, "bob", "alice", 1),
        Transfer::new(4, "alice", "bob", 10),
    ];
    let calls = transfers.map(|each| spawnable(transfer(redlock, &bank, each)));
    futures::future::try_join_all(calls).await?;
    assert_eq!(bank.0.lock().await.balances, balances(88, 112));
    println!("with `lock_all`, opposing transfers finished and the balances are right");

    transfer(redlock, &bank, first).await?;
    assert_eq!(bank.0.lock().await.balances, balances(88, 112));
    println!("a retry succeeded, and booked nothing");

    let lock = |account| redlock.lock(account, Duration::from_secs(10));
    let _first_locks = tokio::try_join!(lock("alice"), lock("bob"))?;
    let second = |account| lock(account).wait_timeout(Duration::from_millis(300));
    let (for_bob, for_alice) = tokio::join!(second("bob"), second("alice"));
    assert!(for_bob.is_err() && for_alice.is_err());
    println!("with one lock after the other, two transfers blocked each other and gave up");
    Ok(())
}

impl Transfer {
    fn new(id: u128, from: &str, to: &str, sum: i64) -> Self {
        Self {
            id,
            from: from.to_owned(),
            to: to.to_owned(),
            sum,
        }
    }
}

impl Bank {
    fn new(balances: HashMap<String, i64>) -> Self {
        let tables = Tables {
            balances,
            transfers: HashMap::new(),
        };
        Self(Arc::new(Mutex::new(tables)))
    }
}

fn balances(alice: i64, bob: i64) -> HashMap<String, i64> {
    HashMap::from([("alice".into(), alice), ("bob".into(), bob)])
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    fn start() -> (FifoRedlock, Bank) {
        (FifoRedlock::in_memory(1), Bank::new(balances(100, 100)))
    }

    fn alice_pays(payee: &str) -> Transfer {
        Transfer::new(1, "alice", payee, 1)
    }

    #[tokio::test(start_paused = true)]
    async fn a_transfer_to_an_unknown_payee_books_nothing() {
        let (redlock, bank) = start();

        let outcome = transfer(&redlock, &bank, alice_pays("nobody")).await;

        assert!(outcome.is_err());
        assert_eq!(bank.0.lock().await.balances, balances(100, 100));
    }

    #[tokio::test(start_paused = true)]
    async fn a_transfer_outlives_a_caller_that_hangs_up() {
        let (redlock, bank) = start();
        let slow_bank = bank.0.lock().await;

        let call = transfer(&redlock, &bank, alice_pays("bob"));
        assert!(timeout(Duration::from_secs(1), call).await.is_err());
        drop(slow_bank);

        redlock.shutdown(Duration::from_secs(25)).await.unwrap();
        assert_eq!(bank.0.lock().await.balances, balances(99, 101));
    }

    #[tokio::test(start_paused = true)]
    async fn a_retry_of_a_transfer_that_is_still_running_books_nothing() {
        let (redlock, bank) = start();
        let slow_bank = bank.0.lock().await;
        let call = transfer(&redlock, &bank, alice_pays("bob"));
        assert!(timeout(Duration::from_secs(1), call).await.is_err());
        drop(slow_bank);

        transfer(&redlock, &bank, alice_pays("bob")).await.unwrap();

        assert_eq!(bank.0.lock().await.balances, balances(99, 101));
    }

    #[tokio::test(start_paused = true)]
    async fn another_transfer_with_the_same_id_fails() {
        let (redlock, bank) = start();
        let first = alice_pays("bob");
        let larger = Transfer {
            sum: 50,
            ..first.clone()
        };
        transfer(&redlock, &bank, first).await.unwrap();

        let outcome = transfer(&redlock, &bank, larger).await;

        assert!(outcome.is_err());
        assert_eq!(bank.0.lock().await.balances, balances(99, 101));
    }

    #[tokio::test(start_paused = true)]
    async fn a_transfer_that_hangs_loses_its_locks() {
        let (redlock, bank) = start();
        let _hung_bank = bank.0.lock().await;

        let call = transfer(&redlock, &bank, alice_pays("bob"));
        let outcome = timeout(Duration::from_secs(600), call).await;

        let error = outcome.expect("an end").unwrap_err();
        assert!(error.to_string().contains("max_hold"), "{error}");
    }
}
