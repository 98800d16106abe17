//! Snapshots of all data in Consul, in the format of `consul snapshot`.

use std::collections::BTreeMap;

use arpanet_core::Result;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::json;

use crate::client::ConsulClient;
use crate::config::ConsulConfig;

/// Returns a snapshot of up to 256 MiB. It comes from the leader, or from any server if there is no leader.
///
/// # Errors
/// [`Unavailable`](arpanet_core::ErrorKind::Unavailable) if no server has data to return, and
/// [`Timeout`](arpanet_core::ErrorKind::Timeout) after [`request_timeout_ms`](ConsulConfig::request_timeout_ms).
pub async fn save_snapshot(config: &ConsulConfig) -> Result<Bytes> {
    let client = ConsulClient::new(config)?;
    let mut request = client.http.get("/v1/snapshot");
    if !client.has_leader().await? {
        request = request.param("stale", "");
    }
    Ok(request.fetch_bytes().await?.value.into())
}

/// Replaces all data in Consul with a snapshot. Sessions end. A second call does the same again, and a cancelled one can still
/// take effect.
///
/// # Errors
/// [`Unavailable`](arpanet_core::ErrorKind::Unavailable) without a leader. The data is unchanged if Consul rejects the snapshot.
pub async fn restore_snapshot(config: &ConsulConfig, snapshot: Bytes) -> Result<()> {
    let client = ConsulClient::new(config)?;
    client
        .http
        .put("/v1/snapshot")
        .body(snapshot)
        .send()
        .await?;
    remove_replaced_nodes(&client).await
}

/// An agent in `/v1/agent/members` or in `/v1/catalog/nodes`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct NamedAgent {
    #[serde(alias = "Node")]
    name: String,
    /// Only in the catalog.
    #[serde(default, rename = "ID")]
    id: String,
    /// Only in Serf.
    #[serde(default)]
    tags: BTreeMap<String, String>,
}

/// Removes the nodes from the catalog whose name now belongs to an agent with another id.
///
/// Such a node is healthy in the snapshot. Consul would reserve its name forever, and reject all registrations of the new agent.
async fn remove_replaced_nodes(client: &ConsulClient) -> Result<()> {
    let list = |path| client.http.get(path).retry().fetch::<Vec<NamedAgent>>();
    let members = list("/v1/agent/members").await?.value;
    for node in list("/v1/catalog/nodes").await?.value {
        let member = members.iter().find(|member| member.name == node.name);
        let current_id = member.and_then(|member| member.tags.get("id"));
        if current_id.is_some_and(|id| *id != node.id) {
            let request = client.http.put("/v1/catalog/deregister").retry();
            request.json(json!({ "Node": node.name })).send().await?;
        }
    }
    Ok(())
}
