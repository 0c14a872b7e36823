//! What a client costs while it does nothing, or while its server is down.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use tokio::time::sleep;

use super::{TTL, builder, connect, secs, servers, tap};

#[tokio::test(start_paused = true)]
async fn an_idle_client_sends_about_ten_commands_a_minute() {
    let cluster = servers(1).await;
    sleep(secs(600)).await;
    let redlock = builder(&cluster, 0, &["memory-0"]).connect().await.unwrap();
    redlock
        .lock("r", TTL)
        .await
        .unwrap()
        .release()
        .await
        .unwrap();
    let commands = Arc::new(AtomicUsize::new(0));
    let counted = commands.clone();
    tap(&cluster, move |_, _, _| {
        _ = counted.fetch_add(1, Ordering::Relaxed)
    });
    sleep(secs(600)).await;

    assert!(
        (90..=110).contains(&commands.load(Ordering::Relaxed)),
        "{commands:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_long_outage_causes_about_one_connection_a_second() {
    let cluster = servers(1).await;
    let _redlock = connect(&cluster).await;
    let connections = Arc::new(AtomicUsize::new(0));
    let counted = connections.clone();

    tap(&cluster, move |state, exchange, _| {
        counted.fetch_add(1, Ordering::Relaxed);
        state
            .connections
            .get_mut(&exchange.connection)
            .unwrap()
            .reset();
    });
    sleep(secs(80)).await;
    assert!(connections.load(Ordering::Relaxed) < 120, "{connections:?}");
}
