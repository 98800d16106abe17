//! After a crash, Docker stops the containers that still run, and marks them as stopped by a client.

use arpanet_core::deployment::ServiceSpec;
use arpanet_core::runtime::{ContainerSpec, RestartPolicy};

use crate::client::Service;
use crate::cluster::{SimulatedCluster, wait};

fn web(restart: RestartPolicy) -> ServiceSpec {
    let mut container = ContainerSpec::image("healthy");
    container.restart = restart;
    ServiceSpec::new("shop/web", container)
        .nodes("0.2")
        .replicas(3)
}

fn running(cluster: &SimulatedCluster, host: usize) -> Vec<String> {
    let all = cluster.hosts[host].containers().into_iter();
    let mut names = Vec::from_iter(all.filter(|own| own.is_running()).map(|own| own.name));
    names.sort();
    names
}

async fn crash(cluster: &SimulatedCluster, seconds: u64) {
    cluster.hosts[1].engine.state().crash();
    wait(seconds).await;
    cluster.hosts[1].engine.state().power_on();
    wait(10).await;
}

#[tokio::test(start_paused = true)]
async fn the_replicas_of_apply_return_unless_a_client_of_the_cluster_has_stopped_them() {
    for restart in [
        RestartPolicy::Always,
        RestartPolicy::No,
        RestartPolicy::OnFailure,
    ] {
        for has_agent in [true, false] {
            let mut cluster = SimulatedCluster::with_images().await;
            cluster.apply(0, &web(restart)).await.unwrap();
            cluster.docker(0).act("stop", "shop-web-1").await.unwrap();
            if !has_agent {
                cluster.stop_endpoint(1).await;
            }
            cluster.engine(1).act("stop", "shop-web-2").await.unwrap();
            crash(&cluster, 3).await;
            if !has_agent {
                cluster.start_endpoint(1).await;
                wait(20).await;
            }
            assert_eq!(
                running(&cluster, 1),
                ["shop-web-2", "shop-web-3"],
                "{restart:?} {has_agent}"
            );
            assert_eq!(cluster.status(0).await, "");
            cluster.docker(2).act("stop", "shop-web-2").await.unwrap();
            cluster.docker(1).act("kill", "shop-web-3").await.unwrap();
            cluster.power_off(1).await;
            cluster.power_on(1).await;
            wait(30).await;
            assert_eq!(running(&cluster, 1), [""; 0], "{restart:?} {has_agent}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_a_client_has_stopped_or_removed_meanwhile_does_not_start() {
    let cluster = SimulatedCluster::with_images().await;
    cluster.apply(0, &web(RestartPolicy::Always)).await.unwrap();
    cluster.hosts[1].engine.state().crash();
    wait(10).await;
    cluster.docker(0).act("stop", "shop-web-1").await.unwrap();
    cluster
        .docker(0)
        .remove("shop-web-2", "force=1")
        .await
        .unwrap();
    cluster.hosts[1].engine.state().requests.clear();
    crash(&cluster, 0).await;
    assert_eq!(running(&cluster, 1), ["shop-web-3"]);
    let requests = cluster.hosts[1].engine.state().requests.clone();
    let starts = requests.iter().filter(|line| line.ends_with("/start"));
    assert_eq!(starts.count(), 1, "{requests:#?}");
}

#[tokio::test(start_paused = true)]
async fn a_container_of_compose_stays_down_as_on_one_engine_and_status_reports_it() {
    let cluster = SimulatedCluster::start().await;
    let project = [Service::stateless("web", 1).restarting().on(1)];
    cluster.docker(0).up(&project).await.unwrap();
    cluster.settle().await;
    crash(&cluster, 0).await;
    for is_dismissed in [false, true] {
        if is_dismissed {
            cluster.docker(0).stop().await.unwrap();
        }
        cluster.stop_endpoint(1).await;
        cluster.start_endpoint(1).await;
        wait(10).await;
        assert_eq!(running(&cluster, 1), [""; 0]);
        let status = cluster.status(0).await;
        let is_reported = status.contains("was stopped by a restart of its engine");
        assert_eq!(is_reported, !is_dismissed, "{status}");
    }
}
