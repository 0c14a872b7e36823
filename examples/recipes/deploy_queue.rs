//! `POST /deploy` queues a deploy and streams its position as server-sent events.

use std::{convert::Infallible, time::Duration};

use anyhow::Result;
use axum::{
    extract::State,
    response::sse::{Event, KeepAlive, Sse},
};
use futures::{Stream, StreamExt, channel::mpsc};
use redlock_fifo::FifoRedlock;

async fn post_deploy(
    State(redlock): State<FifoRedlock>,
) -> Sse<impl Stream<Item = Result<Event, Infallible>>> {
    let (sender, events) = mpsc::unbounded();
    // The deploy has its own task, so it keeps its place if the caller hangs up.
    tokio::spawn(async move {
        // Sending fails if the caller has hung up, and then nobody needs the report.
        let report = |text: &str| _ = sender.unbounded_send(Event::default().data(text));
        match deploy_in_turn(&redlock, &report).await {
            Ok(()) => report("deployed"),
            Err(error) => {
                eprintln!("deploy failed: {error}");
                report("failed");
            }
        }
    });
    Sse::new(events.map(Ok)).keep_alive(KeepAlive::default())
}

async fn deploy_in_turn(redlock: &FifoRedlock, report: impl Fn(&str)) -> Result<()> {
    let lock = redlock
        .lock("deploy", Duration::from_secs(30))
        .max_hold(Duration::from_secs(3600)) // A deploy that hangs loses the lock after an hour.
        .wait_forever();
    let mut ticket = lock.enqueue().await?;
    let mut positions = ticket.positions();
    let guard = loop {
        tokio::select! {
            guard = ticket.acquire() => break guard?,
            Some(ahead) = positions.next() => report(&format!("{ahead} ahead")),
        }
    };

    let work = guard.run(|lease| async move {
        let outcome = deploy(lease.fencing_token()).await;
        // Log here, because a stopping process may exit as soon as the lock is released.
        eprintln!("deploy ended: {outcome:?}");
        outcome
    });
    work.await?
}

/// Stands in for your work. A restart of Redis can end the lease, and a child process then runs on
/// beside the next deploy. "A long job" in the manual's recipes says how to stop it.
async fn deploy(_fencing_token: u64) -> Result<()> {
    Ok(())
}

/// A caller watches its deploy move up behind two others.
pub(crate) async fn demo(redlock: &FifoRedlock) -> Result<()> {
    use crate::stage::{Events, shut_down_client};

    assert!(
        deploy_in_turn(&shut_down_client().await?, |_| {})
            .await
            .is_err()
    );

    let first = redlock.lock("deploy", Duration::from_secs(10)).await?;
    let mut ticket = redlock
        .lock("deploy", Duration::from_secs(10))
        .enqueue()
        .await?;
    let routes = axum::Router::new().route("/deploy", axum::routing::post(post_deploy));
    let mut events = Events::post(routes.with_state(redlock.clone()), "/deploy").await?;
    assert_eq!(events.next().await?, "1 ahead");

    drop(first);
    let second = ticket.acquire().await?;
    assert_eq!(events.next().await?, "0 ahead");

    drop(second);
    assert_eq!(events.next().await?, "deployed");
    Ok(())
}
