//! An image can write its volume as `/data/` or as `data`. Docker cleans the first, and accepts the second only from an image.

use arpanet_core::ErrorKind;
use arpanet_core::deployment::ServiceSpec;
use arpanet_core::runtime::ContainerSpec;
use serde_json::json;

use crate::client::Service;
use crate::cluster::{SimulatedCluster, wait};

const SPELLINGS: [&str; 3] = ["/data", "/data/", "data"];

async fn cluster_with_image(spelling: &str) -> SimulatedCluster {
    let cluster = SimulatedCluster::start().await;
    cluster.add_image("store", &json!({"Volumes": {spelling: {}}}));
    cluster
}

/// Returns the number of volumes that no container mounts.
fn unused_volumes(cluster: &SimulatedCluster) -> usize {
    let on_host = cluster.hosts.iter().map(|host| {
        let (containers, state) = (host.containers(), host.engine.state());
        let is_used = |name: &str| {
            containers
                .iter()
                .any(|own| own.sources().any(|source| source == name))
        };
        state.volumes.keys().filter(|name| !is_used(name)).count()
    });
    on_host.sum()
}

#[tokio::test(start_paused = true)]
async fn deploys_of_compose_leave_no_volume() {
    for spelling in SPELLINGS {
        let cluster = cluster_with_image(spelling).await;
        for version in ["1", "2", "3"] {
            let mut database = Service::with_volume("db").label("version", version);
            database.body["Image"] = "store".into();
            cluster.docker(0).up(&[database]).await.unwrap();
            wait(70).await;
        }
        assert_eq!(unused_volumes(&cluster), 0, "{spelling}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_anonymous_volume_follows_deploys_and_moves() {
    for spelling in SPELLINGS {
        let cluster = cluster_with_image(spelling).await;
        let spec = |version| {
            ServiceSpec::new(
                "shop/db",
                ContainerSpec::image("store").env("VERSION", version),
            )
        };
        let volume = || {
            let host = &cluster.hosts[cluster.hosts_of("shop-db-1")[0]];
            host.containers()[0].sources().next().unwrap().to_owned()
        };
        cluster.apply(0, &spec("1")).await.unwrap();
        let first = volume();
        for version in ["2", "3"] {
            cluster.apply(0, &spec(version)).await.unwrap();
            let target = (cluster.hosts_of("shop-db-1")[0] + 1) % 3;
            let events = cluster
                .relocate_volumes(0, cluster.to("shop-db-1", target))
                .await;
            assert_eq!(
                cluster.hosts_of("shop-db-1"),
                [target],
                "{spelling}: {events:?}"
            );
            wait(70).await;
            assert_eq!(
                (volume(), unused_volumes(&cluster)),
                (first.clone(), 0),
                "{spelling}"
            );
        }
        let error = cluster
            .apply(0, &spec("4").file("/data/table", ""))
            .await
            .unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
    }
}
