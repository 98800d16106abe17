//! A moved container has the host name and the uploads of its predecessor, and its data stays as the application has left it.

use std::io::Write;
use std::path::Path;

use arpanet_testkit::engine::{DATA_LINK, File};
use flate2::write::GzEncoder;

use crate::client::{Service, archive, assert_refused};
use crate::cluster::{SimulatedCluster, wait};
use crate::failover;
use crate::volumes::{self, directory};

const DATABASE: &str = "shop-db-1";

/// Returns a cluster whose first host has a stopped database.
async fn start() -> SimulatedCluster {
    let cluster = volumes::start().await.0;
    cluster.docker(1).stop().await.unwrap();
    cluster
}

/// Lets the database change its table, and moves it there and back. Returns the files outside of its volume.
async fn work_and_move(cluster: &SimulatedCluster) -> Vec<String> {
    cluster.docker(1).act("start", DATABASE).await.unwrap();
    let table = |host| directory(cluster, host, "shop_db").join("table");
    std::fs::write(table(0), "new orders").unwrap();
    for host in [1, 0] {
        let events = cluster
            .relocate_volumes(2, cluster.to(DATABASE, host))
            .await;
        assert_eq!(cluster.layout()[host], "db-1", "{events:?}");
        assert_eq!(std::fs::read_to_string(table(host)).unwrap(), "new orders");
    }
    let files = cluster.hosts[0].containers().remove(0).files.into_keys();
    files.map(|path| path.display().to_string()).collect()
}

#[tokio::test(start_paused = true)]
async fn a_move_repeats_only_the_files_of_an_upload_that_are_outside_of_the_volume() {
    let long = format!("data/{}", "a".repeat(120));
    for (directory, files, expected) in [
        ("/data", &[("table", "old")][..], &[][..]),
        (DATA_LINK, &[("table", "old")], &[]),
        (
            "/",
            &[
                ("before", ""),
                ("data/table", "old"),
                (&long, ""),
                ("later", ""),
            ],
            &["/before", "/later"],
        ),
        (
            "/",
            &[("link/table", "old"), ("database", "")],
            &["/database"],
        ),
        (
            "/etc",
            &[("own", "-> /data"), ("own/table", "old")],
            &["/etc/own"],
        ),
    ] {
        let cluster = start().await;
        cluster
            .docker(1)
            .upload(DATABASE, directory, files)
            .await
            .unwrap();
        assert_eq!(work_and_move(&cluster).await, expected, "{files:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_upload_can_pass_through_the_link_of_an_earlier_upload_or_of_the_program() {
    let cluster = start().await;
    let docker = cluster.docker(1);
    docker
        .upload(DATABASE, "/", &[("uploaded", "-> /data")])
        .await
        .unwrap();
    for container in cluster.hosts[0].engine.state().containers.values_mut() {
        container
            .files
            .insert("/created".into(), File::Link("/data".into()));
    }
    for name in ["uploaded/table", "created/table"] {
        docker
            .upload(DATABASE, "/", &[(name, "old")])
            .await
            .unwrap();
    }
    assert_eq!(work_and_move(&cluster).await, ["/uploaded"]);
}

#[tokio::test(start_paused = true)]
async fn large_and_compressed_uploads_into_the_volume_do_not_prevent_a_move() {
    let (cluster, mut gzip) = (
        start().await,
        GzEncoder::new(Vec::new(), flate2::Compression::fast()),
    );
    let docker = cluster.docker(1);
    gzip.write_all(&archive(&[("data/table", "old"), ("settings", "")]))
        .unwrap();
    docker
        .upload_archive(DATABASE, "/", gzip.finish().unwrap())
        .await
        .unwrap();
    docker
        .upload_archive(DATABASE, "/data", b"BZh9 and so on".repeat(99))
        .await
        .unwrap();
    docker
        .upload(DATABASE, DATA_LINK, &[("table", &"x".repeat(5 << 20))])
        .await
        .unwrap();
    assert_eq!(work_and_move(&cluster).await, ["/settings"]);

    docker.stop().await.unwrap();
    docker
        .upload_archive(DATABASE, "/", b"BZh9 and so on".repeat(99))
        .await
        .unwrap();
    let events = cluster
        .relocate_volumes(2, cluster.to(DATABASE, 1))
        .await
        .unwrap();
    assert!(
        events.contains("an archive into it that can write to its mounts"),
        "{events}"
    );
    assert_eq!(cluster.layout()[0], "(db-1)");
}

#[tokio::test(start_paused = true)]
async fn a_move_does_not_write_to_a_path_of_the_new_host() {
    let (cluster, path) = (SimulatedCluster::start().await, "/etc/ssl/certs");
    let (docker, service) = (cluster.docker(0), Service::with_path("job", path));
    docker.create("job", &service.body).await.unwrap();
    docker
        .upload("job", "/", &[("data/own.pem", "x"), ("settings", "")])
        .await
        .unwrap();
    let target = (cluster.hosts_of("job")[0] + 1) % 3;
    cluster
        .relocate(0, cluster.to("job", target), false)
        .await
        .unwrap();
    assert!(
        cluster.hosts[target].containers()[0]
            .files
            .contains_key(Path::new("/settings"))
    );
    assert!(!cluster.hosts[target].path(path).exists());
}

#[tokio::test(start_paused = true)]
async fn a_container_keeps_its_host_name_in_moves_and_a_failover_and_can_inspect_itself_by_it() {
    let mut cluster = failover::start(&[Service::stateless("job", 1).restarting()]).await;
    let host_name = async |cluster: &SimulatedCluster, reference: &str| {
        let inspected = cluster.docker(0).inspect(reference).await.unwrap();
        inspected["Config"]["Hostname"].as_str().unwrap().to_owned()
    };
    let first = host_name(&cluster, "shop-job-1").await;
    for host in [0, 1, 2] {
        cluster
            .relocate(0, cluster.to("shop-job-1", host), false)
            .await
            .unwrap();
        assert_eq!(host_name(&cluster, "shop-job-1").await, first);
    }
    wait(5).await;
    cluster.power_off(2).await;
    wait(70).await;
    assert_eq!(cluster.names(&[0, 1]), "job-1");
    assert_eq!(host_name(&cluster, &first).await, first);
    let removal = cluster
        .docker(0)
        .send(&format!("DELETE /containers/{first}?force=1"))
        .await;
    assert_refused(removal, &["404"]);
}
