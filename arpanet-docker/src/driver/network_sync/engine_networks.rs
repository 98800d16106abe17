//! Lists, creates and removes the driver's networks on the engine.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};

use arpanet_core::{AppNet, EndpointId, Result};
use bollard::Docker;
use bollard::models::{
    ContainerInspectResponse, ContainerSummaryStateEnum, EndpointResource, Ipam, IpamConfig,
    Network, NetworkCreateRequest, NetworkDisconnectRequest, RestartPolicyNameEnum,
};
use bollard::query_parameters::{EventsOptionsBuilder, ListNetworksOptionsBuilder};
use futures_util::StreamExt;
use serde::{Deserialize, Serialize};

use crate::client::{EngineClient, QUERY_TIMEOUT};
use crate::driver::DRIVER_NAME;
use crate::error::if_found;
use crate::spec::SHORT_ID_LENGTH;

/// The settings of a network that are the same on all engines, except for its subnet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NetworkSpec {
    pub(super) name: String,
    #[serde(default)]
    labels: BTreeMap<String, String>,
    #[serde(default)]
    options: BTreeMap<String, String>,
    #[serde(default)]
    ipam_options: BTreeMap<String, String>,
    gateway: Option<String>,
    #[serde(default)]
    aux_addresses: BTreeMap<String, String>,
    #[serde(default)]
    internal: bool,
    #[serde(default)]
    attachable: bool,
}

/// A network of this engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ExistingNetwork {
    pub(super) id: String,
    pub(super) net: AppNet,
    pub(super) spec: NetworkSpec,
}

fn sorted(map: Option<HashMap<String, String>>) -> BTreeMap<String, String> {
    map.unwrap_or_default().into_iter().collect()
}

/// Returns `None` for networks of other drivers.
fn parse_network(network: Network) -> Option<ExistingNetwork> {
    if network.driver.as_deref() != Some(DRIVER_NAME) {
        return None;
    }
    let ipam = network.ipam?;
    let config = ipam.config?.into_iter().next()?;
    Some(ExistingNetwork {
        id: network.id?,
        net: config.subnet?.parse().ok()?,
        spec: NetworkSpec {
            name: network.name?,
            labels: sorted(network.labels),
            options: sorted(network.options),
            ipam_options: sorted(ipam.options),
            gateway: config.gateway,
            aux_addresses: sorted(config.auxiliary_addresses),
            internal: network.internal.unwrap_or_default(),
            attachable: network.attachable.unwrap_or_default(),
        },
    })
}

fn create_request(net: AppNet, spec: &NetworkSpec) -> NetworkCreateRequest {
    let unsorted = |map: &BTreeMap<String, String>| map.clone().into_iter().collect();
    NetworkCreateRequest {
        name: spec.name.clone(),
        driver: Some(DRIVER_NAME.to_owned()),
        internal: Some(spec.internal),
        attachable: Some(spec.attachable),
        ipam: Some(Ipam {
            driver: Some(DRIVER_NAME.to_owned()),
            config: Some(vec![IpamConfig {
                subnet: Some(net.to_string()),
                gateway: spec.gateway.clone(),
                auxiliary_addresses: Some(unsorted(&spec.aux_addresses)),
                ..IpamConfig::default()
            }]),
            options: Some(unsorted(&spec.ipam_options)),
        }),
        options: Some(unsorted(&spec.options)),
        labels: Some(unsorted(&spec.labels)),
        ..NetworkCreateRequest::default()
    }
}

/// Whether the engine may have failed to restart a container because of the driver.
fn has_failed_to_restart(container: &ContainerInspectResponse) -> bool {
    // The errors of a missing driver differ between versions of Docker, so only other causes are listed.
    const OTHER_CAUSES: [&str; 6] = [
        "port is already allocated",
        "bind: ",
        "failed to bind host port",
        "error mounting",
        "mount source path",
        "invalid mount config",
    ];
    let may_be_from_driver = |error: &String| {
        !error.is_empty() && !OTHER_CAUSES.iter().any(|cause| error.contains(cause))
    };
    let policy = container
        .host_config
        .as_ref()
        .and_then(|config| config.restart_policy.as_ref()?.name);
    let error = container
        .state
        .as_ref()
        .and_then(|state| state.error.as_ref());
    matches!(
        policy,
        Some(RestartPolicyNameEnum::ALWAYS | RestartPolicyNameEnum::UNLESS_STOPPED)
    ) && error.is_some_and(may_be_from_driver)
}

/// Accesses the driver's networks on an engine.
#[derive(Debug)]
pub(in crate::driver) struct EngineNetworks(EngineClient);

impl EngineNetworks {
    pub(in crate::driver) const fn new(socket: PathBuf) -> Self {
        Self(EngineClient::new(socket))
    }

    pub(super) async fn list(&self) -> Result<Vec<ExistingNetwork>> {
        let networks = self.list_raw().await?;
        Ok(networks.into_iter().filter_map(parse_network).collect())
    }

    async fn list_raw(&self) -> Result<Vec<Network>> {
        let filters: HashMap<&str, Vec<&str>> = [("driver", vec![DRIVER_NAME])].into();
        let options = ListNetworksOptionsBuilder::new().filters(&filters).build();
        let list = async |docker: Docker| docker.list_networks(Some(options)).await;
        self.0.query(list).await
    }

    /// Returns the endpoints in a network, by container.
    async fn inspect(&self, id: &str) -> Result<HashMap<String, EndpointResource>> {
        let network = self.0.inspect_network(id).await?;
        Ok(network.containers.unwrap_or_default())
    }

    /// Returns all endpoints in the driver's networks, including those without a container.
    pub(in crate::driver) async fn endpoints(&self) -> Result<BTreeSet<EndpointId>> {
        let mut endpoints = BTreeSet::new();
        let networks = self.list_raw().await?.into_iter();
        for id in networks.filter_map(|network| network.id) {
            let containers = self.inspect(&id).await?.into_values();
            endpoints
                .extend(containers.filter_map(|container| container.endpoint_id?.parse().ok()));
        }
        Ok(endpoints)
    }

    /// Returns when the engine stops, or at once if it is unavailable.
    pub(in crate::driver) async fn wait_for_stop(&self) {
        let Ok(docker) = self.0.connect(QUERY_TIMEOUT).await else {
            return;
        };
        let filters = HashMap::from([("type", vec!["daemon"])]);
        let options = EventsOptionsBuilder::new().filters(&filters).build();
        let mut events = std::pin::pin!(docker.events(Some(options)));
        while let Some(Ok(_)) = events.next().await {}
    }

    /// Starts containers in the driver's networks that have a restart policy, and that the engine has failed to start.
    pub(in crate::driver) async fn start_failed_containers(&self) -> Result<()> {
        let networks = self.list().await?;
        for container in self.0.list_containers().await? {
            let names = container
                .network_settings
                .and_then(|settings| settings.networks)
                .unwrap_or_default();
            let uses_driver = networks
                .iter()
                .any(|network| names.contains_key(&network.spec.name));
            let id = container.id.unwrap_or_default();
            if uses_driver
                && container.state == Some(ContainerSummaryStateEnum::EXITED)
                && let Some(inspected) = if_found(self.0.inspect_container(&id).await)?
                && has_failed_to_restart(&inspected)
            {
                let container = inspected
                    .name
                    .as_deref()
                    .map(|name| name.trim_start_matches('/'));
                match self.0.start_container(&id).await {
                    Ok(()) => tracing::info!(
                        container,
                        "started a container that the engine had failed to restart"
                    ),
                    Err(error) => tracing::warn!(container, %error, "cannot restart a container"),
                }
            }
        }
        Ok(())
    }

    /// Whether a container is in a network. Unlike the engine, this counts stopped containers, too.
    pub(super) async fn is_in_use(&self, network: &ExistingNetwork) -> Result<bool> {
        let containers = self.0.list_containers().await?.into_iter();
        let mut endpoints = containers
            .filter_map(|container| container.network_settings?.networks)
            .flatten();
        // Until its first start, a container has only the name or id that its creator has used.
        Ok(endpoints.any(|(name, _)| {
            name == network.spec.name
                || (name.len() >= SHORT_ID_LENGTH && network.id.starts_with(&name))
        }))
    }

    pub(super) async fn create(&self, net: AppNet, spec: &NetworkSpec) -> Result<()> {
        let request = create_request(net, spec);
        let create = async |docker: Docker| docker.create_network(request).await;
        self.0.request(QUERY_TIMEOUT, create).await.map(drop)
    }

    /// Removes a network. Succeeds if it does not exist.
    pub(super) async fn remove(&self, id: &str) -> Result<()> {
        let remove = async |docker: Docker| docker.remove_network(id).await;
        if_found(self.0.request(QUERY_TIMEOUT, remove).await).map(drop)
    }

    /// Disconnects all containers from a network.
    async fn disconnect_all(&self, id: &str) -> Result<()> {
        for container in self.inspect(id).await?.into_keys() {
            let request = NetworkDisconnectRequest {
                container,
                force: Some(true),
            };
            let disconnect = async |docker: Docker| docker.disconnect_network(id, request).await;
            self.0.request(QUERY_TIMEOUT, disconnect).await?;
        }
        Ok(())
    }
}

/// Removes all networks of the driver from an engine, and disconnects their containers. Used before the driver is removed.
///
/// # Errors
/// The first failure, after all networks were tried.
pub async fn remove_networks(socket: &Path) -> Result<()> {
    let engine = EngineNetworks::new(socket.to_owned());
    let mut results = Vec::new();
    for network in engine.list().await? {
        results.push(engine.disconnect_all(&network.id).await);
        results.push(engine.remove(&network.id).await);
    }
    results.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restarts_only_containers_that_the_driver_can_have_failed() {
        let missing_driver = "failed to create endpoint web on network mountain: dial unix /run/docker/plugins/arpanet.sock";
        for (policy, error, expected) in [
            ("always", missing_driver, true),
            ("no", missing_driver, false),
            ("always", "", false),
            (
                "unless-stopped",
                "Bind for 0.0.0.0:9000 failed: port is already allocated",
                false,
            ),
            (
                "always",
                "Error starting userland proxy: listen tcp4 0.0.0.0:80: bind: address already in use",
                false,
            ),
            (
                "always",
                "listen tcp4 192.0.2.1:80: bind: cannot assign requested address",
                false,
            ),
            (
                "always",
                "failed to bind host port for 0.0.0.0:80:172.18.0.2:80/tcp: address already in use",
                false,
            ),
            (
                "always",
                "failed to bind host port 0.0.0.0:80/tcp: address already in use",
                false,
            ),
        ] {
            let container = serde_json::json!({"HostConfig": {"RestartPolicy": {"Name": policy}}, "State": {"Error": error}});
            let container = serde_json::from_value(container).unwrap();
            assert_eq!(
                has_failed_to_restart(&container),
                expected,
                "{policy}: {error}"
            );
        }
    }

    #[test]
    fn recreates_a_network_with_the_same_settings() {
        let inspected: Network = serde_json::from_str(
            r#"{"Name": "shop_default", "Id": "6a9c03", "Driver": "arpanet", "Internal": true,
                "IPAM": {"Driver": "arpanet", "Options": {}, "Config": [{"Subnet": "10.1.0.0/16", "Gateway": "10.1.0.1"}]},
                "Options": {"a": "b"}, "Labels": {"com.docker.compose.network": "default"}}"#,
        )
        .unwrap();
        let network = parse_network(inspected.clone()).unwrap();
        assert_eq!(network.net, "10.1.0.0/16".parse().unwrap());
        let recreated = create_request(network.net, &network.spec);
        let created = Network {
            id: Some("other".to_owned()),
            name: Some(recreated.name),
            driver: recreated.driver,
            internal: recreated.internal,
            ipam: recreated.ipam,
            options: recreated.options,
            labels: recreated.labels,
            ..Network::default()
        };
        assert_eq!(parse_network(created).unwrap().spec, network.spec);
        let other_driver = Network {
            driver: Some("bridge".to_owned()),
            ..inspected
        };
        assert_eq!(parse_network(other_driver), None);
    }
}
