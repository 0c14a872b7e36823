//! Keys that somebody else uses, or has damaged or deleted.

use std::time::Duration;

use futures::FutureExt;
use redlock_fifo::NodeError;
use redlock_fifo::NodeErrorKind;
use test_support::{Attempt, TIMEOUT, builder, causes, client, servers};
use tokio::time::timeout;

const TTL: Duration = Duration::from_secs(30);

#[tokio::test]
async fn s1_a_damaged_key_makes_no_second_holder_and_errors_name_its_resource() {
    let servers = servers(3);
    let redlock = builder(&servers)
        .node_timeout(TIMEOUT)
        .retry_count(1)
        .key_prefix("app:")
        .connect()
        .await
        .unwrap();

    let mut damages = Vec::new();
    for part in ["queue", "waiters", "seq"] {
        damages.extend(["SET junk", "HSET a b", "RPUSH a", "SADD a"].map(|how| (part, how)));
    }
    let counters = ["ZADD 1 a", "SET 1.5", "SET inf", "SET 9223372036854775807"];
    damages.extend(counters.map(|how| ("seq", how)));

    for (index, (part, how)) in damages.into_iter().enumerate() {
        let name = format!("r{index}");
        let key = format!("{{app:{name}}}:redlock-fifo:{part}");
        let mut words: Vec<_> = how.split(' ').collect();

        words.insert(1, &key);
        for server in &servers {
            server.command(&["SET", &format!("app:{name}"), "a holder", "EX", "600"]);
            server.command(&words);
        }
        match redlock.try_lock(&name, TTL).await.decided() {
            // A counter that is not an integer is overwritten.
            Ok(tried) => assert!(tried.is_none(), "S1: {words:?}"),
            Err(error) => {
                assert!(
                    error.to_string().contains(&format!("`{name}`")),
                    "{words:?}: {error}"
                )
            }
        }
        if let Err(error) = redlock.admin().inspect(&name).await {
            assert!(
                error.to_string().contains(&format!("`{name}`")),
                "inspect, {words:?}: {error}"
            );
        }
    }
}

/// Lua rounds this counter up to 2^63, which the server may send as a negative number.
#[tokio::test]
async fn l6_a_counter_at_the_very_end_of_its_range_costs_no_connection() {
    let servers = servers(1);
    let redlock = client(&servers).await;
    servers[0].command(&["SET", ":redlock-fifo:seq", "9223372036854775400"]);
    let error = redlock.lock("r", TTL).await.expect_err("damaged");
    assert!(error.to_string().contains("`r`"), "{error}");
}

#[tokio::test]
async fn a_name_that_somebody_else_uses_is_reported_at_once() {
    let servers = servers(3);
    let redlock = client(&servers).await;
    let ttl = Duration::from_secs(9);
    let all = |words: &[&str]| {
        for server in &servers {
            server.command(words);
        }
    };

    all(&["SET", "theirs", "{\"card\": 4111}"]);
    all(&["HSET", "map", "card", "4111"]);

    for name in ["theirs", "map"] {
        let lock = timeout(TIMEOUT, redlock.lock(name, ttl).wait_forever()).await;
        let lock = lock.unwrap();
        let not_a_lock = causes(&lock).into_iter().filter(is_not_a_lock);
        assert!(not_a_lock.count() >= 2, "{lock:?}");
        assert_eq!(lock.unwrap_err().name(), Some(name));
        assert!(
            causes(&redlock.try_lock(name, ttl).await)
                .iter()
                .any(is_not_a_lock)
        );
        let seen = redlock.admin().inspect(name).await;
        assert!(!format!("{seen:?}").contains("4111"), "{seen:?}");
    }

    // One node is only a minority, whatever its key contains.
    servers[0].command(&["SET", "mixed", "theirs"]);
    redlock
        .lock("mixed", ttl)
        .await
        .unwrap()
        .release()
        .await
        .unwrap();

    for server in &servers {
        assert_eq!(server.text(&["GET", "theirs"]), "{\"card\": 4111}");
    }
    assert_eq!(servers[0].text(&["GET", "mixed"]), "theirs");
    redlock.shutdown(TIMEOUT).await.expect("nothing is held");
}

/// Somebody uses the name, or the key of its counter, for something else.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn l1_c3_a_name_that_servers_refuse_concerns_nobody_else_and_keeps_no_shutdown_waiting() {
    let servers = servers(3);
    for server in &servers {
        server.text(&["HSET", "hash", "f", "1"]);
        server.text(&["SET", "{high}:redlock-fifo:seq", "9007199254740992"]);
    }
    let redlock = builder(&servers).connect().await.unwrap();
    let long = Duration::from_secs(600);

    for turn in 0..20 {
        for name in ["hash", "high"] {
            let refused = redlock.lock(name, long).await;
            assert!(causes(&refused).len() >= 2, "{refused:?}");
        }
        let guard = redlock.lock(format!("good {turn}"), TTL).await;
        guard.unwrap().release().await.unwrap();
    }

    redlock
        .shutdown(TTL / 2)
        .await
        .expect("refusals are no reason to wait for a lease period");
}

/// One key in a batch belongs to another program. The script fails there, but its earlier writes
/// stay.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_release_beside_a_key_of_another_type_is_no_lost_lease() {
    let servers = servers(1);
    let redlock = client(&servers).await;

    for n in 0..20 {
        let good = format!("good{n}");
        let bad = format!("bad{n}");
        let queue = format!("{{{bad}}}:redlock-fifo:queue");
        let good = redlock.lock(good, TTL).await.expect("free");
        let bad = redlock.lock(bad, TTL).await.expect("free");
        servers[0].command(&["SET", &queue, "theirs"]);
        let (good, _) = tokio::join!(good.release(), bad.release());
        assert_eq!(good, Ok(()), "round {n}");
        servers[0].command(&["DEL", &queue]);
    }
}

#[tokio::test]
async fn a_search_for_names_ends_when_it_is_dropped() {
    let servers = servers(1);
    servers[0].command(&[
        "EVAL",
        "for i = 1, 20000 do redis.call('SET', i, '') end",
        "0",
    ]);
    let redlock = builder(&servers)
        .node_timeout(TIMEOUT)
        .connect()
        .await
        .unwrap();
    let scans = || servers[0].commandstats().get("scan").copied().unwrap_or(0);
    redlock.admin().list().await.unwrap();
    let whole = scans();
    assert!(redlock.admin().list().now_or_never().is_none());

    // If the dropped search had continued, it would keep pace with this one.
    redlock.admin().list().await.unwrap();
    assert!(
        scans() < whole * 5 / 2,
        "{} steps, {whole} for one search",
        scans()
    );
}

fn is_not_a_lock(error: &NodeError) -> bool {
    error.kind() == NodeErrorKind::Misconfigured && error.to_string().contains("set key_prefix")
}
