//! Addresses that containers have in networks of our driver.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap, HashSet};

use arpanet_core::conventions::Suffix;
use arpanet_core::runtime::{Container, NetRequest};
use arpanet_core::{AppAddr, ExactName, HostName, Result};
use bollard::models::{
    ContainerInspectResponse, EndpointSettings, EventMessage, EventMessageTypeEnum,
};
use parking_lot::Mutex;

use crate::client::EngineClient;
use crate::driver::DRIVER_NAME;
use crate::error::if_found;
use crate::spec::SHORT_ID_LENGTH;

/// An endpoint of a container in a network of our driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DriverEndpoint {
    addr: AppAddr,
    /// DNS names of the container in this network.
    dns_names: Vec<ExactName>,
}

/// Networks in which engines do not resolve container names.
const NETWORKS_WITHOUT_DNS: [&str; 4] = ["bridge", "host", "none", "podman"];

#[derive(Debug, Clone, Copy, Default)]
struct NetworkKind {
    has_our_driver: bool,
    /// Whether it was created with `--internal`.
    is_internal: bool,
}

/// Cache of whether a network belongs to our driver. The driver of a network never changes.
#[derive(Debug, Default)]
pub(crate) struct DriverNetworkCache {
    cache: Mutex<HashMap<String, NetworkKind>>,
}

impl DriverNetworkCache {
    /// Returns a container's endpoints in networks of our driver. They exist while the container runs.
    pub(crate) async fn endpoints(
        &self,
        client: &EngineClient,
        inspected: &ContainerInspectResponse,
    ) -> Result<Vec<DriverEndpoint>> {
        let mut endpoints = Vec::new();
        for (name, settings) in networks(inspected) {
            if let Some((network, endpoint)) = parse_endpoint(inspected, name, settings)
                && self.kind(client, network).await?.has_our_driver
            {
                endpoints.push(endpoint);
            }
        }
        endpoints.sort_by_key(|endpoint| endpoint.addr);
        Ok(endpoints)
    }

    /// Whether the container is connected to a network of our driver, also while it has no endpoint.
    pub(crate) async fn is_connected(
        &self,
        client: &EngineClient,
        inspected: &ContainerInspectResponse,
    ) -> Result<bool> {
        for (name, settings) in networks(inspected) {
            let kind = match settings.network_id.as_deref().filter(|id| !id.is_empty()) {
                Some(id) => Some(self.kind(client, id).await?),
                // Docker 28 has no id after a failed start. A name can be used again, so it is not cached.
                None => fetch_kind(client, name).await?,
            };
            if kind.is_some_and(|kind| kind.has_our_driver) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether the container has its own DNS servers, or is in a network of another driver in which the engine resolves names.
    /// Also true if all its networks are internal, because the engine then blocks external names.
    pub(crate) async fn needs_engine_dns(
        &self,
        client: &EngineClient,
        inspected: &ContainerInspectResponse,
    ) -> Result<bool> {
        let mut is_internal = true;
        for (name, settings) in networks(inspected) {
            let id = settings.network_id.as_deref().unwrap_or_default();
            if NETWORKS_WITHOUT_DNS.contains(&name.as_str()) {
                is_internal = false;
                continue;
            }
            let kind = self.kind(client, id).await?;
            if !kind.has_our_driver {
                return Ok(true);
            }
            is_internal &= kind.is_internal;
        }
        Ok(is_internal || has_custom_dns(inspected))
    }

    /// Returns the [`Container::network_order`].
    ///
    /// Docker searches the networks in the order in which it chooses the default gateway. Only version 28 and later have priorities.
    pub(crate) async fn network_order(
        &self,
        client: &EngineClient,
        inspected: &ContainerInspectResponse,
    ) -> Result<Vec<String>> {
        let has_dns = |(name, _): &(&String, _)| !NETWORKS_WITHOUT_DNS.contains(&name.as_str());
        let searched = Vec::from_iter(networks(inspected).filter(has_dns));
        if searched.len() < 2 {
            return Ok(Vec::new());
        }
        let mut order = BTreeSet::new();
        for (name, settings) in searched {
            let id = settings.network_id.as_deref().unwrap_or_default();
            let is_internal = self.kind(client, id).await?.is_internal;
            let lacks_ipv6 = settings.ipv6_gateway.as_deref().is_none_or(str::is_empty);
            let priority = Reverse(settings.gw_priority.unwrap_or_default());
            order.insert((priority, is_internal, lacks_ipv6, name));
        }
        Ok(order.into_iter().map(|(.., name)| name.clone()).collect())
    }

    async fn kind(&self, client: &EngineClient, network: &str) -> Result<NetworkKind> {
        if let Some(cached) = self.cache.lock().get(network) {
            return Ok(*cached);
        }
        let Some(kind) = fetch_kind(client, network).await? else {
            // The network was removed after its last container.
            return Ok(NetworkKind::default());
        };
        self.cache.lock().insert(network.to_owned(), kind);
        Ok(kind)
    }
}

/// Returns the kind of the network with this id or name, if it exists.
async fn fetch_kind(client: &EngineClient, network: &str) -> Result<Option<NetworkKind>> {
    let inspected = if_found(client.inspect_network(network).await)?;
    Ok(inspected.map(|it| NetworkKind {
        has_our_driver: it.driver.as_deref() == Some(DRIVER_NAME),
        is_internal: it.internal == Some(true),
    }))
}

/// Whether the container's creator has set DNS servers.
pub(crate) fn has_custom_dns(inspected: &ContainerInspectResponse) -> bool {
    let servers = inspected
        .host_config
        .as_ref()
        .and_then(|config| config.dns.as_ref());
    servers.is_some_and(|servers| !servers.is_empty())
}

/// Whether the container is in a user-defined network, where its DNS server is 127.0.0.11.
pub(crate) fn has_embedded_dns(inspected: &ContainerInspectResponse) -> bool {
    networks(inspected).any(|(name, _)| !NETWORKS_WITHOUT_DNS.contains(&name.as_str()))
}

pub(crate) fn networks(
    inspected: &ContainerInspectResponse,
) -> impl Iterator<Item = (&String, &EndpointSettings)> {
    let settings = inspected.network_settings.as_ref();
    let networks = settings.and_then(|settings| settings.networks.as_ref());
    networks.into_iter().flatten()
}

/// Returns the id of a container that has joined a network of our driver.
pub(crate) fn joined_container(event: &EventMessage) -> Option<&str> {
    let attributes = event.actor.as_ref()?.attributes.as_ref()?;
    let is_driver_network = event.typ == Some(EventMessageTypeEnum::NETWORK)
        && event.action.as_deref() == Some("connect")
        && attributes
            .get("type")
            .is_some_and(|driver| driver == DRIVER_NAME);
    let container = attributes.get("container").filter(|_| is_driver_network);
    container.map(String::as_str)
}

/// Parses an endpoint that may belong to our driver. Also returns the id of its network.
fn parse_endpoint<'a>(
    container: &ContainerInspectResponse,
    network_name: &str,
    settings: &'a EndpointSettings,
) -> Option<(&'a str, DriverEndpoint)> {
    let network = settings.network_id.as_deref()?;
    let ip = settings.ip_address.as_deref().filter(|ip| !ip.is_empty())?;
    let addr = format!("{ip}/{}", settings.ip_prefix_len?).parse().ok()?;
    // The same names as in Docker's own DNS.
    let name = container
        .name
        .as_deref()
        .map(|name| Suffix::split(name.trim_start_matches('/')).0);
    let aliases = settings.aliases.iter().flatten().map(String::as_str);
    let host_name = container
        .config
        .as_ref()
        .and_then(|config| config.hostname.as_deref());
    let short_id = container
        .id
        .as_deref()
        .and_then(|id| id.get(..SHORT_ID_LENGTH));
    let mut seen = HashSet::new();
    let dns_names = name
        .into_iter()
        .chain(aliases)
        .chain(host_name)
        .chain(short_id)
        .flat_map(|name| [format!("{name}.{network_name}").parse(), name.parse()])
        .flatten()
        .filter(|name: &ExactName| seen.insert(name.clone()))
        .collect();
    Some((network, DriverEndpoint { addr, dns_names }))
}

/// Adds the endpoints to the networks of a container, so that the cluster claims and registers their addresses.
pub(crate) fn add_to_container(container: &mut Container, endpoints: Vec<DriverEndpoint>) {
    for endpoint in endpoints {
        let request = NetRequest::Addr(endpoint.addr);
        if !container.spec.nets.contains(&request) {
            container.spec.nets.push(request);
        }
        let ip = endpoint.addr.ip();
        let mut seen = HashSet::new();
        let names = endpoint.dns_names.iter().map(HostName::from);
        let names = names.filter(|name| seen.insert(name.clone()));
        container.names_by_ip.insert(ip, names.collect());
        container.exact_names_by_ip.insert(ip, endpoint.dns_names);
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use arpanet_core::ContainerName;
    use arpanet_core::runtime::ContainerSpec;

    use super::*;

    fn settings(ip: &str, prefix: i64) -> EndpointSettings {
        EndpointSettings {
            network_id: Some("n1".to_owned()),
            ip_address: Some(ip.to_owned()),
            ip_prefix_len: Some(prefix),
            aliases: Some(vec![
                "web".to_owned(),
                "not valid".to_owned(),
                "db.internal".to_owned(),
                "WEB".to_owned(),
            ]),
            ..EndpointSettings::default()
        }
    }

    #[test]
    fn detects_containers_that_join_a_driver_network() {
        let event = |driver: &str, action: &str| -> EventMessage {
            serde_json::from_value(serde_json::json!({
                "Type": "network",
                "Action": action,
                "Actor": {"ID": "n1", "Attributes": {"container": "6a9c03", "name": "shop", "type": driver}},
            }))
            .unwrap()
        };
        assert_eq!(
            joined_container(&event("arpanet", "connect")),
            Some("6a9c03")
        );
        assert_eq!(joined_container(&event("arpanet", "disconnect")), None);
        assert_eq!(joined_container(&event("bridge", "connect")), None);
    }

    fn container(name: &str) -> ContainerInspectResponse {
        ContainerInspectResponse {
            id: Some("6a9c03aa17".to_owned()),
            name: Some(format!("/{name}")),
            ..ContainerInspectResponse::default()
        }
    }

    #[test]
    fn has_an_address_and_only_valid_dns_names() {
        let settings_of_endpoint = settings("10.1.0.5", 16);
        let (network, endpoint) =
            parse_endpoint(&container("proj_Web_1"), "shop", &settings_of_endpoint).unwrap();
        assert_eq!(network, "n1");
        let name = "w1".parse::<ContainerName>().unwrap();
        let spec = ContainerSpec::image("nginx");
        let mut shop = Container::new(name, "6a9c03aa17", spec, SystemTime::UNIX_EPOCH);
        for _ in 0..2 {
            add_to_container(&mut shop, vec![endpoint.clone()]);
        }
        assert_eq!(
            shop.spec.nets,
            [NetRequest::Addr("10.1.0.5/16".parse().unwrap())]
        );
        let ip = "10.1.0.5".parse().unwrap();
        let names: Vec<&str> = shop.names_by_ip[&ip].iter().map(HostName::as_str).collect();
        assert_eq!(
            names,
            [
                "proj-web-1.shop",
                "proj-web-1",
                "web.shop",
                "web",
                "db.internal.shop",
                "db.internal"
            ]
        );
        assert_eq!(shop.exact_names_by_ip[&ip][1].as_str(), "proj_web_1");
        for (ip, prefix) in [("", 0), ("172.17.0.2", 16), ("10.254.0.1", 16)] {
            assert_eq!(
                parse_endpoint(&container("x"), "shop", &settings(ip, prefix)),
                None,
                "{ip}"
            );
        }
    }
}
