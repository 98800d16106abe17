//! The load of the nodes decides where volumes and single containers go.

use arpanet_core::cluster::NodeResources;
use serde_json::json;

use crate::client::Service;
use crate::cluster::SimulatedCluster;
use crate::files::in_project;

/// Each host has its free memory and disk space in GiB.
async fn cluster_with(hosts: [(u64, u64); 3]) -> SimulatedCluster {
    let cluster = SimulatedCluster::start().await;
    for (host, (memory, disk)) in hosts.into_iter().enumerate() {
        let mut resources = NodeResources::default();
        (resources.memory_bytes, resources.disk_bytes) = (memory << 30, disk << 30);
        resources.cpus = host as u32 + 1;
        cluster
            .node(host)
            .publish_resources(&resources)
            .await
            .unwrap();
    }
    cluster.settle().await;
    cluster
}

/// Creates two containers of a project at once, each with its own volume. Returns their host.
async fn deploy(cluster: &SimulatedCluster, project: &str) -> usize {
    let (docker, label) = (cluster.docker(0), "com.docker.compose.project");
    let create = async |service: &str| {
        let name = format!("{project}-{service}");
        let volume = json!({"Name": name, "Labels": {label: project}});
        docker
            .send_with("POST /volumes/create", &volume)
            .await
            .unwrap();
        let container = in_project(Service::with_path("", &name)).label(label, project);
        docker.create(&name, &container.body).await.unwrap();
        cluster.hosts_of(&name)[0]
    };
    let (first, second) = tokio::join!(create("db"), create("files"));
    assert_eq!(first, second, "{project}");
    first
}

#[tokio::test(start_paused = true)]
async fn projects_spread_their_volumes_by_free_disk_and_memory() {
    for (hosts, expected) in [
        ([(8, 100); 3], [0, 1, 2, 0]),
        ([(8, 5), (8, 100), (8, 90)], [1, 2, 1, 2]),
        ([(8, 100), (1, 100), (16, 100)], [2, 0, 2, 2]),
    ] {
        let (cluster, mut chosen) = (cluster_with(hosts).await, Vec::new());
        for project in ["a", "b", "c", "d"] {
            chosen.push(deploy(&cluster, project).await);
            tokio::time::sleep(std::time::Duration::from_secs(60)).await;
        }
        assert_eq!(chosen, expected, "{hosts:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn volumes_stay_on_the_entry_node_if_a_later_service_needs_it() {
    let cluster = cluster_with([(8, 5), (8, 100), (8, 50)]).await;
    let write = |mounts: &str| {
        let file = format!("services: {{backup: {{volumes: [{mounts}]}}}}");
        cluster.hosts[0].write("/srv/shop/compose.yaml", file);
    };
    cluster.hosts[0].write("/srv/shop/script", "");
    write("'db:/db', './dumps:/dumps'");
    assert_eq!(deploy(&cluster, "tied").await, 0);
    write("'db:/db', './script:/script:ro'");
    assert_eq!(deploy(&cluster, "free").await, 1);
}

#[tokio::test(start_paused = true)]
async fn single_containers_use_all_hosts_that_have_enough_memory() {
    let cluster = cluster_with([(4, 1), (64, 1), (4, 1)]).await;
    let docker = cluster.docker(0);
    let run = async |name, field: &str, value: u64| {
        let service = Service::stateless(name, 1).label("arpanet.service", name);
        docker.run(&service.set(field, value.into())).await.unwrap();
        cluster.settle().await;
        cluster.hosts_of(name)[0]
    };
    for (name, field, value, expected) in [
        ("a", "Memory", 0, 1),
        ("b", "Memory", 3 << 30, 0),
        ("c", "MemoryReservation", 3 << 30, 2),
        ("d", "Memory", 2 << 30, 1),
        ("e", "MemoryReservation", 2 << 30, 1),
        ("f", "NanoCpus", 2_500_000_000, 2),
    ] {
        assert_eq!(run(name, field, value).await, expected, "{name}");
    }
    assert_eq!(run("large", "Memory", 100 << 30).await, 1);
    assert!(
        docker
            .warnings()
            .contains("large can use 102400 MiB of memory")
    );
}
