//! The metrics that a recorder receives, checked against the page that lists them.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use metrics::set_default_local_recorder;
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder};
use redlock_fifo::{FifoRedlock, LeaseLost, testing::MemoryDeployment};
use test_support::events::{PAGE, code};
use test_support::recorder::{Ledger, Recorded, listed};
use tokio::time::{sleep, timeout};

use crate::rig::{TIMEOUT, with_defaults};

const TTL: Duration = Duration::from_secs(9);
const MODES: [&str; 3] = ["exclusive", "shared", "permits"];

#[test]
fn the_page_shows_the_recorder_of_the_example_and_explains_every_alert() {
    let (_, rest) = PAGE.split_once("fn install_recorder").unwrap();
    let (shown, _) = rest.split_once("```").unwrap();
    let example = include_str!("../../examples/monitoring/main.rs");
    assert!(example.contains(shown), "{shown}");

    let rules = include_str!("../../examples/monitoring/alerts.yml").lines();
    let alerts: Vec<_> = rules
        .filter_map(|line| line.trim().strip_prefix("- alert: "))
        .collect();
    let rows = PAGE.lines().filter(|line| line.starts_with("| `Lock"));
    assert_eq!(rows.map(|row| code(row)[0]).collect::<Vec<_>>(), alerts);
}

#[test]
fn the_page_lists_every_metric_of_the_source_and_no_other() {
    let source = include_str!("../../src/telemetry/meter.rs");
    let names = source
        .split('"')
        .filter(|text| text.starts_with("redlock_fifo_"));
    assert_eq!(
        names.collect::<BTreeSet<_>>(),
        listed().into_keys().collect()
    );
}

#[tokio::test(start_paused = true)]
async fn waiting_and_holding_are_measured() {
    let ledger = Arc::new(Ledger::default());
    let recorded = Recorded(ledger.clone());
    let _recorder = set_default_local_recorder(&recorded);
    let redlock = FifoRedlock::in_memory(3);
    let held = redlock.lock("a", TTL).await.unwrap();
    let mut next = redlock.lock("a", TTL).enqueue().await.unwrap();

    let gone = timeout(Duration::from_secs(1), redlock.lock("a", TTL)).await;
    assert!(gone.is_err());
    assert_eq!(
        (
            ledger.sum("waiters{mode=exclusive}"),
            ledger.sum("holders{mode=exclusive}")
        ),
        (1.0, 1.0)
    );

    sleep(Duration::from_secs(9)).await;
    held.release().await.unwrap();
    drop(next.acquire().await.unwrap());
    redlock.shutdown(TIMEOUT).await.unwrap();

    assert_eq!(
        ledger.values("wait_seconds{mode=exclusive,end=acquired}"),
        [0.0, 10.0]
    );
    assert_eq!(
        ledger.values("wait_seconds{mode=exclusive,end=left}"),
        [1.0]
    );
    assert_eq!(
        ledger.values("hold_seconds{mode=exclusive,end=released}"),
        [10.0, 0.0]
    );
    assert_eq!(ledger.values("waiters_ahead{mode=exclusive}"), [0.0, 1.0]);
    assert_eq!(ledger.sum("handoffs_total{mode=exclusive}"), 1.0);
    assert_eq!(
        (
            ledger.sum("waiters{mode=exclusive}"),
            ledger.sum("holders{mode=exclusive}")
        ),
        (0.0, 0.0)
    );

    let margins = ledger.values("renewal_margin_ratio{mode=exclusive}");
    assert_eq!(
        ledger.sum("renewals_total{mode=exclusive}"),
        margins.len() as f64
    );
    assert_eq!(margins.len(), 3, "every third of the ttl: {margins:?}");
    assert!(
        margins.iter().all(|margin| (0.64..0.7).contains(margin)),
        "{margins:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn each_kind_of_lock_is_measured_under_its_own_mode() {
    for mode in MODES {
        let ledger = Arc::new(Ledger::default());
        let recorded = Recorded(ledger.clone());
        let _recorder = set_default_local_recorder(&recorded);
        let cluster = MemoryDeployment::new(3);
        let redlock = with_defaults(&cluster).await;
        let request = || match mode {
            "exclusive" => redlock.lock("a", TTL),
            "shared" => redlock.lock("a", TTL).shared(),
            _ => redlock.semaphore("a", 1).acquire(TTL),
        };

        let assert_one = |name: &str, other: &str| {
            let sums = MODES.map(|label| ledger.sum(&format!("{name}{{mode={label}{other}}}")));
            assert_eq!(
                sums,
                MODES.map(|label| f64::from(label == mode)),
                "{name} of {mode}"
            );
        };

        // A reader does not wait for another reader.
        let first = if mode == "shared" {
            redlock.lock("a", TTL)
        } else {
            request()
        };
        let first = first.await.unwrap();
        let mut next = request().max_hold(3 * TTL).enqueue().await.unwrap();

        request()
            .wait_timeout(Duration::from_secs(1))
            .await
            .unwrap_err();
        assert_one("refusals_total", ",reason=timed_out");
        assert_one("waiters", "");

        first.release().await.unwrap();
        let held = next.acquire().await.unwrap();
        assert_one("handoffs_total", "");
        assert_one("holders", "");
        cluster.server(0).stop();

        // The stopped node's vote counts until it expires.
        sleep(2 * TTL).await;
        assert_one("bare_quorum_holders", "");

        held.lost().await;
        assert_one("leases_lost_total", ",cause=max_hold");
        assert_eq!(
            ledger
                .values(&format!("hold_seconds{{mode={mode},end=lost}}"))
                .len(),
            1
        );
    }
}

/// Otherwise an alert on an increase would miss the first event.
#[tokio::test(start_paused = true)]
async fn counters_are_exported_as_zero_before_their_first_event() {
    let ledger = Arc::new(Ledger::default());
    let recorded = Recorded(ledger.clone());
    let _recorder = set_default_local_recorder(&recorded);
    let _redlock = FifoRedlock::in_memory(3);
    let rows = PAGE
        .lines()
        .filter(|line| line.contains("| counter |") || line.contains("| gauge |"));

    for row in rows.filter(|row| !row.contains("`node`")) {
        let codes = code(row);
        let name = codes[0].strip_prefix("redlock_fifo_").unwrap();
        let others = match &codes[1..] {
            [] => vec![String::new()],
            [label, values @ ..] => values
                .iter()
                .map(|value| format!(",{label}={value}"))
                .collect(),
        };
        for mode in MODES {
            for other in &others {
                let series = format!("{name}{{mode={mode}{other}}}");
                assert_eq!(ledger.values(&series), [0.0], "{series}");
            }
        }
    }

    assert_eq!(
        ledger.described(),
        listed().into_keys().map(str::to_owned).collect()
    );
}

/// An alert on a series that does not exist never fires.
#[tokio::test(start_paused = true)]
async fn alerts_and_dashboard_name_what_is_exported() {
    let seconds = Matcher::Suffix("_seconds".to_owned());
    let ratio = Matcher::Suffix("_ratio".to_owned());
    let builder = PrometheusBuilder::new()
        .set_buckets_for_metric(seconds, &[0.001, 0.01, 0.1, 1.0, 10.0, 100.0, 600.0])
        .and_then(|builder| builder.set_buckets_for_metric(ratio, &[0.15, 0.33, 0.5, 0.65]));
    let recorder = builder.expect("buckets").build_recorder();
    let exported = recorder.handle();
    let _recorder = set_default_local_recorder(&recorder);
    let cluster = MemoryDeployment::new(3);
    let redlock = with_defaults(&cluster).await;
    let held = redlock.lock("a", TTL).await.unwrap();

    sleep(TTL).await;
    cluster.server(0).pause();
    sleep(TTL).await;
    held.release().await.unwrap();

    let exported = exported.render();
    let rules = include_str!("../../examples/monitoring/alerts.yml");
    let dashboard = include_str!("../../examples/monitoring/dashboard.json");
    let named = |text: &'static str| {
        let names = text.split(|c: char| !(c.is_alphanumeric() || c == '_'));
        names
            .filter(|name| name.starts_with("redlock_fifo_"))
            .collect::<BTreeSet<_>>()
    };

    let all: BTreeSet<_> = named(rules).union(&named(dashboard)).copied().collect();
    let starts = |name: &&str| {
        exported.lines().any(|line| {
            line.strip_prefix(*name)
                .is_some_and(|rest| rest.starts_with(['{', ' ']))
        })
    };

    // Memory nodes have no connections and no replicas.
    let of_servers = [
        "redlock_fifo_node_connections",
        "redlock_fifo_failovers_total",
    ];
    let missing = all
        .iter()
        .filter(|name| !starts(name) && !of_servers.contains(*name));
    let missing: Vec<_> = missing.collect();
    assert!(
        missing.is_empty() && all.len() > 10,
        "{missing:?} of {all:?}\n{exported}"
    );
    assert!(exported.contains("le=\"0.33\""), "{exported}");
}

#[tokio::test(start_paused = true)]
async fn what_goes_wrong_is_counted() {
    let ledger = Arc::new(Ledger::default());
    let recorded = Recorded(ledger.clone());
    let _recorder = set_default_local_recorder(&recorded);
    let cluster = MemoryDeployment::new(3);
    let redlock = with_defaults(&cluster).await;

    let expired = redlock.lock("a", TTL).await.unwrap();
    cluster.server(0).stop();
    cluster.server(1).pause();
    assert_eq!(expired.lost().await, LeaseLost::Expired);
    assert_eq!(
        ledger.sum("leases_lost_total{mode=exclusive,cause=expired}"),
        1.0
    );
    assert_eq!(
        ledger.values("hold_seconds{mode=exclusive,end=lost}").len(),
        1
    );

    redlock.lock("a", TTL).await.unwrap_err();
    assert_eq!(
        ledger.sum("refusals_total{mode=exclusive,reason=no_quorum}"),
        1.0
    );
    assert!(ledger.sum("node_errors_total{node=redis://memory-1:6379/0,error=timed_out}") > 1.0);
    cluster.server(1).resume();

    let hangs = redlock.lock("b", TTL).max_hold(Duration::from_secs(1));
    assert_eq!(hangs.await.unwrap().lost().await, LeaseLost::MaxHold);
    assert_eq!(
        ledger.sum("leases_lost_total{mode=exclusive,cause=max_hold}"),
        1.0
    );

    let held = redlock.lock("c", TTL).await.unwrap();
    let forgotten = redlock.lock("c", TTL).enqueue().await.unwrap();
    drop(held);
    sleep(Duration::from_secs(6)).await;
    assert_eq!(ledger.sum("unpolled_grants_total{mode=exclusive}"), 1.0);
    assert_eq!(
        ledger.sum("waiters{mode=exclusive}"),
        1.0,
        "it keeps its number"
    );

    drop((expired, forgotten));
    redlock.shutdown(TIMEOUT).await.unwrap();
    assert_eq!(
        (
            ledger.sum("waiters{mode=exclusive}"),
            ledger.sum("holders{mode=exclusive}")
        ),
        (0.0, 0.0)
    );
}

#[tokio::test(start_paused = true)]
async fn split_votes_are_counted() {
    let ledger = Arc::new(Ledger::default());
    let recorded = Recorded(ledger.clone());
    let _recorder = set_default_local_recorder(&recorded);
    let cluster = MemoryDeployment::new(2);
    let client = async || with_defaults(&cluster).await;
    let one = client().await;
    let two = client().await;
    let slow = |place, millis| {
        cluster
            .server(place)
            .set_latency(Duration::from_millis(millis))
    };

    // Each client reaches a different node first.
    let first = tokio::spawn({
        slow(0, 2);
        slow(1, 20);
        one.lock("a", TTL)
    });

    tokio::task::yield_now().await;
    slow(0, 20);
    slow(1, 2);
    let second = tokio::spawn(two.lock("a", TTL));
    let served = async |lock: tokio::task::JoinHandle<_>| drop(lock.await.unwrap());
    tokio::join!(served(first), served(second));

    assert!(ledger.sum("split_votes_total{mode=exclusive}") >= 1.0);
    assert_eq!(
        ledger
            .values("wait_seconds{mode=exclusive,end=acquired}")
            .len(),
        2
    );
}
