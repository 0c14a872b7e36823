//! Five callers want one lock, and get it in the order in which they asked.
//!
//! `cargo run --example quickstart` needs no server. To use your own, set
//! `LOCK_NODES=redis://127.0.0.1`.

use std::{env, error::Error, future::pending, io, time::Duration};

use redlock_fifo::{FifoRedlock, LockGuard};
use tokio::time::sleep;

/// How long the lock stays taken if its holder crashes. A living holder renews it.
const TTL: Duration = Duration::from_secs(2);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let redlock = match env::var("LOCK_NODES") {
        Ok(url) => FifoRedlock::connect(url).await?,
        Err(_) => FifoRedlock::in_memory(1),
    };

    // Cleo hangs up after a second. The others never do.
    tokio::join!(
        serve(&redlock, "Ann", 3000, pending()),
        serve(&redlock, "Ben", 200, pending()),
        serve(&redlock, "Cleo", 200, sleep(Duration::from_secs(1))),
        serve(&redlock, "Dan", 0, pending()),
        serve(&redlock, "Eve", 200, pending()),
    );

    redlock.shutdown(Duration::from_secs(5)).await?;
    Ok(())
}

async fn serve(redlock: &FifoRedlock, who: &str, pages: u64, hang_up: impl Future<Output = ()>) {
    println!("{who} asks for the lock");

    // Only the wait is in `select!`, so a hang-up cannot cut the work short.
    let acquired = tokio::select! {
        acquired = redlock.lock("printer", TTL) => acquired,
        // Dropping the request gives up its place in the queue.
        () = hang_up => {
            println!("{who} hangs up, and leaves the queue");
            return;
        }
    };

    let outcome = match acquired {
        Ok(guard) => print_in_turn(guard, who, pages).await,
        Err(error) => Err(error.into()),
    };
    match outcome {
        Ok(()) => println!("{who} is done"),
        Err(error) => println!("{who} has failed: {error}"),
    }
}

async fn print_in_turn(guard: LockGuard, who: &str, pages: u64) -> Result<(), Box<dyn Error>> {
    println!("{who} has the lock, and prints {pages} pages");

    // If the work fails, the guard is dropped, which also releases the lock.
    print(pages).await?;

    guard.release().await?;
    Ok(())
}

/// Stands in for your work. Ann's takes longer than the ttl, and Dan's fails.
async fn print(pages: u64) -> io::Result<()> {
    if pages == 0 {
        return Err(io::Error::other("there is nothing to print"));
    }
    sleep(Duration::from_millis(pages)).await;
    Ok(())
}
