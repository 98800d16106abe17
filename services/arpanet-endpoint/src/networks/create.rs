//! Creates a cluster network in place of a bridge network.

use std::time::Duration;

use hyper::StatusCode;
use ipnet::Ipv4Net;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::{DRIVER, cluster_id, drivers};
use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::json::Json;
use crate::locks;
use crate::request::ApiRequest;
use crate::response::{self, Response};

/// The time limit for a new network to spread from an engine to the cluster, or from the cluster to
/// an engine.
const SYNC_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Options of a bridge whose value `true` describes every cluster network, so that this value needs
/// no bridge.
const TRUE_OPTIONS: [&str; 2] = [
    "com.docker.network.bridge.enable_icc",
    "com.docker.network.bridge.enable_ip_masquerade",
];

pub(super) async fn create(context: &Context, mut request: ApiRequest) -> ApiResult<Response> {
    let mut body = request.take_json().await?;
    let (name, nodes) = (body.field("Name").text().to_owned(), context.nodes());
    let _lock = locks::lock(context, [format!("network {name}")].into()).await;
    let existing = ApiRequest::get(format!("/networks/{name}"));
    let existing = nodes.ask_all(&existing).await?.found;
    let is_predefined = ["bridge", "host", "none"].contains(&name.as_str());
    let has_name = |(_, network): &(Engine, Value)| network["Name"] == name.as_str();
    if !is_predefined && existing.iter().any(has_name) {
        let message = format!("network with name {name} already exists");
        return Err(ApiError::conflict(message));
    }
    let local = nodes.0.get(&context.local.node);
    let local = local.and_then(|node| node.info());
    let mut warning = None;
    if ["", "bridge"].contains(&body.field("Driver").text()) {
        let is_podman = local.is_some_and(|info| info.is_podman);
        match bridge_feature(&body).or(is_podman.then(|| "Podman".to_owned())) {
            Some(feature) => warning = Some(feature),
            None => drivers::replace_driver(&mut body),
        }
    }
    let is_cluster_network = body.field("Driver") == DRIVER;
    if is_cluster_network && has_default_ipam(&body) {
        drivers::replace_ipam_driver(&mut body);
    }
    let mut created = context.local.json(request.json(&body)).await?;
    if let Some(feature) = warning {
        let node = &context.local.name;
        let text = format!(
            "the network {name} and its containers stay on {node}, because cluster networks do not support {feature}"
        );
        *created.field_mut("Warning") = text.into();
    }
    if is_cluster_network {
        *created.field_mut("Id") = wait_for_id(context, &name).await?.into();
    }
    Ok(response::json(StatusCode::CREATED, &created))
}

/// Creates a removed network again on all engines, if some engines still retain it for their
/// containers. After a failure, only those engines have the network.
pub(crate) async fn revive(context: &Context, name: &str) -> ApiResult<()> {
    let (cluster, nodes) = (&context.cluster, context.nodes());
    if cluster.engine_network(name).is_some() || cluster.retained_subnet(name).is_none() {
        return Ok(());
    }
    let _lock = locks::lock(context, [format!("network {name}")].into()).await;
    let inspection = ApiRequest::get(format!("/networks/{name}"));
    let copies = nodes.ask_all(&inspection).await?.found;
    let mut lacking = nodes.iter().filter(|node| {
        node.info().is_some_and(|info| !info.is_podman)
            && copies.iter().all(|(engine, _)| engine.node != node.address)
    });
    let retained = copies.iter().find(|(_, copy)| copy["Driver"] == DRIVER);
    let target = lacking.find_map(|node| node.engine.as_ref());
    if let Some(((_, retained), target)) = retained.zip(target)
        && cluster.engine_network(name).is_none()
    {
        let fields = [
            "Name",
            "Driver",
            "IPAM",
            "Internal",
            "Attachable",
            "Labels",
            "Options",
        ];
        let body = Value::from_iter(fields.map(|field| (field, retained[field].clone())));
        let creation = ApiRequest::post("/networks/create").json(&body);
        target.json(creation).await?;
        wait_for_id(context, name).await?;
    }
    Ok(())
}

/// Waits until the cluster has a network that an engine has created.
async fn wait_for_id(context: &Context, name: &str) -> ApiResult<String> {
    let added = async {
        loop {
            let network = context.cluster.engine_network(name);
            match network.and(cluster_id(context, name)) {
                Some(id) => return id,
                None => sleep(POLL_INTERVAL).await,
            }
        }
    };
    let id = timeout(SYNC_TIMEOUT, added).await;
    id.map_err(|_| missing(name, "the cluster"))
}

fn has_default_ipam(body: &Value) -> bool {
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
    } else if !has_default_ipam(body) && ipam.field("Driver") != DRIVER {
        Some("other IPAM drivers".to_owned())
    } else {
        (body.field("ConfigOnly") == true).then(|| "--config-only".to_owned())
    }
}

/// Waits until an engine has its copy of a network. Returns at once for a network that the cluster does not have.
pub(crate) async fn wait_on(context: &Context, engine: &Engine, name: &str) -> ApiResult<()> {
    let copied = async {
        while let Some(network) = context.cluster.engine_network(name) {
            let inspection = ApiRequest::get(format!("/networks/{name}"));
            match engine.json(inspection).await {
                Ok(copy) if copy["IPAM"]["Config"][0]["Subnet"] == network.net.to_string() => break,
                Err(error) if !error.is_not_found() => return Err(error),
                _ => sleep(POLL_INTERVAL).await,
            }
        }
        Ok(())
    };
    let copied = timeout(SYNC_TIMEOUT, copied).await;
    copied.map_err(|_| missing(name, &engine.name))?
}

fn missing(network: &str, place: &str) -> ApiError {
    ApiError::conflict(format!("{place} has not received the network {network}"))
        .with_hint("arpanet2 networks shows the reason")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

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
