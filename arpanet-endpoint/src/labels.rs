//! The labels that the endpoint writes, and those of Compose that it reads.

use arpanet_core::label;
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

/// The settings of a container of `arpanet2 run`, as JSON.
pub(crate) const SPEC: &str = "arpanet.spec";

pub(crate) const PROJECT: &str = "com.docker.compose.project";
pub(crate) const SERVICE: &str = "com.docker.compose.service";
pub(crate) const NUMBER: &str = "com.docker.compose.container-number";
/// `True` for a container of `compose run`.
const ONE_OFF: &str = "com.docker.compose.oneoff";
/// Compose recreates a container whose value differs from that of its file.
pub(crate) const CONFIG_HASH: &str = "com.docker.compose.config-hash";

/// Returns the name of a listed container. Its other names are those of links.
pub(crate) fn container_name(container: &Value) -> &str {
    let names = container["Names"].items().iter();
    let mut names = names.map(|name| name.text().trim_start_matches('/'));
    names.find(|name| !name.contains('/')).unwrap_or_default()
}

/// Returns the value of [`ID`], or the id of a container that no endpoint has created.
pub(crate) fn key<'a>(labels: &'a Value, id: &'a str) -> &'a str {
    labels[ID].as_str().unwrap_or(id)
}

pub(crate) fn is_container_id(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns the start of the id of the container that Compose replaces by the one with this name.
pub(crate) fn predecessor(name: &str) -> Option<&str> {
    let (id, _) = name.split_once('_')?;
    (id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(id)
}

/// Returns the name of a container's service, and its Compose project. A container that has only ingress ports is its own service.
pub(crate) fn service(container: &str, labels: &Value) -> Option<(String, Option<String>)> {
    let text = |name: &str| labels[name].text().trim();
    // Each container of an image that Compose has built inherits the project and the service, but not the hash.
    let is_of_compose = [PROJECT, SERVICE, CONFIG_HASH]
        .iter()
        .all(|it| !text(it).is_empty());
    let of_spec = service_of_spec(labels);
    match (
        text(ONE_OFF),
        of_spec.as_deref().unwrap_or(text(label::SERVICE)),
    ) {
        ("True", _) => None,
        _ if is_of_compose => Some((
            format!("{}/{}", text(PROJECT), text(SERVICE)),
            Some(text(PROJECT).to_owned()),
        )),
        (_, "") => (!text(label::INGRESS).is_empty()).then(|| (container.to_owned(), None)),
        (_, service) => Some((service.to_lowercase(), None)),
    }
}

/// Returns the service of a container of `arpanet2 run`.
pub(crate) fn service_of_spec(labels: &Value) -> Option<String> {
    let spec: Value = serde_json::from_str(labels[SPEC].as_str()?).ok()?;
    Some(spec["spec"]["service"]["name"].as_str()?.to_owned())
}
