//! Behavior of Consul in failures, tested on real agents: lost leaders, partitions, access control and checks.

mod access;
mod catalog;
mod locks;
mod nodes;
mod snapshots;

use std::sync::Arc;

use arpanet_consul::{ConsulConfig, ConsulDiscovery, ConsulKeyValue};
use arpanet_core::Discovery;
use arpanet_testkit::waiting::wait_for;

use crate::consul_cluster::{self, ConsulCluster, TEST_TIMEOUT, instance};

/// Creates the backend of a node with changed settings.
fn backend(
    cluster: &ConsulCluster,
    node: usize,
    change: impl Fn(&mut ConsulConfig),
) -> Arc<ConsulDiscovery> {
    let mut config = cluster.agents[node].client_config();
    change(&mut config);
    Arc::new(ConsulDiscovery::new(config).unwrap())
}

/// Creates and starts the backends of the first nodes.
async fn started(
    cluster: &ConsulCluster,
    nodes: u8,
    change: impl Fn(&mut ConsulConfig),
) -> Vec<Arc<ConsulDiscovery>> {
    let mut backends = Vec::new();
    for (node, membership) in consul_cluster::memberships(nodes).iter().enumerate() {
        let backend = backend(cluster, node, &change);
        backend.start(membership).await.unwrap();
        backends.push(backend);
    }
    backends
}

fn store(cluster: &ConsulCluster, node: usize) -> ConsulKeyValue {
    ConsulKeyValue::new(cluster.agents[node].client_config()).unwrap()
}

/// Registers an instance of the service `web`.
async fn register_web(backend: &ConsulDiscovery, node: usize, id: &str) {
    backend.register(instance(node, id, "web")).await.unwrap();
}

/// Waits until a lookup of the service `web` returns these IDs.
async fn wait_for_ids(backend: &ConsulDiscovery, expected: &[&str]) {
    let is_found = async || (lookup_ids(backend, "web").await? == expected).then_some(());
    wait_for(&format!("{expected:?} is found"), TEST_TIMEOUT, is_found).await;
}

/// Returns the IDs of a service's instances.
async fn lookup_ids(backend: &ConsulDiscovery, service: &str) -> Option<Vec<String>> {
    let instances = backend.lookup(&service.parse().unwrap()).await.ok()?;
    Some(instances.iter().map(|one| one.id.to_string()).collect())
}
