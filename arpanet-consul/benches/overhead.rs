//! Overhead of this crate compared with direct calls to Consul, measured on three servers in network namespaces. Each
//! round runs once directly and once through the crate. A ratio of 1 means no overhead.
//!
//! `cargo bench -p arpanet-consul --bench overhead`, as root, with `consul` in the search path or in `ARPANET_CONSUL`.

#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    clippy::print_stderr,
    missing_docs
)]

#[allow(dead_code)]
#[path = "../tests/integration/consul_cluster/mod.rs"]
mod consul_cluster;

use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use arpanet_consul::{ConsulDiscovery, ConsulKeyValue};
use arpanet_core::Discovery;
use arpanet_core::discovery::Selector;
use arpanet_core::kv::KeyValue;
use arpanet_core::watch::Change;
use consul_cluster::{ConsulCluster, TestConsul, instance};
use serde_json::json;

const ROUNDS: usize = 40;

#[tokio::main]
async fn main() {
    let started = Instant::now();
    let ports = json!({"dns": 8600, "serf_wan": -1, "grpc": -1});
    let dns = json!({"allow_stale": true, "max_stale": "87600h"});
    let config = json!({"ports": ports, "client_addr": "0.0.0.0", "dns_config": dns});
    let cluster = ConsulCluster::with_config(3, 0, config).await;
    println!(
        "start of three servers until all know the leader: {:.2} s",
        started.elapsed().as_secs_f64()
    );
    let leader = cluster.leader().await;
    // Measures nodes that are not the leader, as most nodes are.
    let others: Vec<usize> = (0..3).filter(|node| *node != leader).collect();
    let [first, second] = others[..] else {
        unreachable!()
    };
    let mut backends = Vec::new();
    for (node, membership) in consul_cluster::memberships(3).iter().enumerate() {
        let backend = ConsulDiscovery::new(cluster.agents[node].client_config()).unwrap();
        backend.start(membership).await.unwrap();
        backends.push(backend);
    }
    println!(
        "\nmedian of {ROUNDS} rounds, ms{:>29} {:>9} {:>7}",
        "direct", "crate", "ratio"
    );
    let (from, to) = (&cluster.agents[first], &cluster.agents[second]);
    measure_dns(from, to, &backends[first], first).await;
    measure_watch(from, to, &backends[first], &backends[second], first).await;
    measure_key_value(from).await;
}

fn print_medians(label: &str, direct: Vec<Duration>, with_crate: Vec<Duration>) {
    let median = |mut times: Vec<Duration>| {
        times.sort();
        times[times.len() / 2].as_secs_f64() * 1e3
    };
    let (direct, with_crate) = (median(direct), median(with_crate));
    println!(
        "{label:<45} {direct:>9.2} {with_crate:>9.2} {:>7.2}",
        with_crate / direct
    );
}

/// Registers a service with a TTL check by one request to Consul's API, as the crate does.
fn register_directly(agent: &TestConsul, name: &str) {
    let body = json!({
        "ID": name, "Name": name, "Address": "10.1.0.5", "Port": 80,
        "Checks": [{"CheckID": format!("service:{name}"), "Name": "c", "TTL": "1h", "Status": "passing"}],
    });
    agent.put("/v1/agent/service/register", &body.to_string());
}

/// Whether a DNS server has an A record of `NAME.service.consul` (RFC 1035, 4.1).
fn resolves(socket: &UdpSocket, name: &str) -> bool {
    let mut query = vec![0x12, 0x34, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in [name, "service", "consul"] {
        query.push(u8::try_from(label.len()).unwrap());
        query.extend(label.bytes());
    }
    query.extend([0, 0, 1, 0, 1]);
    let mut answer = [0; 512];
    socket.send(&query).is_ok()
        && socket
            .recv(&mut answer)
            .is_ok_and(|length| length > 8 && answer[7] > 0)
}

/// Measures the time from a registration on one node until DNS on another node returns it.
async fn measure_dns(from: &TestConsul, to: &TestConsul, backend: &ConsulDiscovery, node: usize) {
    let server = SocketAddr::from((to.ip, 8600));
    let (mut direct, mut with_crate) = (Vec::new(), Vec::new());
    for round in 0..ROUNDS {
        for uses_crate in [false, true] {
            let name = format!("d{round}{}", if uses_crate { "o" } else { "p" });
            let is_polling = AtomicBool::new(false);
            let elapsed = std::thread::scope(|scope| {
                let resolved = scope.spawn(|| {
                    to.run_in_namespace(async || {
                        let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
                        socket.connect(server).unwrap();
                        let timeout = Duration::from_secs(5);
                        socket.set_read_timeout(Some(timeout)).unwrap();
                        assert!(!resolves(&socket, &name));
                        is_polling.store(true, Ordering::Release);
                        while !resolves(&socket, &name) {}
                        Instant::now()
                    })
                });
                while !is_polling.load(Ordering::Acquire) {
                    std::hint::spin_loop();
                }
                let started = Instant::now();
                if uses_crate {
                    let runtime = tokio::runtime::Handle::current();
                    let registered = instance(node, &name, &name);
                    tokio::task::block_in_place(|| {
                        runtime.block_on(backend.register(registered)).unwrap()
                    });
                } else {
                    register_directly(from, &name);
                }
                resolved.join().unwrap().duration_since(started)
            });
            match uses_crate {
                true => with_crate.push(elapsed),
                false => direct.push(elapsed),
            }
        }
    }
    print_medians("registration until DNS on another node", direct, with_crate);
}

/// Measures the time from a change on one node until another node receives it: by a blocking query, and by a watch.
async fn measure_watch(
    from: &TestConsul,
    to: &TestConsul,
    registering: &ConsulDiscovery,
    watching: &ConsulDiscovery,
    node: usize,
) {
    let (mut direct, mut with_crate) = (Vec::new(), Vec::new());
    let service = "watched";
    let watched = instance(node, service, service);
    registering.register(watched).await.unwrap();
    for round in 0..ROUNDS {
        let port =
            |uses_crate: bool| 1_000 + u16::try_from(round * 2).unwrap() + u16::from(uses_crate);
        let change = |uses_crate: bool| {
            let body = json!({
                "ID": "w", "Name": service, "Address": "10.1.0.5", "Port": port(uses_crate),
            });
            from.put("/v1/agent/service/register", &body.to_string());
        };
        let path = format!("/v1/health/service/{service}");
        let index = to.index(&path);
        let path = format!("{path}?index={index}&wait=10s");
        let elapsed = std::thread::scope(|scope| {
            let received = scope.spawn(|| {
                to.request("GET", &path, "").unwrap();
                Instant::now()
            });
            // The query must be waiting before the change is made.
            std::thread::sleep(Duration::from_millis(20));
            let started = Instant::now();
            change(false);
            received.join().unwrap().duration_since(started)
        });
        direct.push(elapsed);

        let selector = Selector::Service(service.parse().unwrap());
        let mut watch = watching.watch(selector).await.unwrap();
        watch.next().await;
        tokio::time::sleep(Duration::from_millis(20)).await;
        let started = Instant::now();
        tokio::task::block_in_place(|| change(true));
        loop {
            if let Some(Change::Upsert(_, received)) = watch.next().await
                && received.port == port(true)
            {
                break;
            }
        }
        with_crate.push(started.elapsed());
    }
    print_medians("change until a watch on another node", direct, with_crate);
}

/// Measures a write followed by a consistent read.
async fn measure_key_value(agent: &TestConsul) {
    let kv = ConsulKeyValue::new(agent.client_config()).unwrap();
    let key = "bench".parse().unwrap();
    let (mut direct, mut with_crate) = (Vec::new(), Vec::new());
    for round in 0..ROUNDS {
        let value = round.to_string();
        let started = Instant::now();
        tokio::task::block_in_place(|| {
            agent.put("/v1/kv/bench", &value);
            agent.request("GET", "/v1/kv/bench?consistent", "").unwrap();
        });
        direct.push(started.elapsed());
        let started = Instant::now();
        kv.put(&key, value.into()).await.unwrap();
        kv.get(&key).await.unwrap();
        with_crate.push(started.elapsed());
    }
    print_medians("put and get of the key-value store", direct, with_crate);
}
