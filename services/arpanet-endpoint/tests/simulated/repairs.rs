//! `status` compares with the desired state, and the services of `apply` return to it.

use std::time::Duration;

use arpanet_core::deployment::{ApplyStage, RollbackRequest};

use crate::client::Service;
use crate::cluster::{SimulatedCluster, wait};
use crate::deployments::{database, running, web};

async fn start() -> SimulatedCluster {
    let cluster = SimulatedCluster::with_images().await;
    cluster
        .apply(0, &web("healthy", "1").file("/settings", "one"))
        .await
        .unwrap();
    cluster
}

impl SimulatedCluster {
    /// `docker rm -f` on the own socket of the container's engine.
    pub(crate) async fn destroy(&self, name: &str) {
        self.engine(self.hosts_of(name)[0])
            .remove(name, "force=1")
            .await
            .unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_compose_has_lost_is_reported_until_up_or_down() {
    let services = [Service::stateless("web", 2).restarting()];
    for command in ["up", "down", "rm"] {
        let cluster = SimulatedCluster::start().await;
        cluster.docker(0).up(&services).await.unwrap();
        cluster.destroy("shop-web-1").await;
        wait(1).await;
        assert_eq!(
            cluster.status(1).await,
            "service shop/web runs 1 of 2 containers. shop-web-1 is missing."
        );
        cluster.destroy("shop-web-2").await;
        wait(60).await;
        assert!(
            cluster
                .status(2)
                .await
                .starts_with("service shop/web is down")
        );
        let docker = cluster.docker(1);
        match command {
            "up" => docker.up(&services).await.unwrap(),
            "down" => docker.down(&[]).await.unwrap(),
            _ => {
                for name in ["shop-web-1", "shop-web-2"] {
                    docker
                        .send(&format!("DELETE /containers/{name}"))
                        .await
                        .unwrap();
                }
            }
        }
        wait(30).await;
        let names = if command == "up" { "web-1 web-2" } else { "" };
        assert_eq!(
            (&*cluster.status(0).await, &*cluster.names(&[0, 1, 2])),
            ("", names),
            "{command}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_stop_counts_as_intended_only_through_the_endpoint_and_a_pruned_job_is_not_missing() {
    let cluster = SimulatedCluster::start().await;
    let services = [
        Service::stateless("web", 1).restarting().on(1),
        Service::stateless("job", 1).on(2),
    ];
    cluster.docker(0).up(&services).await.unwrap();
    let job = cluster.hosts[2].containers()[0].id.clone();
    cluster.hosts[2].engine.state().exit(&job, 0);
    cluster.engine(1).act("stop", "shop-web-1").await.unwrap();
    wait(5).await;
    cluster.prune(2).await;
    wait(60).await;
    let status = cluster.status(0).await;
    assert!(
        status.contains("was stopped outside of the cluster endpoint") && !status.contains("job"),
        "{status}"
    );
    cluster.docker(2).act("stop", "shop-web-1").await.unwrap();
    cluster.prune(1).await;
    wait(60).await;
    assert_eq!(
        (cluster.status(0).await, cluster.docker(0).project().await),
        Default::default()
    );
}

#[tokio::test(start_paused = true)]
async fn a_service_of_apply_gets_back_what_no_client_has_removed_or_stopped() {
    let mut cluster = start().await;
    for name in ["shop-web-1", "shop-web-2", "shop-web-3"] {
        cluster.destroy(name).await;
    }
    wait(30).await;
    assert_eq!(cluster.versions(&[0, 1, 2]), running("1"));
    assert!(
        cluster
            .hosts
            .iter()
            .flat_map(|host| host.containers())
            .all(|container| container.files.len() == 1)
    );

    cluster
        .docker(0)
        .remove("shop-web-1", "force=1")
        .await
        .unwrap();
    cluster.docker(1).act("stop", "shop-web-2").await.unwrap();
    for host in 0..3 {
        cluster.power_off(host).await;
    }
    for host in 0..3 {
        cluster.power_on(host).await;
    }
    cluster.destroy("shop-web-3").await;
    wait(60).await;
    assert_eq!(
        cluster.versions(&[0, 1, 2]),
        ["shop-web-2 1 exited", "shop-web-3 1 running"]
    );
    assert_eq!(cluster.status(0).await, "");
}

#[tokio::test(start_paused = true)]
async fn the_replica_of_a_dead_node_returns_only_after_forget_and_the_state_outlasts_its_writer() {
    let mut cluster = start().await;
    cluster.apply(0, &web("healthy", "2")).await.unwrap();
    cluster.power_off(0).await;
    wait(120).await;
    assert_eq!(cluster.versions(&[1, 2]).len(), 2);
    cluster
        .node(1)
        .forget(cluster.hosts[0].address)
        .await
        .unwrap();
    wait(40).await;
    assert_eq!(cluster.versions(&[1, 2]), running("2"));
    cluster
        .roll_back(2, "shop/web", RollbackRequest::previous())
        .await
        .unwrap();
    cluster.rejoin(0, 1).await;
    wait(60).await;
    assert_eq!(cluster.versions(&[0, 1, 2]), running("1"));
}

#[tokio::test(start_paused = true)]
async fn a_lost_replica_with_data_is_only_reported_and_a_minority_creates_none() {
    let cluster = start().await;
    cluster.apply(0, &database("1")).await.unwrap();
    cluster.destroy("shop-db-1").await;
    cluster.cut(0).await;
    let own = cluster.hosts[0].containers()[0].name.clone();
    cluster.destroy(&own).await;
    wait(120).await;
    assert_eq!(cluster.versions(&[0, 1, 2]).len(), 2);
    cluster.heal().await;
    wait(60).await;
    assert_eq!(cluster.versions(&[0, 1, 2]), running("1"));
    assert_eq!(
        cluster.status(1).await,
        "service shop/db is down. shop-db-1 is missing."
    );
    cluster.api(1).remove("shop/db", false).await.unwrap();
    wait(2).await;
    assert_eq!(cluster.status(2).await, "");
}

#[tokio::test(start_paused = true)]
async fn the_later_side_of_a_partition_wins_and_status_names_the_other_deploy() {
    let cluster = start().await;
    cluster.cut(0).await;
    cluster.apply(1, &web("healthy", "2")).await.unwrap();
    cluster.apply(0, &web("healthy", "3")).await.unwrap();
    cluster.heal().await;
    wait(90).await;
    assert_eq!(cluster.versions(&[0, 1, 2]), running("3"));
    assert!(
        cluster
            .status(2)
            .await
            .starts_with("a deploy of shop/web was lost in a partition"),
        "{}",
        cluster.status(2).await
    );
    assert_eq!(
        cluster
            .apply(2, &web("healthy", "3"))
            .await
            .unwrap()
            .changes,
        []
    );
    wait(40).await;
    assert_eq!(cluster.status(1).await, "");
}

#[tokio::test(start_paused = true)]
async fn another_node_finishes_an_apply_whose_node_dies_before_all_containers_exist() {
    let mut cluster = SimulatedCluster::with_images().await;
    cluster
        .apply(0, &web("healthy", "1").nodes("!0.1").replicas(4))
        .await
        .unwrap();
    cluster.hosts[2].engine.state().creation_delay = Duration::from_secs(20);
    let mut operation = cluster
        .api(0)
        .apply(&web("healthy", "2").nodes("!0.1"))
        .await
        .unwrap();
    while operation.next().await.unwrap().stage != ApplyStage::Created {}
    cluster.power_off(0).await;
    cluster.hosts[2].engine.state().creation_delay = Duration::ZERO;
    wait(60).await;
    let versions = cluster.versions(&[1, 2]);
    assert!(
        versions.len() == 3 && versions.iter().all(|line| line.ends_with("2 running")),
        "{versions:?}"
    );
    assert_eq!(cluster.api(1).history("shop/web").await.unwrap().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_slow_copy_to_one_node_only_delays_an_apply() {
    let cluster = start().await;
    cluster.hosts[2].engine.state().creation_delay = Duration::from_secs(600);
    cluster.apply(0, &web("healthy", "2")).await.unwrap();
    assert_eq!(cluster.versions(&[0, 1, 2]), running("2"));
}

#[tokio::test(start_paused = true)]
async fn containers_without_a_state_get_one_and_none_is_replaced() {
    let cluster = start().await;
    cluster
        .docker(0)
        .up(&[Service::stateless("worker", 2).restarting()])
        .await
        .unwrap();
    cluster.docker(0).act("stop", "shop-web-3").await.unwrap();
    wait(40).await;
    let ids = || {
        Vec::from_iter(
            cluster
                .hosts
                .iter()
                .flat_map(|host| host.containers())
                .map(|own| (own.id, own.state)),
        )
    };
    let before = ids();
    for host in 0..3 {
        cluster.stop_endpoint(host).await;
        let directory = cluster.hosts[host].state_dir.path();
        std::fs::remove_file(directory.join("endpoint.json")).unwrap();
        std::fs::remove_dir_all(directory.join("endpoint-nodes")).unwrap();
        std::fs::write(directory.join("endpoint-recreations.json"), "{}").unwrap();
        for bucket in 0..16 {
            let _ = cluster
                .node(host)
                .discovery()
                .retract(&format!("endpoint/desired/{bucket}/0"))
                .await;
        }
    }
    for host in 0..3 {
        cluster.start_endpoint(host).await;
        assert!(
            !cluster.hosts[host]
                .state_dir
                .path()
                .join("endpoint-recreations.json")
                .exists()
        );
    }
    wait(60).await;
    assert_eq!((ids(), cluster.status(0).await), (before, String::new()));
    assert_eq!(
        cluster.api(1).history("shop/worker").await.unwrap().len(),
        1
    );
    cluster.destroy("shop-web-1").await;
    wait(30).await;
    assert_eq!(
        cluster.names(&[0, 1, 2]),
        "(web-3) web-1 web-2 worker-1 worker-2"
    );
}
