//! Fills a cache entry once, however many callers miss it at the same time.

use std::{collections::HashMap, time::Duration};

use redlock_fifo::{Error, FifoRedlock};
use tokio::sync::Mutex;

async fn cached(redlock: &FifoRedlock, cache: &Cache, key: &str) -> Result<String, Error> {
    if let Some(value) = cache.lock().await.get(key) {
        return Ok(value.clone());
    }
    // A lock's name is a Redis key, so it must differ from the entry's.
    let lock = redlock.lock(format!("fill:{key}"), Duration::from_secs(10));
    let lock = lock.wait_timeout(Duration::from_secs(60)); // longer than a fill can take
    lock.run(|_| async {
        // The previous holder may have filled the entry.
        if let Some(value) = cache.lock().await.get(key) {
            return value.clone();
        }
        let value = compute(key).await;
        cache.lock().await.insert(key.to_owned(), value.clone());
        value
    })
    .await
}

/// These two stand in for your cache and your work.
type Cache = Mutex<HashMap<String, String>>;
async fn compute(key: &str) -> String {
    format!("{key} as of {:?}", std::time::UNIX_EPOCH.elapsed())
}

/// Ten callers miss the same entry, and all get the first one's value.
pub(crate) async fn demo(redlock: &FifoRedlock) -> crate::Outcome {
    let [_, shut_down] = crate::broken().await?;
    assert!(cached(&shut_down, &Cache::default(), "a").await.is_err());

    let cache = Cache::default();
    let callers = (0..10).map(|_| crate::spawnable(cached(redlock, &cache, "prices")));
    let values = futures::future::try_join_all(callers).await?;
    assert!(values.iter().all(|value| *value == values[0]));
    Ok(())
}
