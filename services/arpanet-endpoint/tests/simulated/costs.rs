//! Bounds for the requests that engines get for a job, and for its round trips.

use std::collections::BTreeMap;
use std::time::Duration;

use arpanet_core::watch::Change;
use arpanet_testkit::engine::IMAGE;
use serde_json::json;
use tokio::time::Instant;

use crate::client::Service;
use crate::cluster::{NETWORK, SimulatedCluster, wait};

fn web(version: &str) -> [Service; 1] {
    let mut service = Service::stateless("web", 6).restarting();
    service.is_recreated_at_once = true;
    [service
        .label("arpanet.ingress", "8080:80")
        .label("version", version)]
}

/// Starts hosts with six replicas, and `others` further containers on each.
async fn populate(hosts: usize, others: usize) -> SimulatedCluster {
    let cluster = SimulatedCluster::with_hosts(hosts).await;
    for host in (0..hosts).filter(|_| others > 0) {
        // The endpoint would need minutes for thousands of containers, so the engines get copies of one.
        let mut idle = Service::stateless("idle", 1).restarting().on(host).body;
        let id = cluster
            .docker(host)
            .create(&format!("idle-{host}"), &idle)
            .await
            .unwrap();
        let engine = cluster.engine(host);
        idle["Labels"] = engine.inspect(&id).await.unwrap()["Config"]["Labels"].take();
        idle["Labels"]
            .as_object_mut()
            .unwrap()
            .remove("arpanet.node");
        cluster.docker(host).remove(&id, "").await.unwrap();
        for number in 0..others {
            let key = &mut idle["Labels"]["arpanet.placement.id"];
            let text = key.as_str().unwrap();
            *key = format!("{}{number:02}", &text[..text.len() - 2]).into();
            let id = engine
                .create(&format!("idle-{host}-{number}"), &idle)
                .await
                .unwrap();
            engine.act("start", &id).await.unwrap();
        }
    }
    cluster.settle().await;
    cluster.docker(0).up(&web("1")).await.unwrap();
    wait(60).await;
    cluster
}

/// Returns the requests that all engines get during a job, by their kinds. The probes of an engine's own node do not count.
async fn requests(
    cluster: &SimulatedCluster,
    job: impl Future<Output = ()>,
) -> BTreeMap<String, usize> {
    let take = || {
        (cluster.hosts.iter()).flat_map(|host| std::mem::take(&mut host.engine.state().requests))
    };
    take().for_each(drop);
    job.await;
    let mut counts = BTreeMap::new();
    for line in take().filter(|line| !["GET /_ping", "GET /version"].contains(&line.as_str())) {
        let mut parts = Vec::from_iter(line.split('/'));
        if parts.len() > 3 || line.starts_with("DELETE") {
            parts[2] = "ID";
        }
        *counts.entry(parts.join("/")).or_default() += 1;
    }
    counts
}

fn response_bytes(cluster: &SimulatedCluster) -> usize {
    let hosts = cluster.hosts.iter();
    hosts.map(|host| host.engine.state().response_bytes).sum()
}

/// Adds the size of each record that a node receives to `bytes`, until it is cancelled.
async fn count_record_bytes(cluster: &SimulatedCluster, bytes: &mut usize) -> ! {
    let mut records = cluster.node(0).discovery().watch_records("").await.unwrap();
    loop {
        if let Change::Upsert(_, record) = records.next().await.unwrap() {
            *bytes += record.value.len();
        }
    }
}

async fn deploy(cluster: &SimulatedCluster, version: &str) {
    let docker = cluster.docker(0);
    let image = docker
        .send(&format!("GET /images/{IMAGE}/json"))
        .await
        .unwrap();
    let services = web(version)
        .map(|service| service.label("com.docker.compose.image", image["Id"].as_str().unwrap()));
    docker.up(&services).await.unwrap();
}

async fn exec(cluster: &SimulatedCluster) {
    let docker = cluster.docker(0);
    let container = docker.inspect("shop-web-6").await.unwrap();
    let line = format!(
        "POST /containers/{}/exec",
        container["Name"].as_str().unwrap().trim_start_matches('/')
    );
    let id = docker
        .send_with(&line, &json!({"AttachStdin": true}))
        .await
        .unwrap()["Id"]
        .clone();
    for line in ["POST /exec/ID/start", "GET /exec/ID/json"] {
        docker
            .send(&line.replace("ID", id.as_str().unwrap()))
            .await
            .unwrap();
    }
}

async fn measure(hosts: usize, others: usize) -> [BTreeMap<String, usize>; 2] {
    let cluster = populate(hosts, others).await;
    let deploy = async {
        deploy(&cluster, "2").await;
        wait(10).await;
    };
    [
        requests(&cluster, deploy).await,
        requests(&cluster, exec(&cluster)).await,
    ]
}

fn sum(counts: &BTreeMap<String, usize>) -> usize {
    counts.values().sum()
}

#[tokio::test(start_paused = true)]
async fn a_deploy_and_a_command_cost_as_much_on_twelve_hosts_as_on_three() {
    let ([small, small_exec], [large, large_exec]) = (measure(3, 2).await, measure(12, 2).await);
    // Twelve hosts need more keepers, lists and lookups of the image, because each replica has its own host.
    assert!(sum(&small) <= 192, "{small:#?}");
    assert!(sum(&large) <= 220, "{large:#?}");
    assert_eq!(small_exec, large_exec);
    assert!(sum(&large_exec) <= 6, "{large_exec:#?}");
}

#[tokio::test(start_paused = true)]
async fn the_inspection_of_a_network_asks_only_the_entry_node_and_those_with_its_containers() {
    let cluster = SimulatedCluster::with_hosts(5).await;
    let (docker, line) = (cluster.docker(0), format!("GET /networks/{NETWORK}"));
    docker
        .up(&[Service::stateless("web", 2).on(3)])
        .await
        .unwrap();
    wait(60).await;
    let inspect = async {
        assert_eq!(docker.send(&line).await.unwrap()["Name"], NETWORK);
        assert!(cluster.hosts[3].engine.state().requests.contains(&line));
    };
    assert_eq!(sum(&requests(&cluster, inspect).await), 2);
}

#[tokio::test(start_paused = true)]
async fn an_idle_cluster_with_failover_sends_no_requests() {
    let cluster = populate(4, 2).await;
    cluster.enable_failover().await;
    wait(120).await;
    assert_eq!(cluster.node(0).applications().protected.len(), 14);
    assert_eq!(requests(&cluster, wait(600)).await, BTreeMap::new());
}

/// Turns failover on. Returns the number of lists of containers, and the size of the engines' responses and of the published records.
async fn turn_failover_on(containers_per_host: usize) -> [usize; 3] {
    let cluster = populate(3, containers_per_host).await;
    let responses = || response_bytes(&cluster);
    let (before, mut record_bytes) = (responses(), 0);
    let job = async {
        cluster.enable_failover().await;
        wait(45).await;
    };
    let counts = tokio::select! {
        counts = requests(&cluster, job) => counts,
        never = count_record_bytes(&cluster, &mut record_bytes) => never,
    };
    let protected = cluster.node(0).applications().protected.len();
    assert_eq!(protected, 3 * containers_per_host + 6);
    let lists = counts["GET /containers/json"];
    [lists, responses() - before, record_bytes]
}

#[tokio::test(start_paused = true)]
async fn turning_failover_on_is_linear_in_the_containers() {
    // With the replicas, each host has 6 or 36 containers.
    let (small, large) = (turn_failover_on(4).await, turn_failover_on(34).await);
    // Quadratic work has six times the lists, and up to 36 times the bytes.
    for (index, factor) in [2, 12, 12].into_iter().enumerate() {
        assert!(large[index] <= factor * small[index], "{small:?} {large:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_deploy_does_not_poll() {
    let cluster = populate(3, 0).await;
    let (docker, [service]) = (cluster.docker(0), web("2"));
    let old = docker.inspect("shop-web-1").await.unwrap();
    let name = format!("{:.12}_shop-web-1", old["Id"].as_str().unwrap());
    let id = docker.create(&name, &service.container(1)).await.unwrap();
    docker.act("rename?name=shop-web-1", &id).await.unwrap();
    wait(180).await;
    assert!(cluster.status(0).await.contains("is stuck"));
    assert_eq!(requests(&cluster, wait(600)).await, BTreeMap::new());
}

#[tokio::test(start_paused = true)]
async fn a_distant_host_delays_a_deploy_by_at_most_40_round_trips() {
    const ROUND_TRIP: Duration = Duration::from_millis(100);
    let cluster = populate(3, 0).await;
    let mut times = Vec::new();
    for version in ["2", "3"] {
        let started = Instant::now();
        deploy(&cluster, version).await;
        times.push(started.elapsed());
        for near in &cluster.hosts[..2] {
            (cluster.world).set_delay_between(
                near.address,
                cluster.hosts[2].address,
                ROUND_TRIP / 2,
            );
        }
        wait(60).await;
    }
    let round_trips = (times[1] - times[0]).div_duration_f64(ROUND_TRIP);
    assert!(round_trips <= 40.0, "{round_trips} {times:?}");
}

#[tokio::test(start_paused = true)]
async fn other_nodes_get_both_renamings_of_a_handover_together() {
    let cluster = SimulatedCluster::with_hosts(2).await;
    let service = Service::stateless("web", 2).on(0);
    cluster.docker(0).up(&[service]).await.unwrap();
    wait(1).await;
    let rename = async |earlier: &str, name: &str| {
        let (engine, action) = (cluster.engine(0), format!("rename?name={name}"));
        engine.act(&action, earlier).await.unwrap();
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    let address = |name: &str| {
        let (owner, name) = (cluster.hosts[0].address, name.parse().unwrap());
        let claims = cluster.node(1).plumbing().claims_of(owner, &name);
        claims.first().map(|claim| claim.addr)
    };
    let [first, second] = ["shop-web-1", "shop-web-2"].map(|name| address(name).unwrap());

    rename("shop-web-2", "shop-web-1.next-00000002").await;
    rename("shop-web-1", "shop-web-1.old-00000001").await;
    assert_eq!(address("shop-web-1"), Some(first));
    rename("shop-web-1.next-00000002", "shop-web-1").await;
    assert_eq!(address("shop-web-1"), Some(second));
    assert_eq!(address("shop-web-1.old-00000001"), Some(first));

    // The second renaming can fail.
    rename("shop-web-1.old-00000001", "shop-web-1.next-00000001").await;
    rename("shop-web-1", "shop-web-1.old-00000002").await;
    tokio::time::sleep(Duration::from_millis(250)).await;
    assert_eq!(address("shop-web-1.old-00000002"), Some(second));
}

/// Prints the requests to engines, the size of their responses, and that of the records which each node receives.
#[expect(
    clippy::print_stdout,
    reason = "the figures are the result of this benchmark"
)]
async fn print_costs(cluster: &SimulatedCluster, title: &str, job: impl Future<Output = ()>) {
    let responses = || response_bytes(cluster);
    let (before, mut record_bytes) = (responses(), 0);
    let counts = tokio::select! {
        counts = requests(cluster, job) => counts,
        never = count_record_bytes(cluster, &mut record_bytes) => never,
    };
    let (count, responses, records) = (
        sum(&counts),
        (responses() - before) / 1000,
        record_bytes / 1000,
    );
    println!(
        "{} nodes, {title}: {count} requests, {responses} kB of responses, {records} kB of records",
        cluster.hosts.len()
    );
    assert!(count <= 6 * 50 + 2 * cluster.hosts.len(), "{counts:#?}");
}

#[tokio::test(start_paused = true)]
#[ignore = "needs half an hour: just bench-scale"]
async fn costs_with_up_to_100_nodes_and_3000_containers() {
    for (hosts, others) in [(3, 10), (12, 25), (100, 30)] {
        let cluster = populate(hosts, others).await;
        let deploy = async {
            deploy(&cluster, "2").await;
            wait(10).await;
        };
        print_costs(&cluster, "deploy", deploy).await;
        print_costs(&cluster, "exec", exec(&cluster)).await;
        let list = async { drop(cluster.docker(0).list(json!({})).await) };
        print_costs(&cluster, "ps", list).await;
        cluster.enable_failover().await;
        wait(180).await;
        assert_eq!(
            cluster.node(0).applications().protected.len(),
            hosts * others + 6
        );
        print_costs(&cluster, "idle minute with failover", wait(60)).await;
    }
}
