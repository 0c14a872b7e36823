//! A leader that finishes its step on SIGTERM, and followers that know its address.
//!
//! With `REDIS_URLS`, `cargo run -p recipes -- leader ADDRESS` runs one candidate. Each step waits
//! for Enter.

use std::{error::Error, time::Duration};

use futures::{Stream, StreamExt};
use redlock_fifo::FifoRedlock;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::watch,
    task::spawn_blocking,
};

/// Calls the blocking `step` again and again while this process leads. Returns after SIGTERM.
async fn candidate(
    redlock: FifoRedlock,
    address: String,
    step: fn(u64),
) -> Result<(), Box<dyn Error + Send + Sync>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let (stop, stopping) = watch::channel(false);
    let election = redlock.lock("leader", Duration::from_secs(10)).label(address);
    let leader = tokio::spawn(election.lead(move |lease| async move {
        let term = lease.fencing_token();
        while !*stopping.borrow() {
            spawn_blocking(move || step(term)).await.expect("the step panicked");
        }
    }));
    tokio::select! {
        failed = leader => failed??,
        _ = terminate.recv() => {}
    }
    // A leader finishes its step and resigns. A follower's `lead` fails with `ShutDown` at once.
    stop.send_replace(true);
    Ok(redlock.shutdown(Duration::from_secs(25)).await?)
}

/// The leader's address, now and after each change. `None` while no leader is known.
fn leaders(redlock: &FifoRedlock) -> impl Stream<Item = Option<String>> + use<> {
    let changes = redlock.admin().watch("leader");
    changes.map(|holders| Some(holders.ok()?.first()?.label()?.to_owned()))
}

/// The leader gets SIGTERM in the middle of a step, while the next candidate waits.
pub(crate) async fn demo(redlock: &FifoRedlock) -> crate::Outcome {
    use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

    let mut addresses = leaders(redlock).filter_map(std::future::ready);
    if let Some(address) = crate::argument() {
        tokio::spawn(async move {
            while let Some(address) = addresses.next().await {
                println!("the leader is at {address}");
            }
            println!("stopping");
        });
        let step = |term| {
            println!("step begins, term {term}");
            std::io::stdin().lines().next();
            println!("step ends");
        };
        return candidate(redlock.clone(), address, step).await;
    }
    static IS_IN_STEP: AtomicBool = AtomicBool::new(false);
    let step = |_term| {
        IS_IN_STEP.store(true, SeqCst);
        std::thread::sleep(Duration::from_millis(500));
        IS_IN_STEP.store(false, SeqCst);
    };
    let first = tokio::spawn(candidate(crate::connect().await?, "10.0.0.1:80".into(), step));
    assert_eq!(addresses.next().await.as_deref(), Some("10.0.0.1:80"));
    let next = redlock.lock("leader", Duration::from_secs(5)).label("10.0.0.2:80");
    let mut next = next.enqueue().await?;
    crate::until("a step begins", async || Ok(IS_IN_STEP.load(SeqCst))).await?;
    crate::send_sigterm()?;
    let _second = next.acquire().await?;
    assert!(!IS_IN_STEP.load(SeqCst), "two leaders overlap");
    assert_eq!(addresses.next().await.as_deref(), Some("10.0.0.2:80"));
    println!("the leader finished its step before the next began, and a follower saw both");
    first.await?
}
