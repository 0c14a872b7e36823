//! The choice of a scenario.

use super::*;

pub(super) async fn play(mut rng: SeededRng) -> History {
    let drawn = rng.pick(&[
        "storm", "queue", "queue", "takeover", "deploy", "ticks", "outage", "takeover", "pauses",
        "pauses", "plot", "plot", "plot", "plot", "plot",
    ]);
    let scenario = std::env::var("SCENARIO").unwrap_or(drawn.to_owned());
    let topologies = [
        Topology::Address,
        Topology::Address,
        Topology::Sentinel,
        Topology::Cluster,
    ];
    let (is_takeover, is_storm) = (scenario == "takeover", scenario == "storm");
    let topology = Some(rng.pick(&topologies))
        .filter(|_| matches!(&*scenario, "queue" | "deploy" | "ticks" | "pauses") || rng.is(85));
    let proxies = match topology {
        Some(Topology::Address) => [Some(Proxy::Mesh), Some(Proxy::Switch), None, None],
        Some(Topology::Sentinel) if is_takeover => [Some(Proxy::Mesh), None, None, None],
        _ => [None; 4],
    };
    let grace = rng.pick(&[3000, 6000, 12_000, 30_000, 30_000]);
    let setup = Setup {
        topology,
        nodes: if (is_storm || scenario == "ticks")
            && topology == Some(Topology::Address)
            && rng.is(30)
        {
            3
        } else {
            1
        },
        replicas: rng.pick(&[1, 2, 2]),
        sentinels: rng.pick(&[3, 3, 5]),
        has_one_name: rng.is(50),
        partitions: if scenario == "queue" {
            1
        } else {
            rng.pick(&[1, 1, 4])
        },
        grace,
        lag: rng.pick(&[500, 5000, 5000]),
        cold: rng.pick(&[None, None, None, Some(true)]),
        apart: rng.pick(&[0, 0, 40, 500, grace / 2]),
        delay: rng.pick(&[1, 2, 5]),
        proxy: rng.pick(&proxies),
        is_mature: rng.is(85),
    };
    let setup = match &*scenario {
        "plot" => plots::setup(&mut rng),
        "ticks" => Setup {
            is_mature: true,
            proxy: None,
            ..setup
        },
        "deploy" | "pauses" => Setup {
            grace: 30_000,
            lag: 5000,
            apart: 0,
            proxy: None,
            is_mature: true,
            ..setup
        },
        _ => setup,
    };
    let mut stage = Stage::new(setup, rng).await;
    stage
        .sim
        .note(What::Plays(format!("{scenario}, {setup:?}")));
    let tasks = match &*scenario {
        "storm" => stage.storm().await,
        "queue" => stage.queue().await,
        "deploy" => stage.deploy().await,
        "ticks" => ticks::play(&mut stage).await,
        "outage" => stage.outage().await,
        "pauses" => pauses::play(&mut stage).await,
        "plot" => plots::play(&mut stage).await,
        _ => stage.takeover().await,
    };
    stage.settle(tasks).await
}
