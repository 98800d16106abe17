//! The cluster refuses the labels that would have no effect.

use arpanet_core::deployment::{RollbackRequest, ServiceSpec};
use arpanet_core::runtime::ContainerSpec;
use arpanet_core::{ErrorKind, label};
use serde_json::json;

use crate::client::{Service, assert_refused};
use crate::cluster::{SimulatedCluster, wait};

#[tokio::test(start_paused = true)]
async fn up_and_run_refuse_a_label_without_effect() {
    let cluster = SimulatedCluster::with_images().await;
    let (docker, web) = (cluster.docker(0), Service::stateless("web", 1));
    docker.up(std::slice::from_ref(&web)).await.unwrap();
    let ids = async || Vec::from_iter(docker.project().await.iter().map(|it| it["Id"].clone()));
    let before = ids().await;
    for (name, value, reason) in [
        ("arpanet.bakup", "daily", "known one is arpanet.backup)"),
        ("arpanet2.url", "https://a.example", "one is arpanet.url)"),
        ("arpanet.update.order", "stop-first", "unknown label"),
        ("arpanet.placement.node", "0.2", "one is arpanet.node)"),
        (label::BACKUP_DUMP, "cat /table", "without arpanet.backup"),
        (label::BACKUP_KEEP, "last=9", "without arpanet.backup"),
        (label::CHECK_INTERVAL, "1s", "without arpanet.check"),
        (label::CHECK, "htp:/", "is invalid"),
        (label::LEADER, "http:8008/primary", "without arpanet.group"),
        (label::PORT, "http", "is invalid"),
        (label::TAGS, "blue", "without arpanet.service"),
        (label::INGRESS_PREFER, "local", "without arpanet.ingress"),
        (label::UNHEALTHY, "restart", "without a healthcheck"),
        (label::SOCKET, "read-only", "without a mount"),
        (label::GROUP_REPLACE, "true", "without arpanet.group"),
        (label::GROUP_REPLACE, "often", "not a valid value"),
        (label::HOME, "0.2", "without a published port"),
    ] {
        let wrong = web.clone().label(name, value);
        assert_refused(docker.run(&wrong).await, &["400", name, reason]);
        assert_refused(docker.up(&[wrong]).await, &["400", name, reason]);
        assert_eq!(ids().await, before);
    }
    let watched = web.clone().label(label::UPDATE_MONITOR, "1s");
    assert_refused(docker.run(&watched).await, &["outside of Compose"]);
    let global = web.clone().label(label::MODE, "global");
    let global = global.label(label::FAILOVER, "true");
    assert_refused(docker.run(&global).await, &["once on each host"]);

    let unset = web.label(label::BACKUP_KEEP, "").label(label::SERVICE, "");
    let valid = unset.label(label::PORT, "80").label("arpanet-history", "1");
    docker.run(&valid).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn apply_refuses_a_label_without_effect() {
    let cluster = SimulatedCluster::with_images().await;
    let container = ContainerSpec::image("healthy").label(label::BACKUP_DUMP, "cat /table");
    let spec = ServiceSpec::new("blog/db", container);
    let error = cluster.apply(0, &spec).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");
    assert!(cluster.hosts_of("blog-db-1").is_empty());
}

#[tokio::test(start_paused = true)]
async fn volumes_and_networks_take_no_label_of_a_container() {
    let cluster = SimulatedCluster::start().await;
    let docker = cluster.docker(0);
    for name in [label::BACKUP, "arpanet.bakup"] {
        let labels = json!({name: "daily"});
        for kind in ["volume", "network"] {
            let body = json!({"Name": "data", "Labels": labels});
            let line = format!("POST /{kind}s/create");
            let created = docker.send_with(&line, &body).await;
            assert_refused(created, &["400", kind, name, label::BACKUP]);
        }
        let mount = json!({"Type": "volume", "Source": "data", "Target": "/data", "VolumeOptions": {"Labels": labels}});
        let service = Service::stateless("db", 1).set("Mounts", json!([mount]));
        assert_refused(docker.run(&service).await, &["400", "volume", name]);
    }
}

#[tokio::test(start_paused = true)]
async fn accepted_settings_can_be_created_again() {
    let cluster = SimulatedCluster::with_images().await;
    let (docker, web) = (cluster.docker(0), Service::stateless("web", 1).restarting());
    // A tool copies all labels of a container that an earlier version has accepted.
    let earlier = web.clone().label("arpanet.bakup", "daily");
    let mut copy = earlier.container(1);
    copy["Labels"]["arpanet.placement.id"] = "0123456789abcdef".into();
    let id = docker.create("shop-web-1", &copy).await.unwrap();
    docker.act("start", &id).await.unwrap();
    wait(30).await;

    docker.up(&[earlier.scale(2)]).await.unwrap();
    wait(10).await;
    let api = cluster.api(1);
    let scaling = api.scale("shop/web", 3).await.unwrap();
    scaling.finished().await.unwrap();
    docker.up(&[web.scale(3)]).await.unwrap();
    wait(10).await;
    let rollback = api.rollback("shop/web", &RollbackRequest::previous()).await;
    rollback.unwrap().finished().await.unwrap();
    let restored = docker.inspect("shop-web-3").await.unwrap();
    assert_eq!(restored["Config"]["Labels"]["arpanet.bakup"], "daily");
}
