use super::*;
use crate::FifoRedlock;

const TTL: Duration = Duration::from_secs(10);

/// A client's first requests can be granted before the ticker has noticed that the nodes are up.
#[tokio::test(start_paused = true)]
async fn new_connections_after_the_verdict_do_not_refuse_a_free_lock() {
    let redlock = FifoRedlock::in_memory(3);
    let client = &redlock.client;
    let patience = WaitPolicy::of_settings(client);
    for auto_extend in [true, false] {
        let request = client.request("r", TTL, Some(0)).unwrap();
        let mut pending = PendingLock::enter(client, request, patience).await.unwrap();
        assert!(pending.is(|phase| matches!(phase, Phase::Granted { .. })));
        for node in 0..3 {
            pending.change(|request, _| request.on_reconnect(node));
        }
        let hold = HoldOptions::default().auto_extend(auto_extend);
        let guard = pending.take_at_once(hold).await.unwrap();
        guard.expect("nobody else wants it").release().await.unwrap();
    }
}
