//! Provides the DNS server with the networks of each container. A container in several networks can resolve the names of all of
//! them, from any of its addresses.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::Ipv4Addr;
use std::sync::Arc;

use arpanet_core::runtime::{Container, ContainerState};
use arpanet_core::watch::Change;
use arpanet_core::{Cluster, ContainerName, Runtime};
use arpanet_dns::DnsServer;

use crate::sandbox_dns::{InspectedClient, SandboxDns};

type Containers = BTreeMap<ContainerName, Container>;

/// Updates the DNS server until the runtime ends the watch.
pub(crate) async fn update_clients(
    runtime: Arc<dyn Runtime>,
    server: Arc<DnsServer>,
    sandboxes: Arc<SandboxDns>,
) {
    let mut watch = match runtime.watch().await {
        Ok(watch) => watch,
        Err(error) => {
            tracing::warn!(%error, "DNS cannot resolve container names, because it does not know their networks");
            return;
        }
    };
    let mut containers = Containers::new();
    while let Some(change) = watch.next().await {
        match change {
            Change::Snapshot(snapshot) => containers = snapshot,
            Change::Upsert(name, container) => {
                containers.insert(name, container);
            }
            Change::Removed(name) => {
                containers.remove(&name);
            }
            _ => continue,
        }
        let clients = clients_by_address(&containers);
        server.set_client_networks(
            clients
                .iter()
                .map(|(ip, client)| (*ip, client.networks.clone()))
                .collect(),
        );
        sandboxes.set_inspected(clients);
    }
}

/// Maps the addresses of running containers to their settings. Omits addresses that several containers claim,
/// because only one of them has it.
fn clients_by_address(containers: &Containers) -> HashMap<Ipv4Addr, InspectedClient> {
    let mut clients = HashMap::new();
    let mut disputed = BTreeSet::new();
    let is_running = |container: &&Container| {
        container.namespace.is_some() && !matches!(container.state, ContainerState::Exited { .. })
    };
    for container in containers.values().filter(is_running) {
        let addresses = Cluster::container_addresses(container);
        let client = InspectedClient {
            networks: addresses.iter().filter_map(|addr| addr.net()).collect(),
            needs_engine_dns: container.needs_engine_dns,
        };
        for ip in addresses.iter().map(|addr| addr.ip()) {
            if clients.insert(ip, client.clone()).is_some() {
                disputed.insert(ip);
            }
        }
    }
    clients.retain(|ip, _| !disputed.contains(ip));
    clients
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use arpanet_core::overlay::NetNamespace;
    use arpanet_core::runtime::ContainerSpec;

    use super::*;

    fn container(name: &str, addresses: &[&str]) -> (ContainerName, Container) {
        let name: ContainerName = name.parse().unwrap();
        let mut spec = ContainerSpec::image("busybox");
        for address in addresses {
            spec = spec.addr(address.parse().unwrap());
        }
        let container = Container::new(name.clone(), "1", spec, SystemTime::UNIX_EPOCH);
        let namespace = NetNamespace::Path("/proc/1/ns/net".into());
        let container = container.state(ContainerState::Running);
        (name, container.namespace(Some(namespace)))
    }

    #[test]
    fn omits_disputed_addresses_and_containers_without_a_namespace() {
        let both = container("both", &["10.1.0.5/16", "10.2.0.5/16"]);
        let (name, created) = container("created", &["10.1.0.6/16", "10.3.0.6/16"]);
        let created = created.state(ContainerState::Created).namespace(None);
        let first = container("first", &["10.1.0.7/16"]);
        let second = container("second", &["10.1.0.7/16", "10.3.0.7/16"]);
        let table = clients_by_address(&[both, (name, created), first, second].into());
        let mut addresses: Vec<String> = table.keys().map(ToString::to_string).collect();
        addresses.sort();
        assert_eq!(addresses, ["10.1.0.5", "10.2.0.5", "10.3.0.7"]);
        assert_eq!(table[&"10.1.0.5".parse().unwrap()].networks.len(), 2);
    }
}
