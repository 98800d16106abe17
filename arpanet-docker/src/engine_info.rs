//! Version, settings and networks of an engine.

use std::collections::BTreeMap;
use std::path::PathBuf;

use arpanet_core::{Result, label};
use bollard::models::{LocalNodeState, Network, SystemInfo};
use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::client::EngineClient;
use crate::config::DockerConfig;

/// Properties of an engine and its host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct EngineInfo {
    /// The version, such as `20.10.24`.
    pub version: String,
    /// Whether the engine is Podman, which has its own version numbers.
    #[serde(default)]
    pub is_podman: bool,
    /// The storage driver, such as `overlay2`.
    pub storage_driver: String,
    /// The cgroup driver: `cgroupfs`, `systemd` or `none`.
    pub cgroup_driver: String,
    /// Whether the host forwards IPv4 packets.
    pub ipv4_forwarding: bool,
    /// Whether the engine is in a swarm.
    #[serde(default)]
    pub in_swarm: bool,
    /// Whether containers keep running while the engine is stopped.
    #[serde(default)]
    pub live_restore: bool,
    /// Networks that have IPv4 subnets.
    pub networks: Vec<EngineNetwork>,
}

/// A network of an engine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct EngineNetwork {
    /// The network's name.
    pub name: String,
    /// The network's driver, such as `bridge`.
    pub driver: String,
    /// The network's IPv4 subnets.
    pub subnets: Vec<Ipv4Net>,
    /// The options of the network's driver.
    #[serde(default)]
    pub options: BTreeMap<String, String>,
}

/// Returns the directory with the images and containers of an engine, if it reports one.
///
/// # Errors
/// [`Unavailable`](arpanet_core::ErrorKind::Unavailable) if the engine does not respond.
pub async fn data_root(config: &DockerConfig) -> Result<Option<PathBuf>> {
    let client = EngineClient::new(config.socket.clone());
    let info: SystemInfo = client.get_json("/info").await?;
    Ok(info.docker_root_dir.map(PathBuf::from))
}

/// Returns the names of the running containers whose log files can grow without a limit, which is Docker's default.
///
/// # Errors
/// [`Unavailable`](arpanet_core::ErrorKind::Unavailable) if the engine does not respond.
pub async fn containers_with_unlimited_logs(config: &DockerConfig) -> Result<Vec<String>> {
    let (client, mut names) = (EngineClient::new(config.socket.clone()), Vec::new());
    for listed in client.get_list::<Value>("/containers/json").await? {
        let path = format!(
            "/containers/{}/json",
            listed["Id"].as_str().unwrap_or_default()
        );
        // The container can have been removed since the list.
        let inspected: Value = client.get_json(&path).await.unwrap_or_default();
        let name = inspected["Name"]
            .as_str()
            .unwrap_or_default()
            .trim_start_matches('/');
        let log = &inspected["HostConfig"]["LogConfig"];
        let has_limit = log["Config"]["max-size"]
            .as_str()
            .is_some_and(|size| size != "-1");
        if log["Type"] == "json-file" && !has_limit && !name.starts_with(label::KEEPER_PREFIX) {
            names.push(name.to_owned());
        }
    }
    names.sort();
    Ok(names)
}

impl EngineInfo {
    /// Requests the properties from the engine.
    ///
    /// # Errors
    /// [`Unavailable`](arpanet_core::ErrorKind::Unavailable) if the engine does not respond.
    pub async fn fetch(config: &DockerConfig) -> Result<Self> {
        let client = EngineClient::new(config.socket.clone());
        let info: SystemInfo = client.get_json("/info").await?;
        let version = client.query(async |docker| docker.version().await).await?;
        let mut components = version.components.into_iter().flatten();
        let networks: Vec<Network> = client.get_list("/networks").await?;
        let networks = networks.into_iter().map(|network| EngineNetwork {
            name: network.name.unwrap_or_default(),
            driver: network.driver.unwrap_or_default(),
            options: network.options.into_iter().flatten().collect(),
            subnets: network
                .ipam
                .and_then(|ipam| ipam.config)
                .unwrap_or_default()
                .into_iter()
                .filter_map(|pool| pool.subnet?.parse().ok())
                .collect(),
        });
        Ok(Self {
            version: info.server_version.unwrap_or_default(),
            is_podman: components.any(|component| component.name.starts_with("Podman")),
            storage_driver: info.driver.unwrap_or_default(),
            cgroup_driver: info
                .cgroup_driver
                .map_or_else(String::new, |driver| driver.to_string()),
            in_swarm: info
                .swarm
                .and_then(|swarm| swarm.local_node_state)
                .is_some_and(|state| {
                    state != LocalNodeState::INACTIVE && state != LocalNodeState::EMPTY
                }),
            live_restore: info.live_restore_enabled.unwrap_or_default(),
            ipv4_forwarding: info.ipv4_forwarding.unwrap_or(true),
            networks: networks
                .filter(|network| !network.subnets.is_empty())
                .collect(),
        })
    }
}
