//! Fills a cache entry once, however many callers miss it at the same time.

use std::{collections::HashMap, time::Duration};

use anyhow::{Result, ensure};
use redlock_fifo::FifoRedlock;
use tokio::sync::Mutex;

async fn cached(redlock: &FifoRedlock, cache: &Cache, key: &str) -> Result<String> {
    if let Some(value) = cache.lock().await.get(key) {
        return Ok(value.clone());
    }

    // A lock's name is a Redis key, so it must differ from the entry's.
    let request = redlock.lock(format!("fill:{key}"), Duration::from_secs(10));
    let request = request.wait_timeout(Duration::from_secs(60)); // longer than a fill can take
    request.run(|_lease| fill(cache, key)).await?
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
type Cache = Mutex<HashMap<String, String>>;
async fn compute(key: &str) -> Result<String> {
    ensure!(!key.is_empty(), "there is no such entry");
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
