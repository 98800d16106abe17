//! A deploy that hangs can be cancelled, and the calls behind it report that they wait.

use std::time::Duration;

use arpanet_core::ErrorKind;
use arpanet_core::deployment::{
    Applied, ApplyEvent, ApplyStage, Deployment, Operation, ServiceSpec,
};
use arpanet_core::label;
use tokio::time::Instant;

use crate::cluster::{SimulatedCluster, wait};
use crate::deployments::{database, running, web};

const NAME: &str = "shop/web";
const ALL: [usize; 3] = [0, 1, 2];
/// A deploy would wait for two minutes.
const AT_ONCE: Duration = Duration::from_secs(20);

async fn hanging(cluster: &SimulatedCluster, spec: &ServiceSpec) -> Operation<ApplyEvent, Applied> {
    let deploy = cluster.api(0).apply(spec).await.unwrap();
    wait(10).await;
    deploy
}

async fn start() -> SimulatedCluster {
    let cluster = SimulatedCluster::with_images().await;
    cluster.apply(0, &web("healthy", "1")).await.unwrap();
    cluster
}

#[tokio::test(start_paused = true)]
async fn a_cancellation_at_any_step_leaves_one_whole_version() {
    for stops_first in [false, true] {
        for steps in 0..12 {
            let cluster = start().await;
            let spec = web("registry.example/team/slow:1", "2").stop_first(stops_first);
            let mut deploy = cluster.api(0).apply(&spec).await.unwrap();
            for _ in 0..steps {
                deploy.next().await;
            }
            let after = cluster.api(1).cancel(NAME).await.unwrap();
            let version = match deploy.finished().await {
                Ok(_) => "2",
                Err(error) => {
                    assert_eq!(error.kind(), ErrorKind::RolledBack, "{error}");
                    assert!(
                        error.to_string().contains("another call has cancelled it"),
                        "{error}"
                    );
                    "1"
                }
            };
            assert!(steps > 4 || version == "1", "{steps}");
            assert_eq!((after.running, after.deploy), (3, None), "{steps}");
            wait(60).await;
            assert_eq!(cluster.versions(&ALL), running(version), "{steps}");
            assert_eq!(cluster.status(2).await, "");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_waiting_call_reports_that_and_is_cancelled_too() {
    let cluster = start().await;
    let deploy = hanging(&cluster, &web("never-ready", "2")).await;
    let began = Instant::now();
    let mut waiting = [
        cluster
            .api(1)
            .apply(&web("never-ready", "3"))
            .await
            .unwrap(),
        cluster.api(2).scale(NAME, 5).await.unwrap(),
        cluster.api(0).restart(NAME).await.unwrap(),
    ];
    for operation in &mut waiting {
        assert_eq!(operation.next().await.unwrap().stage, ApplyStage::Waiting);
    }
    cluster.api(2).cancel(NAME).await.unwrap();
    for operation in waiting.into_iter().chain([deploy]) {
        assert_eq!(
            operation.finished().await.unwrap_err().kind(),
            ErrorKind::RolledBack
        );
    }
    assert!(began.elapsed() < AT_ONCE);
    assert_eq!(cluster.api(1).cancel(NAME).await.unwrap().running, 3);
    cluster.apply(1, &web("healthy", "4")).await.unwrap();
    assert_eq!(cluster.versions(&ALL), running("4"));
    assert_eq!(
        cluster
            .api(1)
            .cancel("shop/other")
            .await
            .unwrap_err()
            .kind(),
        ErrorKind::NotFound
    );
}

#[tokio::test(start_paused = true)]
async fn stop_and_remove_cancel_first() {
    for is_first_deploy in [false, true] {
        for is_removal in [false, true] {
            let cluster = SimulatedCluster::with_images().await;
            if !is_first_deploy {
                cluster.apply(0, &web("healthy", "1")).await.unwrap();
            }
            let deploy = hanging(&cluster, &web("never-ready", "2")).await;
            let (api, began) = (cluster.api(1), Instant::now());
            match is_removal {
                true => drop(api.remove(NAME, false).await.unwrap()),
                false => drop(api.stop(NAME).await.unwrap().finished().await.unwrap()),
            }
            assert!(began.elapsed() < AT_ONCE);
            assert_eq!(
                deploy.finished().await.unwrap_err().kind(),
                ErrorKind::RolledBack
            );
            wait(60).await;
            let stopped = running("1")
                .into_iter()
                .map(|line| line.replace("running", "exited"));
            let expected = Vec::from_iter(stopped.filter(|_| !is_first_deploy && !is_removal));
            assert_eq!(cluster.versions(&ALL), expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_deploy_whose_entry_node_has_died_is_cancelled() {
    let mut cluster = SimulatedCluster::with_images().await;
    let placed = |image, version| web(image, version).nodes("!0.1");
    cluster.apply(0, &placed("healthy", "1")).await.unwrap();
    let _deploy = hanging(&cluster, &placed("never-ready", "2")).await;
    cluster.power_off(0).await;
    wait(20).await;
    let began = Instant::now();
    cluster.api(1).cancel(NAME).await.unwrap();
    assert!(began.elapsed() < AT_ONCE);
    for _ in 0..10 {
        assert_eq!(cluster.versions(&[1, 2]), running("1"));
        wait(10).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_cancellation_ends_the_monitoring_of_a_new_version() {
    let cluster = start().await;
    let mut spec = web("healthy", "2");
    spec.container
        .labels
        .insert(label::UPDATE_MONITOR.to_owned(), "5m".to_owned());
    let deploy = hanging(&cluster, &spec).await;
    wait(30).await;
    cluster.api(1).cancel(NAME).await.unwrap();
    assert_eq!(
        deploy.finished().await.unwrap_err().kind(),
        ErrorKind::RolledBack
    );
    assert_eq!(cluster.versions(&ALL), running("1"));
}

#[tokio::test(start_paused = true)]
async fn a_version_that_has_started_on_data_stays() {
    let cluster = SimulatedCluster::with_images().await;
    cluster.apply(0, &database("1")).await.unwrap();
    let mut broken = database("2");
    broken.container.image = Some("never-ready".to_owned());
    let (deploy, began) = (hanging(&cluster, &broken).await, Instant::now());
    let after = cluster.api(1).cancel("shop/db").await.unwrap();
    assert!(began.elapsed() < AT_ONCE && after.version != Deployment::ABSENT);
    assert_eq!(
        deploy.finished().await.unwrap_err().kind(),
        ErrorKind::NotReady
    );
    assert_eq!(cluster.versions(&ALL), ["shop-db-1 2 running"]);
}
