//! Waits for the copies that all engines have of each cluster network.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use arpanet_core::NodeAddr;
use ipnet::Ipv4Net;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::docker::{Container, Json, NETWORK_DRIVER};
use crate::error::{Error, Fault, Optional, Result};
use crate::transport::{ClusterLock, Engine, Nodes, Request, Site};

/// Time in which the cluster gets a network of an engine, or an engine one of the cluster.
const SYNC_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Options of a bridge that are true of every cluster network.
const TRUE_OPTIONS: [&str; 2] = [
    "com.docker.network.bridge.enable_icc",
    "com.docker.network.bridge.enable_ip_masquerade",
];

/// The engines that have a network which is no cluster network.
#[derive(Debug, Default)]
pub(crate) struct LocalNetwork {
    pub(crate) nodes: BTreeSet<NodeAddr>,
    /// The [setting](bridge_feature) that has made it a bridge.
    pub(crate) bridge_feature: Option<String>,
}

impl LocalNetwork {
    pub(crate) async fn find(nodes: &Nodes, name: &str) -> Result<Self> {
        let mut copies = copies_of(nodes, name).await?;
        // Engines retain a removed cluster network for their containers. A bridge with its name is another network.
        if copies.iter().any(|(_, copy)| is_cluster_copy(copy)) {
            copies.retain(|(_, copy)| is_cluster_copy(copy));
        }
        let first = copies.first().map(|(_, copy)| copy);
        let bridge = first.filter(|copy| copy["Driver"] == "bridge");
        Ok(Self {
            bridge_feature: bridge.and_then(bridge_feature),
            nodes: copies.iter().map(|(engine, _)| engine.node).collect(),
        })
    }
}

/// Whether an engine's network is its copy of a cluster network.
pub(crate) fn is_cluster_copy(network: &Value) -> bool {
    network["Driver"] == NETWORK_DRIVER
}

pub(crate) async fn copies_of(nodes: &Nodes, name: &str) -> Result<Vec<(Engine, Value)>> {
    let inspection = Request::get(format!("/networks/{name}"));
    Ok(nodes.ask_all(&inspection).await?.found)
}

/// Returns a removed network to all engines, if some of them retain it for their containers. After a failure, it stays on those.
pub(crate) async fn revive(site: &Site, name: &str) -> Result<()> {
    if site.is_cluster_network(name) || site.cluster.plumbing().retained_subnet(name).is_none() {
        return Ok(());
    }
    let _lock = site.lock(ClusterLock::Network(name.to_owned())).await?;
    let nodes = site.nodes();
    let copies = copies_of(&nodes, name).await?;
    let mut lacking = nodes.with(|info| !info.is_podman);
    lacking.retain(|node| copies.iter().all(|(engine, _)| engine.node != *node));
    if let Some((_, retained)) = copies.iter().find(|(_, copy)| is_cluster_copy(copy))
        && let Some(target) = lacking.into_iter().find_map(|node| nodes.engine(node))
        && !site.is_cluster_network(name)
    {
        let fields = "Name Driver IPAM Internal Attachable Labels Options".split(' ');
        let body = Value::from_iter(fields.map(|field| (field, retained[field].clone())));
        let request = Request::post("/networks/create").json(&body);
        target.json(request).await?;
        wait_for_cluster(site, name).await?;
    }
    Ok(())
}

/// Creates a cluster network through the engine of another node, for a node that has no room to store it.
pub(crate) async fn create_on(
    site: &Site,
    engine: &Engine,
    name: &str,
    labels: &BTreeMap<String, String>,
) -> Result<()> {
    let ipam = json!({"Driver": NETWORK_DRIVER});
    let body = json!({"Name": name, "Driver": NETWORK_DRIVER, "IPAM": ipam, "Labels": labels});
    engine
        .json(Request::post("/networks/create").json(&body))
        .await?;
    wait_for_cluster(site, name).await
}

/// Waits until the cluster has a network that an engine has created.
pub(crate) async fn wait_for_cluster(site: &Site, name: &str) -> Result<()> {
    let added = async {
        while !site.is_cluster_network(name) {
            sleep(POLL_INTERVAL).await;
        }
    };
    let added = timeout(SYNC_TIMEOUT, added).await;
    added.map_err(|_| missing(name, "the cluster"))
}

/// Waits until an engine has its copy of a network. Returns at once for a network that the cluster does not have.
pub(crate) async fn wait_on(site: &Site, engine: &Engine, name: &str) -> Result<()> {
    let copied = async {
        while let Some(network) = site.cluster.plumbing().engine_network(name) {
            let subnet = network.net.to_string();
            if engine.networks.get(name).is_some_and(|seen| seen == subnet) {
                break;
            }
            let inspection = engine.get(&format!("/networks/{name}")).await;
            if subnet_of(&inspection.unless(Fault::NotFound)?.unwrap_or_default()) == subnet {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    let copied = timeout(SYNC_TIMEOUT, copied).await;
    copied.map_err(|_| missing(name, &engine.name))?
}

/// Notes a copy that an engine has just reported. Compose inspects its networks right before it creates containers.
pub(crate) fn note_copy(engine: &Engine, copy: &Value) {
    let (name, subnet) = (copy["Name"].text(), subnet_of(copy));
    engine.networks.insert(name.to_owned(), subnet.to_owned());
}

fn subnet_of(copy: &Value) -> &str {
    copy["IPAM"]["Config"][0]["Subnet"].text()
}

fn missing(network: &str, place: &str) -> Error {
    Error::conflict(format!("{place} has not received the network {network}"))
        .with_hint("arpanet2 networks shows the reason")
}

/// Connects an inspected, stopped container to its cluster networks again. Returns false if it has none.
///
/// After a prune, the engine gets a new copy of a network that is still in use. The container has the id of the earlier copy.
pub(crate) async fn reconnect(site: &Site, engine: &Engine, container: &Container) -> Result<bool> {
    let mut endpoints = container.endpoints();
    endpoints.retain(|name, _| site.is_cluster_network(name));
    for (name, endpoint) in &endpoints {
        engine.networks.remove(name);
        wait_on(site, engine, name).await?;
        // The engine can refuse a network that the container still has.
        let _ = engine.connect(container.id(), name, endpoint).await;
    }
    Ok(!endpoints.is_empty())
}

pub(crate) fn has_default_ipam(body: &Value) -> bool {
    ["", "default"].contains(&body.field("IPAM").field("Driver").text())
}

/// Returns a setting that only a bridge network can have.
pub(crate) fn bridge_feature(body: &Value) -> Option<String> {
    let ipam = body.field("IPAM");
    let subnets = ipam.field("Config").items().iter();
    let subnets: Vec<&str> = subnets.map(|pool| pool.field("Subnet").text()).collect();
    let is_foreign = |subnet: &&&str| match subnet.parse::<Ipv4Net>() {
        Ok(net) => !arpanet_core::addr::OVERLAY.contains(&net),
        Err(_) => subnet.contains(':'),
    };
    let is_true = |(name, value): &(&String, &Value)| {
        TRUE_OPTIONS.contains(&name.as_str()) && *value == "true"
    };
    let options = body.field("Options").entries();
    let options = options.filter(|option| !is_true(option));
    let mut options = options.chain(ipam.field("Options").entries());
    if let Some(subnet) = subnets.iter().find(is_foreign) {
        Some(format!(
            "the subnet {subnet}, which is outside of 10.0.0.0/8"
        ))
    } else if let Some((name, _)) = options.next() {
        Some(format!("the option {name}"))
    } else if body.field("EnableIPv6") == true {
        Some("IPv6".to_owned())
    } else if subnets.len() > 1 {
        Some("several subnets".to_owned())
    } else if !has_default_ipam(body) && ipam.field("Driver") != NETWORK_DRIVER {
        Some("other IPAM drivers".to_owned())
    } else {
        (body.field("ConfigOnly") == true).then(|| "--config-only".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_a_bridge_only_for_settings_that_need_one() {
        for body in [
            json!({"IPAM": null, "Options": {}, "Internal": true, "EnableIPv6": false}),
            json!({"IPAM": {"Driver": "default", "Config": [{"Subnet": "10.5.0.0/24"}]}}),
            json!({"Options": {"com.docker.network.bridge.enable_icc": "true"}}),
        ] {
            assert_eq!(bridge_feature(&body), None, "{body}");
        }
        for body in [
            json!({"IPAM": {"Config": [{"Subnet": "172.28.0.0/16"}]}}),
            json!({"IPAM": {"Config": [{"Subnet": "fd00::/64"}]}}),
            json!({"Options": {"com.docker.network.bridge.enable_icc": "false"}}),
            json!({"enableipv6": true}),
        ] {
            assert!(bridge_feature(&body).is_some(), "{body}");
        }
    }
}
