//! The labels that the endpoint writes, and those of Compose that it reads.

use serde_json::Value;

use crate::json::Json;

/// A random value for each creation.
pub(crate) const ID: &str = "arpanet.placement.id";
/// The name of the container's node.
pub(crate) const NODE: &str = "arpanet.placement.node";
/// Containers with the same value are spread over the nodes.
pub(crate) const GROUP: &str = "arpanet.placement.group";
/// The fixed ports of the host. Engines list only those of running containers.
pub(crate) const PORTS: &str = "arpanet.placement.ports";

pub(crate) const PROJECT: &str = "com.docker.compose.project";
pub(crate) const SERVICE: &str = "com.docker.compose.service";
/// Compose recreates a container whose value differs from that of its file.
pub(crate) const CONFIG_HASH: &str = "com.docker.compose.config-hash";

/// Returns the name of a listed container. Its other names are those of links.
pub(crate) fn container_name(container: &Value) -> &str {
    let names = container["Names"].items().iter();
    let mut names = names.map(|name| name.text().trim_start_matches('/'));
    names.find(|name| !name.contains('/')).unwrap_or_default()
}
