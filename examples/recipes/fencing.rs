//! A database rejects the write of a holder that was paused past its lease.

use redlock_fifo::LockGuard;
use rusqlite::{Connection, OptionalExtension, Result};

/// Reads the balance, and shuts out all earlier holders. Returns `None` if a later holder was here.
fn balance(database: &Connection, guard: &LockGuard, id: i64) -> Result<Option<i64>> {
    let sql = "UPDATE accounts SET token = ?1 WHERE id = ?2 AND token <= ?1 RETURNING balance";
    let token = guard.fencing_token().cast_signed();
    database.query_row(sql, (token, id), |row| row.get(0)).optional()
}

/// Returns false, and changes nothing, if a later holder was here.
fn set_balance(database: &Connection, guard: &LockGuard, id: i64, balance: i64) -> Result<bool> {
    let sql = "UPDATE accounts SET token = ?1, balance = ?3 WHERE id = ?2 AND token <= ?1";
    let token = guard.fencing_token().cast_signed();
    Ok(database.execute(sql, (token, id, balance))? == 1)
}

/// The first holder reads, and then misses its renewals. It tries to write before and after the
/// next holder does.
pub(crate) async fn demo(redlock: &redlock_fifo::FifoRedlock) -> crate::Outcome {
    let database = Connection::open_in_memory()?;
    database.execute_batch(
        "CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance BIGINT, token BIGINT NOT NULL DEFAULT 0);
         INSERT INTO accounts (id, balance) VALUES (1, 100);",
    )?;
    let lock = || redlock.lock("account:1", std::time::Duration::from_secs(1));

    let paused = lock().auto_extend(false).await?;
    assert_eq!(balance(&database, &paused, 1)?, Some(100));
    let next = lock().await?;
    assert_eq!(balance(&database, &next, 1)?, Some(100));
    assert!(!set_balance(&database, &paused, 1, 110)?);
    assert!(set_balance(&database, &next, 1, 120)?);
    assert!(!set_balance(&database, &paused, 1, 110)?);
    assert_eq!(balance(&database, &paused, 1)?, None);
    assert_eq!(balance(&database, &next, 1)?, Some(120));
    println!("the first holder's lease expired, and the database rejected its late writes");
    Ok(())
}
