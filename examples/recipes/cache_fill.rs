//! Fills a cache entry once, however many callers miss it at the same time.

use std::{collections::HashMap, sync::Arc, time::Duration};

use anyhow::{Result, ensure};
use redlock_fifo::FifoRedlock;
use tokio::sync::Mutex;

/// Longer than a fill can take, unless it hangs.
const LONGEST_FILL: Duration = Duration::from_secs(60);

async fn cached(redlock: &FifoRedlock, cache: &Cache, key: &str) -> Result<String> {
    if let Some(value) = cache.lock().await.get(key) {
        return Ok(value.clone());
    }

    // A lock's name is a Redis key, so it must differ from the entry's.
    let request = redlock.lock(format!("fill:{key}"), Duration::from_secs(10));
    let request = request.wait_timeout(LONGEST_FILL).max_hold(LONGEST_FILL);
    let guard = request.await?;

    let (cache, key) = (cache.clone(), key.to_owned());
    let work = guard.run(|_lease| async move {
        let outcome = fill(&cache, &key).await;
        // Log here, because a stopping process may exit as soon as the lock is released.
        outcome.inspect_err(|error| eprintln!("filling {key:?} failed: {error:#}"))
    });

    // The fill has its own task, so it finishes even if the caller hangs up.
    let task = tokio::spawn(async { work.await.inspect_err(|lost| eprintln!("{lost}")) });
    task.await??
}

async fn fill(cache: &Cache, key: &str) -> Result<String> {
    // The previous holder may have filled the entry.
    if let Some(value) = cache.lock().await.get(key) {
        return Ok(value.clone());
    }

    let value = compute(key).await?;
    cache.lock().await.insert(key.to_owned(), value.clone());
    Ok(value)
}

/// These two stand in for your cache and your work.
type Cache = Arc<Mutex<HashMap<String, String>>>;
async fn compute(key: &str) -> Result<String> {
    ensure!(!key.is_empty(), "there is no such entry");
    tokio::time::sleep(Duration::from_millis(100)).await;
    Ok(format!(
        "{key} as of {:?}",
        std::time::UNIX_EPOCH.elapsed()?
    ))
}

/// Ten callers miss the same entry, and all get the first one's value.
pub(crate) async fn demo(redlock: &FifoRedlock) -> Result<()> {
    use crate::stage::{shut_down_client, spawnable};

    let cache = Cache::default();
    assert!(
        cached(&shut_down_client().await?, &cache, "prices")
            .await
            .is_err()
    );
    assert!(cached(redlock, &cache, "").await.is_err());

    let callers = (0..10).map(|_| spawnable(cached(redlock, &cache, "prices")));
    let values = futures::future::try_join_all(callers).await?;
    assert!(values.iter().all(|value| *value == values[0]));
    println!("ten callers got the value that one of them computed");
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    const PART_OF_A_FILL: Duration = Duration::from_millis(70);

    #[tokio::test(start_paused = true)]
    async fn a_fill_outlives_a_caller_that_hangs_up() {
        let redlock = FifoRedlock::in_memory(1);
        let cache = Cache::default();
        let impatient_call = || timeout(PART_OF_A_FILL, cached(&redlock, &cache, "prices"));

        impatient_call().await.expect_err("a hang-up");

        let value = impatient_call().await.expect("the first caller's value");
        assert!(value.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_fill_that_hangs_loses_its_lock() {
        let redlock = FifoRedlock::in_memory(1);
        let cache = Cache::default();
        let mut call = Box::pin(cached(&redlock, &cache, "prices"));
        assert!(timeout(PART_OF_A_FILL, &mut call).await.is_err());

        let _hung_cache = cache.lock().await;

        let outcome = timeout(Duration::from_secs(600), call).await;
        let error = outcome.expect("an end").unwrap_err();
        assert!(error.to_string().contains("max_hold"), "{error}");
    }
}
