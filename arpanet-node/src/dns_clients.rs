//! Provides the DNS server with the networks of each container. A container in several networks can resolve the names of all of
//! them, from any of its addresses.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use arpanet_core::runtime::{Container, ContainerState};
use arpanet_core::watch::Change;
use arpanet_core::{Cluster, ContainerName, Runtime};
use arpanet_dns::DnsServer;

use crate::sandbox_dns::{InspectedClient, SandboxDns};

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
    let mut table = ClientTable::default();
    while let Some(change) = watch.next().await {
        for ip in table.apply(change) {
            let client = table.client(ip);
            server.set_client_networks(ip, client.map(|client| client.networks.clone()));
            sandboxes.set_inspected(ip, client.cloned());
        }
    }
}

/// The running containers, by name and by address.
#[derive(Debug, Default)]
struct ClientTable {
    addresses: HashMap<ContainerName, Vec<Ipv4Addr>>,
    clients: HashMap<Ipv4Addr, Vec<(ContainerName, InspectedClient)>>,
}

impl ClientTable {
    /// Returns `None` for an address that several containers claim, because only one of them has it.
    fn client(&self, ip: Ipv4Addr) -> Option<&InspectedClient> {
        match self.clients.get(&ip)?.as_slice() {
            [(_, client)] => Some(client),
            _ => None,
        }
    }

    /// Applies a change, and returns the addresses that it affects.
    fn apply(&mut self, change: Change<ContainerName, Container>) -> Vec<Ipv4Addr> {
        match change {
            Change::Snapshot(containers) => {
                let previous = std::mem::take(self).clients.into_keys();
                previous
                    .chain(
                        containers
                            .values()
                            .flat_map(|container| self.insert(container)),
                    )
                    .collect()
            }
            Change::Upsert(name, container) => {
                [self.remove(&name), self.insert(&container)].concat()
            }
            Change::Removed(name) => self.remove(&name),
            _ => Vec::new(),
        }
    }

    fn insert(&mut self, container: &Container) -> Vec<Ipv4Addr> {
        if container.namespace.is_none() || matches!(container.state, ContainerState::Exited { .. })
        {
            return Vec::new();
        }
        let addresses = Cluster::container_addresses(container);
        let client = InspectedClient {
            networks: addresses.iter().filter_map(|addr| addr.net()).collect(),
            needs_engine_dns: container.needs_engine_dns,
        };
        let ips: Vec<Ipv4Addr> = addresses.iter().map(|addr| addr.ip()).collect();
        for ip in &ips {
            self.clients
                .entry(*ip)
                .or_default()
                .push((container.name.clone(), client.clone()));
        }
        self.addresses.insert(container.name.clone(), ips.clone());
        ips
    }

    fn remove(&mut self, name: &ContainerName) -> Vec<Ipv4Addr> {
        let ips = self.addresses.remove(name).unwrap_or_default();
        for ip in &ips {
            let clients = self.clients.entry(*ip).or_default();
            clients.retain(|(other, _)| other != name);
            if clients.is_empty() {
                self.clients.remove(ip);
            }
        }
        ips
    }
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
        let mut table = ClientTable::default();
        table.apply(Change::Snapshot(
            [both, (name, created), first, second].into(),
        ));
        let network_counts = |table: &ClientTable| {
            ["10.1.0.5", "10.1.0.6", "10.1.0.7", "10.3.0.7"]
                .map(|ip| Some(table.client(ip.parse().unwrap())?.networks.len()))
        };
        assert_eq!(network_counts(&table), [Some(2), None, None, Some(2)]);

        let changed = table.apply(Change::Removed("second".parse().unwrap()));
        assert_eq!(changed.len(), 2);
        assert_eq!(network_counts(&table), [Some(2), None, Some(1), None]);
    }
}
