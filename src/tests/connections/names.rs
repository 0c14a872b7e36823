//! One host name with an address for each sentinel, or for each member of a cluster.

use tokio::time::sleep;

use super::{GRACE, TTL, connections, millis, secs};
use crate::{
    FifoRedlock,
    node::HASH_SLOTS,
    testing::{
        MemoryDeployment, Topology,
        resp::bulk,
        server::{ServerId, ServerMode},
    },
};

const SENTINELS: [ServerId; 5] = [2, 3, 4, 5, 6];
const SENTINEL_URL: &str = "redis+sentinel://all/locks?sentinel_count=5";

/// The members of the only shard.
const PRIMARY: ServerId = 0;
const REPLICA: ServerId = 3;

/// Gives the name `all` the addresses of `servers`.
fn set_addresses(cluster: &MemoryDeployment, servers: &[ServerId]) {
    let host = &mut cluster.network.state().hosts[0];
    host.names.insert("all".to_owned(), servers.to_vec().into());
    host.headless.insert("all".to_owned());
}

fn five_sentinels() -> MemoryDeployment {
    crate::tests::simulation::seed_uuids(0);
    let cluster = MemoryDeployment::replicated(Topology::Sentinel);
    for _ in 0..2 {
        let fleet = &mut cluster.network.state().fleet;
        let added = fleet.add(ServerMode::Sentinel);
        fleet.servers[added].view = fleet.servers[SENTINELS[0]].view.clone();
    }
    set_addresses(&cluster, &SENTINELS);
    cluster
}

/// A cluster whose first shard has all hash slots, and whose replica accepts first.
fn one_shard() -> MemoryDeployment {
    let cluster = MemoryDeployment::replicated(Topology::Cluster);
    for server in &mut cluster.network.state().fleet.servers {
        server.view.truncate(1);
        server.view[0].slots = 0..HASH_SLOTS;
    }
    set_addresses(&cluster, &[REPLICA, PRIMARY]);
    cluster
}

fn client(cluster: &MemoryDeployment, url: &str) -> FifoRedlock {
    let mut builder = FifoRedlock::builder().nodes(url);
    builder.transport = Some(cluster.network.transport(0));
    builder.connect_lazy().unwrap()
}

fn set_silent(cluster: &MemoryDeployment, servers: &[ServerId], is_silent: bool) {
    cluster.network.change(|state| {
        for &server in servers {
            let link = state.link(0, server);
            link.blocks_connecting = is_silent;
            link.blocks_commands = is_silent;
        }
    });
}

/// Asserts that each try of the next twelve seconds succeeds.
async fn assert_no_pause(client: &FifoRedlock) {
    for _ in 0..60 {
        drop(client.try_lock("r", TTL).await.unwrap());
        sleep(millis(200)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn l1_two_silent_sentinels_of_a_name_do_not_hide_the_other_three() {
    let cluster = five_sentinels();
    let client = client(&cluster, SENTINEL_URL);
    assert_no_pause(&client).await;
    assert_eq!(
        SENTINELS.map(|server| connections(&cluster, server)),
        [1; 5]
    );

    for silent in SENTINELS.windows(2) {
        set_silent(&cluster, silent, true);
        assert_no_pause(&client).await;
        set_silent(&cluster, silent, false);
        assert_no_pause(&client).await;
    }

    // The further lines of a time without a majority do not stay.
    set_silent(&cluster, &SENTINELS[..3], true);
    sleep(secs(5)).await;
    set_silent(&cluster, &SENTINELS[..3], false);
    sleep(secs(5)).await;
    assert_eq!(
        SENTINELS.map(|server| connections(&cluster, server)),
        [1; 5]
    );
}

#[tokio::test(start_paused = true)]
async fn l1_a_client_finds_the_sentinels_that_a_name_has_gained() {
    let cluster = five_sentinels();
    set_addresses(&cluster, &SENTINELS[..3]);
    let client = client(&cluster, SENTINEL_URL);
    assert_no_pause(&client).await;

    set_addresses(&cluster, &SENTINELS[2..]);
    set_silent(&cluster, &SENTINELS[..2], true);
    assert_no_pause(&client).await;
}

#[tokio::test(start_paused = true)]
async fn l1_one_load_balancer_of_a_name_makes_up_for_the_others() {
    let cluster = five_sentinels();
    set_addresses(&cluster, &SENTINELS[..3]);
    set_silent(&cluster, &SENTINELS[1..3], true);

    // Each connection to the first address leads to another sentinel.
    super::tap(&cluster, |_, exchange, reply| {
        if exchange.words == ["SENTINEL", "myid"] {
            *reply = Ok(bulk(format!("{:040}", exchange.connection % 5)));
        }
    });

    let client = client(&cluster, SENTINEL_URL);
    drop(client.lock("r", TTL).await.unwrap());
    assert_no_pause(&client).await;
}

#[tokio::test(start_paused = true)]
async fn s9_a_name_with_few_addresses_does_not_lower_the_majority() {
    let cluster = five_sentinels();
    set_addresses(&cluster, &SENTINELS[..2]);

    let error = client(&cluster, SENTINEL_URL)
        .lock("r", TTL)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("only 2 of 5"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn sentinels_that_share_an_id_are_named_as_the_cause() {
    let cluster = five_sentinels();
    super::tap(&cluster, |_, exchange, reply| {
        if exchange.words == ["SENTINEL", "myid"] {
            *reply = Ok(bulk("a".repeat(40)));
        }
    });

    let error = client(&cluster, SENTINEL_URL)
        .lock("r", TTL)
        .await
        .unwrap_err();
    assert!(error.to_string().contains(&"a".repeat(40)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn l1_a_replica_that_hangs_does_not_hide_the_primary_of_its_name() {
    for url in ["redis://all", "redis+cluster://all"] {
        let cluster = one_shard();
        let running = client(&cluster, url);
        assert_no_pause(&running).await;

        cluster.server(REPLICA).pause();
        assert_no_pause(&running).await;
        drop(
            client(&cluster, "redis+cluster://all")
                .lock("r", TTL)
                .await
                .unwrap(),
        );
    }
}

#[tokio::test(start_paused = true)]
async fn l9_a_seed_that_names_a_dead_primary_does_not_hide_the_new_one() {
    const OUTDATED: ServerId = 4;

    let cluster = one_shard();
    cluster.server(PRIMARY).stop();
    cluster.server(REPLICA).set_latency(millis(10));
    cluster.network.change(|state| {
        state.fleet.promote(REPLICA);
        state.fleet.servers[REPLICA].view[0].primary = REPLICA;
    });

    let url = format!("redis+cluster://memory-{OUTDATED},memory-{PRIMARY},memory-{REPLICA}");
    let request = client(&cluster, &url).lock("r", TTL);
    drop(request.wait_timeout(GRACE + secs(10)).await.unwrap());
}
