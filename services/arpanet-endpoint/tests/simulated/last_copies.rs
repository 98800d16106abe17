//! Rollbacks while the host with the project's directory is down, and replicas that follow the files of different hosts.

use std::fs;

use arpanet_core::ErrorKind;
use serde_json::json;

use crate::client::Service;
use crate::cluster::{SimulatedCluster, wait};
use crate::deploys::containers;
use crate::files::in_project;
use crate::rollbacks::PREVIOUS;

const KEY: &str = "/srv/shop/key";

fn reader(name: &'static str, version: &str) -> Service {
    let binds = json!([format!("{KEY}:/run/secrets/key:ro")]);
    let service = Service::stateless(name, 1).set("Binds", binds);
    in_project(service.restarting().label("version", version))
}

/// Returns the content of the copy that a container mounts on host 1 or 2.
fn copy_in(cluster: &SimulatedCluster, name: &str) -> String {
    let copies = cluster.hosts[1..].iter().filter_map(|host| {
        let state = host.engine.state();
        fs::read_to_string(state.find(name)?.sources().next()?).ok()
    });
    copies.collect()
}

#[tokio::test(start_paused = true)]
async fn a_rollback_takes_the_latest_copy_which_follows_its_original_again() {
    let mut cluster = SimulatedCluster::start().await;
    cluster.hosts[0].write(KEY, "old");
    for version in ["1", "2"] {
        cluster.compose_up(0, &[reader("web", version).on(1)]).await;
    }
    wait(5).await;
    cluster.hosts[0].write(KEY, "changed");
    wait(5).await;
    cluster.power_off(0).await;
    // A file at the same path on the entry node is not that of the project.
    cluster.hosts[2].write(KEY, "foreign");
    for request in [PREVIOUS.dry_run(true), PREVIOUS] {
        let warnings = cluster.roll_back_shop(2, request).await.unwrap().warnings;
        let expected = "shop/web gets the last copies of its files, because";
        assert!(warnings.concat().contains(expected), "{warnings:?}");
    }
    assert_eq!(containers(&cluster), ["shop-web-1 1 running"]);
    assert_eq!(copy_in(&cluster, "shop-web-1"), "changed");

    cluster.power_on(0).await;
    cluster.hosts[0].write(KEY, "new");
    wait(30).await;
    assert_eq!(copy_in(&cluster, "shop-web-1"), "new");
}

#[tokio::test(start_paused = true)]
async fn a_revision_has_the_files_that_no_other_container_has() {
    let mut cluster = SimulatedCluster::start().await;
    cluster.hosts[0].write(KEY, "key");
    cluster.hosts[0].write("/opt/tool", "");
    let with_tool = |version| reader("tool", version).set("Binds", json!(["/opt/tool:/t:ro"]));
    let others = [1, 2].map(|host| cluster.hosts[host].address);
    for node in others {
        cluster.node(0).drain(node).await.unwrap();
    }
    for version in ["1", "2"] {
        let services = [reader("worker", version), with_tool(version)];
        cluster.compose_up(0, &services).await;
    }
    for node in others {
        cluster.node(0).undrain(node).await.unwrap();
    }
    wait(10).await;
    cluster.power_off(0).await;

    // Only files of the project's directory are copied.
    let error = cluster.roll_back_shop(2, PREVIOUS).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(error.to_string().contains("the path /opt/tool"), "{error}");
    assert_eq!(copy_in(&cluster, "shop-worker-1"), "");

    cluster.roll_back(2, "shop/worker", PREVIOUS).await.unwrap();
    assert_eq!(copy_in(&cluster, "shop-worker-1"), "key");
}

#[tokio::test(start_paused = true)]
async fn a_service_has_several_sources_until_all_replicas_follow_one_host() {
    let cluster = SimulatedCluster::start().await;
    let web = |replicas| [reader("web", "1").scale(replicas)];
    let sources = async || {
        wait(5).await;
        cluster.node(2).applications().services[0]
            .file_sources
            .len()
    };
    for (host, replicas, expected) in [(0, 3, 0), (1, 4, 2)] {
        cluster.hosts[host].write(KEY, "");
        cluster.compose_up(host, &web(replicas)).await;
        assert_eq!(sources().await, expected);
    }
    cluster.docker(0).converge(&web(4), true).await.unwrap();
    assert_eq!(sources().await, 0);
}
