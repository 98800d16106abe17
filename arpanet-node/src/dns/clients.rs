//! Provides the DNS server with the networks of each container. A container in several networks can resolve the names of all of
//! them, from any of its addresses, and the first network with a name answers. The server also gets the DNS settings of Docker's `daemon.json`.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use arpanet_core::addr::system_range;
use arpanet_core::cluster::SubsystemContext;
use arpanet_core::runtime::{Container, ContainerState};
use arpanet_core::watch::Change;
use arpanet_core::{AppNet, Cluster, ContainerName, Runtime};
use arpanet_dns::{DnsServer, SearchList};
use arpanet_docker::EngineSettings;
use tokio::sync::oneshot;

use crate::dns::sandbox::{InspectedClient, SandboxDns};
use crate::host::resolv_conf::DNS_PORT;

/// Updates the DNS server until the runtime ends the watch. Without `sets_upstreams`, the server keeps the upstream resolvers of its
/// configuration. Drops `clients_loaded` when the server has the first list of containers.
pub(crate) async fn update_clients(
    runtime: Arc<dyn Runtime>,
    server: Arc<DnsServer>,
    sandboxes: Arc<SandboxDns>,
    context: SubsystemContext,
    engine_socket: PathBuf,
    sets_upstreams: bool,
    clients_loaded: oneshot::Sender<()>,
) {
    let mut clients_loaded = Some(clients_loaded);
    let load_settings = async || {
        let mut settings = match runtime.name() {
            "docker" => EngineSettings::fetch(&engine_socket).await,
            _ => EngineSettings::default(),
        };
        if !sets_upstreams {
            settings.dns.clear();
        }
        server.set_engine_settings(upstreams(&settings.dns), search_list(&settings));
        settings.dns
    };
    // A starting engine runs containers before it responds.
    let mut engine_servers = load_settings().await;
    let mut watch = match runtime.watch().await {
        Ok(watch) => watch,
        Err(error) => {
            tracing::warn!(%error, "DNS cannot resolve container names, because it does not know their networks");
            return;
        }
    };
    let mut table = ClientTable::default();
    while let Some(change) = watch.next().await {
        if matches!(change, Change::Snapshot(_) | Change::Fresh) {
            engine_servers = load_settings().await;
        }
        for ip in table.apply(change) {
            let mut client = table.client(ip).cloned();
            let mut local = Vec::new();
            if let Some((client, cluster)) = client.as_mut().zip(context.cluster.upgrade()) {
                client.needs_engine_dns |= has_private_server(client, &engine_servers);
                let order = &client.network_order;
                cluster
                    .plumbing()
                    .sort_for_lookups(&mut client.networks, order);
                local = local_networks(&cluster, order);
            }
            server.set_local_networks(ip, local);
            server.set_client_networks(ip, client.as_ref().map(|client| client.networks.clone()));
            sandboxes.set_inspected(ip, client);
        }
        clients_loaded.take();
    }
}

/// Returns the host-local networks among those of a container, each with the cluster's networks that follow it.
fn local_networks(cluster: &Cluster, network_order: &[String]) -> Vec<(String, Vec<AppNet>)> {
    let (mut local, mut later) = (Vec::new(), Vec::new());
    for name in network_order.iter().rev() {
        match cluster.plumbing().engine_network(name) {
            Some(network) => later.push(network.net),
            None => local.push((name.clone(), later.clone())),
        }
    }
    local
}

/// Returns the servers of the engine that the agent can query for containers. Other nodes are omitted, because they could forward
/// the query back.
fn upstreams(servers: &[IpAddr]) -> Vec<SocketAddr> {
    let is_node = |ip: &IpAddr| matches!(ip, IpAddr::V4(ip) if system_range().iter().any(|net| net.contains(ip)));
    let servers = servers
        .iter()
        .filter(|ip| !ip.is_loopback() && !is_node(ip));
    servers.map(|ip| SocketAddr::new(*ip, DNS_PORT)).collect()
}

/// Whether a server is reachable only from inside the container, from where Docker's resolver sends its queries.
fn has_private_server(client: &InspectedClient, servers: &[IpAddr]) -> bool {
    let is_in_networks = |ip: &IpAddr| matches!(ip, IpAddr::V4(ip) if client.networks.iter().any(|net| net.contains(*ip)));
    servers
        .iter()
        .any(|ip| ip.is_loopback() || is_in_networks(ip))
}

fn search_list(settings: &EngineSettings) -> SearchList {
    let mut list = SearchList::default();
    settings
        .dns_search
        .iter()
        .for_each(|domain| list.add(domain));
    let mut ndots = settings
        .dns_options
        .iter()
        .filter_map(|option| option.strip_prefix("ndots:"));
    list.is_searched_first = ndots.any(|dots| dots != "0");
    list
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
            network_order: container.network_order.clone(),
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
