//! The labels that the endpoint writes, and those of Compose that it reads.

use std::time::SystemTime;

use arpanet_core::label;
use arpanet_core::replacement::Suffix;
use serde_json::Value;

use crate::json::Json;

/// A value that differs for each creation; see [`new_id`].
pub(crate) const ID: &str = "arpanet.placement.id";
/// The name of the container's node.
pub(crate) const NODE: &str = "arpanet.placement.node";
/// Containers with the same value are spread over the nodes.
pub(crate) const GROUP: &str = "arpanet.placement.group";
/// The fixed ports that the engine binds. Engines list only those of running containers.
pub(crate) const PORTS: &str = "arpanet.placement.ports";
/// The address of the home node of the container's project.
pub(crate) const HOME: &str = "arpanet.placement.home";
/// The larger one of the container's memory limit and reservation, in bytes.
pub(crate) const MEMORY: &str = "arpanet.placement.memory";
/// The [originals](crate::files::CopiedFiles) of the files that the container mounts as copies.
pub(crate) const FILES: &str = "arpanet.placement.files";
/// The [generation](crate::replacement::Generation) of a container that starts before its predecessor stops.
pub(crate) const GENERATION: &str = "arpanet.placement.generation";
/// The parts of the client's request that the engine has not received.
pub(crate) const REQUEST: &str = "arpanet.placement.request";
/// The ids by which clients can still know a container that has moved or was restored, separated by commas.
pub(crate) const FORMER_IDS: &str = "arpanet.placement.former-ids";
/// Marks a [keeper](crate::pruning::keepers). It lacks the usual prefix, so that runtimes ignore the container.
pub(crate) const KEEPER: &str = "arpanet2.keeper";
/// Marks a [staging volume](crate::volumes::disk::LocalVolume::stage).
pub(crate) const TRANSFER: &str = "arpanet.placement.transfer";

/// The settings of a container of `arpanet2 run`, as JSON.
pub(crate) const SPEC: &str = "arpanet.spec";

pub(crate) const PROJECT: &str = "com.docker.compose.project";
pub(crate) const SERVICE: &str = "com.docker.compose.service";
pub(crate) const NUMBER: &str = "com.docker.compose.container-number";
/// The project's directory on the host of the client.
pub(crate) const WORKING_DIR: &str = "com.docker.compose.project.working_dir";
/// The paths of the project's compose files, separated by commas.
pub(crate) const CONFIG_FILES: &str = "com.docker.compose.project.config_files";
/// `True` for a container of `compose run`.
pub(crate) const ONE_OFF: &str = "com.docker.compose.oneoff";
/// Compose recreates a container whose value differs from that of its file.
pub(crate) const CONFIG_HASH: &str = "com.docker.compose.config-hash";
/// The same, for the id of its image.
pub(crate) const IMAGE: &str = "com.docker.compose.image";

/// Returns a value for [`ID`]: the nanoseconds since 1970 and a random number, in hexadecimal digits.
pub(crate) fn new_id() -> String {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    format!("{:016x}{:08x}", now.as_nanos(), rand::random::<u32>())
}

/// Returns `None` for an id of version 0.1.2, which has 16 random digits.
pub(crate) fn time_of_id(id: &str) -> Option<u64> {
    u64::from_str_radix(id.get(..16).filter(|_| id.len() == 24)?, 16).ok()
}

/// Returns `None` for an invalid value of a boolean label. An empty one is false.
pub(crate) fn parse_flag(text: &str) -> Option<bool> {
    match text
        .trim()
        .trim_matches(['"', '\''])
        .to_lowercase()
        .as_str()
    {
        "true" | "yes" | "1" => Some(true),
        "false" | "no" | "0" | "" => Some(false),
        _ => None,
    }
}

pub(crate) fn is_one_off(labels: &Value) -> bool {
    labels[ONE_OFF] == "True"
}

/// Whether the `Labels` or the `Env` of a container give it an address in the cluster, without a network of Docker.
pub(crate) fn requests_address(settings: &Value) -> bool {
    let mut variables = settings.field("Env").items().iter();
    [label::NET, label::IP]
        .iter()
        .any(|it| settings.field("Labels")[it].is_string())
        || variables.any(|it| it.text().starts_with(label::WEAVE_CIDR))
}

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
        (_, "") => (!text(label::INGRESS).is_empty())
            .then(|| (Suffix::split(container).0.to_owned(), None)),
        (_, service) => Some((service.to_lowercase(), None)),
    }
}

/// Returns the service of a container of `arpanet2 run`.
pub(crate) fn service_of_spec(labels: &Value) -> Option<String> {
    let spec: Value = serde_json::from_str(labels[SPEC].as_str()?).ok()?;
    Some(spec["spec"]["service"]["name"].as_str()?.to_owned())
}
