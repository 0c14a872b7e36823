//! Five callers want one lock, and get it in the order in which they asked.
//!
//! `cargo run --example quickstart` needs no server. To use your own, set
//! `LOCK_NODES=redis://127.0.0.1`.

use std::{env, error::Error, io, time::Duration};

use redlock_fifo::FifoRedlock;
use tokio::time::sleep;

/// How long the lock stays taken if its holder crashes. A living holder renews it.
const TTL: Duration = Duration::from_secs(2);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let redlock = match env::var("LOCK_NODES") {
        Ok(url) => FifoRedlock::connect(url).await?,
        Err(_) => FifoRedlock::in_memory(1),
    };

    tokio::join!(
        serve(&redlock, "Ann", 3000),
        serve(&redlock, "Ben", 200),
        hang_up(&redlock, "Cleo"),
        serve(&redlock, "Dan", 0),
        serve(&redlock, "Eve", 200),
    );

    redlock.shutdown(Duration::from_secs(5)).await?;
    Ok(())
}

async fn print_in_turn(redlock: &FifoRedlock, who: &str, pages: u64) -> Result<(), Box<dyn Error>> {
    println!("{who} asks for the lock");
    let guard = redlock.lock("printer", TTL).await?;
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

async fn serve(redlock: &FifoRedlock, who: &str, pages: u64) {
    match print_in_turn(redlock, who, pages).await {
        Ok(()) => println!("{who} is done"),
        Err(error) => println!("{who} has failed: {error}"),
    }
}

/// Gives up after a second. Dropping a request gives up its place in the queue.
async fn hang_up(redlock: &FifoRedlock, who: &str) {
    tokio::select! {
        () = serve(redlock, who, 200) => {}
        () = sleep(Duration::from_secs(1)) => println!("{who} hangs up, and leaves the queue"),
    }
}
