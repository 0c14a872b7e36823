//! The database, which refuses a holder that was paused past the end of its lease.
//!
//! No lock can stop such a holder from writing when it wakes up. But each holder has a higher
//! fencing token than the one before, so each row remembers the highest token that it has seen.
//! In PostgreSQL, the statements are the same with `$1` for `?1`.

use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, ensure};
use rusqlite::{Connection, OptionalExtension};
use tokio::task::spawn_blocking;

const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS accounts (
        id BIGINT PRIMARY KEY,
        balance BIGINT NOT NULL,
        token BIGINT NOT NULL
    );
    CREATE TABLE IF NOT EXISTS reports (tick BIGINT NOT NULL, total BIGINT NOT NULL);
";

const FENCED_OFF: &str = "a later holder of the lock has used this account";

#[derive(Clone)]
pub struct Store(Arc<Mutex<Connection>>);

impl Store {
    pub fn open(path: &str) -> anyhow::Result<Self> {
        let connection = Connection::open(path)?;
        connection.execute_batch(SCHEMA)?;
        Ok(Self(Arc::new(Mutex::new(connection))))
    }

    /// Reads a balance, and records the token. An earlier holder's late write could otherwise get
    /// in between this read and the write that depends on it.
    pub async fn balance(&self, account: u32, token: u64) -> anyhow::Result<i64> {
        let sql = "INSERT INTO accounts VALUES (?1, 0, ?2)
                   ON CONFLICT (id) DO UPDATE SET token = ?2 WHERE accounts.token <= ?2
                   RETURNING balance";
        let balance = self.run(move |database| {
            database
                .query_row(sql, (account, token), |row| row.get(0))
                .optional()
        });
        balance.await?.context(FENCED_OFF)
    }

    /// Writes a balance, unless a later holder has been here.
    pub async fn set_balance(&self, account: u32, balance: i64, token: u64) -> anyhow::Result<()> {
        let sql = "UPDATE accounts SET balance = ?2, token = ?3 WHERE id = ?1 AND token <= ?3";
        let changed = self.run(move |database| database.execute(sql, (account, balance, token)));
        ensure!(changed.await? == 1, FENCED_OFF);
        Ok(())
    }

    /// Records the total of all balances.
    pub async fn add_report(&self, tick: u64) -> anyhow::Result<()> {
        let sql = "INSERT INTO reports SELECT ?1, COALESCE(SUM(balance), 0) FROM accounts";
        self.run(move |database| database.execute(sql, [tick]))
            .await?;
        Ok(())
    }

    /// Deletes all but the latest thousand reports.
    pub async fn prune_reports(&self) -> anyhow::Result<()> {
        let sql = "DELETE FROM reports
                   WHERE tick NOT IN (SELECT tick FROM reports ORDER BY tick DESC LIMIT 1000)";
        self.run(move |database| database.execute(sql, [])).await?;
        Ok(())
    }

    /// Runs a statement on a thread of its own. Blocking the runtime would stop the renewal of locks.
    async fn run<T: Send + 'static>(
        &self,
        statement: impl FnOnce(&Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let connection = self.0.clone();
        let outcome = spawn_blocking(move || {
            statement(&connection.lock().unwrap_or_else(PoisonError::into_inner))
        });
        Ok(outcome.await??)
    }
}
