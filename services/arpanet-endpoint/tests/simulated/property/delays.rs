//! Slow is not gone: a command has the same result if any of its requests, or a copy of its image, takes up to ten minutes longer.

use std::time::Duration;

use arpanet_core::deployment::RollbackRequest;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::reads::containers;
use crate::cluster::{SimulatedCluster, simulate_each_seed, wait};
use crate::compose::{Compose, Flaw, with_programs};
use crate::deployments::{database, web};
use crate::projects::generate;

/// Each exceeds another time of the endpoint.
const DELAYS: [u64; 4] = [8, 30, 130, 600];

/// Returns the success of a good and of a broken `up` and of a rollback, each with the containers after it.
async fn use_compose(seed: u64, is_slow: bool) -> Vec<(bool, Vec<String>)> {
    let (random, cluster) = (
        &mut StdRng::seed_from_u64(seed),
        &SimulatedCluster::with_images().await,
    );
    let (good, mut compose) = (generate(random), Compose::new(cluster, 0, seed % 2 == 1));
    compose.waits = random.random_bool(0.5);
    let (mut broken, index) = (good.clone(), random.random_range(0..good.len()));
    broken[index].flaw = Some(Flaw::Exits);
    let commands = async {
        compose.up(&good, 1).await.unwrap();
        wait(10).await;
        let mut results = Vec::new();
        for (project, version) in [(&good, 2), (&broken, 3)] {
            let delay = (
                random.random_range(0..7 * good.len()),
                Duration::from_secs(*DELAYS.choose(random).unwrap()),
            );
            *compose.docker.delay.lock() = is_slow.then_some(delay);
            let outcome = compose.up(project, version).await;
            println!("{project:?}, with {delay:?}: {is_slow}: {outcome:?}");
            wait(30).await;
            results.push((outcome.is_ok(), containers(cluster)));
        }
        results
    };
    with_programs(cluster, commands).await
}

async fn use_api(seed: u64, is_slow: bool) -> Vec<(bool, Vec<String>)> {
    let (random, cluster) = (
        &mut StdRng::seed_from_u64(seed),
        SimulatedCluster::with_images().await,
    );
    let mut results = Vec::new();
    for version in ["1", "2", "3", "4", "5"] {
        let (slow, delay) = (
            random.random_range(0..3),
            Duration::from_secs(*DELAYS.choose(random).unwrap()),
        );
        cluster.hosts[slow].engine.state().creation_delay = delay * u32::from(is_slow);
        let (entry, stops_first) = (random.random_range(0..3), random.random());
        let result = match random.random_range(0..5) {
            0 => cluster.apply(entry, &database(version)).await,
            1 => {
                cluster
                    .apply(entry, &web("crashing", version).stop_first(stops_first))
                    .await
            }
            2 => {
                cluster
                    .roll_back(entry, "shop/web", RollbackRequest::previous())
                    .await
            }
            _ => {
                cluster
                    .apply(entry, &web("healthy", version).stop_first(stops_first))
                    .await
            }
        };
        println!(
            "{version} on {entry}, with {delay:?} on {slow}: {is_slow}: {:?}",
            result.as_ref().err()
        );
        cluster.hosts[slow].engine.state().creation_delay = Duration::ZERO;
        results.push((result.is_ok(), cluster.versions(&[0, 1, 2])));
    }
    results
}

#[test]
fn a_slow_run_of_compose_has_the_same_result() {
    simulate_each_seed(6, "property::delays::a_slow_run", |seed| async move {
        assert_eq!(
            use_compose(seed, true).await,
            use_compose(seed, false).await
        );
    });
}

#[test]
fn a_slow_copy_gives_an_apply_and_a_rollback_the_same_result() {
    simulate_each_seed(4, "property::delays::a_slow_copy", |seed| async move {
        assert_eq!(use_api(seed, true).await, use_api(seed, false).await);
    });
}
