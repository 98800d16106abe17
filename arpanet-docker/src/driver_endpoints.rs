//! Addresses that containers have in networks of our driver.

use std::collections::{BTreeSet, HashMap};

use arpanet_core::runtime::{Container, NetRequest};
use arpanet_core::{AppAddr, Result, ServiceName};
use bollard::models::{
    ContainerInspectResponse, EndpointSettings, EventMessage, EventMessageTypeEnum,
};
use parking_lot::Mutex;

use crate::client::EngineClient;
use crate::driver::DRIVER_NAME;
use crate::error::if_found;

/// An endpoint of a container in a network of our driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DriverEndpoint {
    addr: AppAddr,
    /// DNS names of the container in this network.
    dns_names: BTreeSet<ServiceName>,
}

/// Networks in which engines do not resolve container names.
const NETWORKS_WITHOUT_DNS: [&str; 4] = ["bridge", "host", "none", "podman"];

/// Cache of whether a network belongs to our driver. The driver of a network never changes.
#[derive(Debug, Default)]
pub(crate) struct DriverNetworkCache {
    cache: Mutex<HashMap<String, bool>>,
}

impl DriverNetworkCache {
    /// Returns a container's endpoints in networks of our driver. They exist while the container runs.
    pub(crate) async fn endpoints(
        &self,
        client: &EngineClient,
        inspected: &ContainerInspectResponse,
    ) -> Result<Vec<DriverEndpoint>> {
        let mut endpoints = Vec::new();
        for settings in networks(inspected).map(|(_, settings)| settings) {
            if let Some((network, endpoint)) = parse_endpoint(inspected, settings)
                && self.is_driver_network(client, network).await?
            {
                endpoints.push(endpoint);
            }
        }
        endpoints.sort_by_key(|endpoint| endpoint.addr);
        Ok(endpoints)
    }

    /// Whether the container is in a network in which the engine resolves names.
    pub(crate) async fn uses_engine_dns(
        &self,
        client: &EngineClient,
        inspected: &ContainerInspectResponse,
    ) -> Result<bool> {
        for (name, settings) in networks(inspected) {
            let id = settings.network_id.as_deref().unwrap_or_default();
            if !NETWORKS_WITHOUT_DNS.contains(&name.as_str())
                && !self.is_driver_network(client, id).await?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn is_driver_network(&self, client: &EngineClient, network: &str) -> Result<bool> {
        if let Some(cached) = self.cache.lock().get(network) {
            return Ok(*cached);
        }
        let Some(inspected) = if_found(client.inspect_network(network).await)? else {
            // The network was removed after its last container.
            return Ok(false);
        };
        let is_ours = inspected.driver.as_deref() == Some(DRIVER_NAME);
        self.cache.lock().insert(network.to_owned(), is_ours);
        Ok(is_ours)
    }
}

fn networks(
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
    settings: &'a EndpointSettings,
) -> Option<(&'a str, DriverEndpoint)> {
    let network = settings.network_id.as_deref()?;
    let ip = settings.ip_address.as_deref().filter(|ip| !ip.is_empty())?;
    let addr = format!("{ip}/{}", settings.ip_prefix_len?).parse().ok()?;
    let id = container.id.as_deref().unwrap_or_default();
    let aliases = settings.aliases.iter().flatten();
    // The engine adds the short id to the aliases.
    let aliases = aliases.filter(|alias| !id.starts_with(alias.as_str()));
    let name = container.name.as_deref().unwrap_or_default();
    let name = name.strip_prefix('/').unwrap_or(name);
    let names = aliases.map(String::as_str).chain([name]);
    Some((
        network,
        DriverEndpoint {
            addr,
            dns_names: names.filter_map(to_dns_name).collect(),
        },
    ))
}

/// Converts a container name to a DNS name, if possible. Underscores become hyphens, as in queries to the DNS server.
fn to_dns_name(name: &str) -> Option<ServiceName> {
    name.replace('_', "-").parse().ok()
}

/// Adds the endpoints to the networks of a container, so that the cluster claims and registers their addresses.
pub(crate) fn add_to_container(container: &mut Container, endpoints: Vec<DriverEndpoint>) {
    for endpoint in endpoints {
        let request = NetRequest::Addr(endpoint.addr);
        if !container.spec.nets.contains(&request) {
            container.spec.nets.push(request);
        }
        let names = container.names_by_ip.entry(endpoint.addr.ip()).or_default();
        names.extend(endpoint.dns_names);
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
                "6a9c03".to_owned(),
                "shop_web".to_owned(),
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
            parse_endpoint(&container("proj_Web_1"), &settings_of_endpoint).unwrap();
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
        let names: Vec<&str> = shop.names_by_ip[&ip]
            .iter()
            .map(ServiceName::as_str)
            .collect();
        assert_eq!(names, ["proj-web-1", "shop-web", "web"]);
        for (ip, prefix) in [("", 0), ("172.17.0.2", 16), ("10.254.0.1", 16)] {
            assert_eq!(
                parse_endpoint(&container("x"), &settings(ip, prefix)),
                None,
                "{ip}"
            );
        }
        // A DNS label cannot contain a dot.
        let (_, endpoint) = parse_endpoint(&container("web.shop"), &settings_of_endpoint).unwrap();
        assert_eq!(endpoint.dns_names.len(), 2);
    }
}
