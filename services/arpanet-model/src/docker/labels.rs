//! The labels that the endpoint writes, and those of Compose that it reads.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;
use std::time::SystemTime;

use arpanet_core::ingress::{HomePorts, PublicPort};
use arpanet_core::{conventions, label};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{ContainerKey, ContainerKeyBuf, Json};

/// A value that differs for each creation; see [`new_id`].
pub const ID: &str = label::PLACEMENT_ID;
/// The name of the container's replica, if that has the form of a [temporary name](crate::model::temporary_name).
pub const REPLICA: &str = "arpanet.placement.replica";
/// The name of the container's node.
pub const NODE: &str = "arpanet.placement.node";
/// Containers with the same value are spread over the nodes.
pub const GROUP: &str = "arpanet.placement.group";
/// Separates the project from the value of [`label::GROUP`] in that of [`GROUP`].
pub const GROUP_MARK: &str = conventions::GROUP_MARK;
/// The fixed ports that the engine binds. Engines list only those of running containers.
pub const PORTS: &str = "arpanet.placement.ports";
/// The address of the home node of the container's project.
pub const HOME: &str = "arpanet.placement.home";
/// The larger one of the container's memory limit and reservation, in bytes.
pub const MEMORY: &str = "arpanet.placement.memory";
/// The [originals](crate::model::CopiedFiles) of the files that the container mounts as copies.
pub const FILES: &str = "arpanet.placement.files";
/// The [generation](crate::model::Generation) of a container that starts before its predecessor stops.
pub const GENERATION: &str = "arpanet.placement.generation";
/// The [command](crate::model::Caller) that has created the container.
pub const CALLER: &str = "arpanet.placement.caller";
/// The parts of the client's request that the engine has not received.
pub const REQUEST: &str = "arpanet.placement.request";
/// The ids by which clients can still know a container that has moved or was restored, separated by commas.
///
/// An item can also be a [temporary name](crate::model::temporary_name) that the engine has refused.
pub const FORMER_IDS: &str = "arpanet.placement.former-ids";
/// Marks an original and the containers that are [derived](crate::model::Workload::is_derived) from it. The value is the key of the original, a space, and its [family](crate::model::AnyContainer::family).
pub const ORIGINAL: &str = "arpanet.placement.original";
/// The keys of the sidecars that have moved with the container, separated by commas.
pub const SIDECARS: &str = "arpanet.placement.sidecars";
/// The services that `up --remove-orphans` has removed when it created the container for a new service, separated by commas.
pub const REPLACES: &str = "arpanet.placement.replaces";
/// The [condition](crate::model::Condition) of the crashed container that this one stands for, as JSON. It holds until a start or a stop.
pub const CRASH: &str = "arpanet.placement.crash";
/// The end of the name of a container that is set aside.
pub const ASIDE_SUFFIX: &str = ".set-aside";
/// Marks a keeper. It lacks the usual prefix, so that runtimes ignore the container.
pub const KEEPER: &str = label::KEEPER;
/// The start of the name of each keeper.
pub const KEEPER_PREFIX: &str = label::KEEPER_PREFIX;
/// Marks a staging volume.
pub const TRANSFER: &str = "arpanet.placement.transfer";

/// The settings of a container of `arpanet2 run`, as JSON.
pub const SPEC: &str = "arpanet.spec";
/// The seconds after which a command of the service API is stopped.
pub const TIMEOUT: &str = "arpanet.timeout";
/// The name of the job whose run the container is.
pub const JOB: &str = "arpanet.run-of-job";
/// The [disk space](arpanet_core::deployment::ServiceSpec::disk_bytes) that a service of `apply` may use on a node, in bytes.
pub const DISK_LIMIT: &str = "arpanet.disk-limit";

pub const COMPOSE_PREFIX: &str = conventions::COMPOSE_PREFIX;
pub const PROJECT: &str = "com.docker.compose.project";
pub const SERVICE: &str = "com.docker.compose.service";
pub const NUMBER: &str = "com.docker.compose.container-number";
/// The [dependencies](Dependency) of the container's service.
const DEPENDS_ON: &str = "com.docker.compose.depends_on";
/// Marks the container of a `pre_start` hook.
pub const HOOK: &str = "com.docker.compose.hook";
/// The name of a volume or a network within its project.
pub const VOLUME: &str = "com.docker.compose.volume";
pub const NETWORK: &str = "com.docker.compose.network";
/// The project's directory on the host of the client.
pub const WORKING_DIR: &str = "com.docker.compose.project.working_dir";
/// The paths of the project's compose files, separated by commas.
pub const CONFIG_FILES: &str = "com.docker.compose.project.config_files";
/// `True` for a container of `compose run`.
pub const ONE_OFF: &str = "com.docker.compose.oneoff";
/// Compose recreates a container whose value differs from that of its file.
pub const CONFIG_HASH: &str = "com.docker.compose.config-hash";
/// The same, for the id of its image.
pub const IMAGE: &str = "com.docker.compose.image";

/// No name in DNS is longer.
const MAX_SERVICE_BYTES: usize = 253;

/// The labels of containers that the endpoint reads, except for those of health checks and of proxies. No container [inherits](crate::model::image_labels) them.
///
/// A summary has them as far as they fit, so those that identify a container come first.
#[rustfmt::skip]
pub const READ: &[&str] = &[
    ID, PROJECT, SERVICE, NUMBER, CONFIG_HASH, ONE_OFF, label::REVISION, REPLICA, ORIGINAL, CALLER, GENERATION, NODE, GROUP, HOME, MEMORY,
    PORTS, label::PUBLISHED, label::PORTS_OF, REPLACES, FORMER_IDS, label::MODE, label::FAILOVER, label::UNHEALTHY, label::DISPOSABLE, label::SOCKET, label::UPDATE,
    label::SHAREABLE, label::UPDATE_MONITOR, label::PROXY, label::BACKUP, DISK_LIMIT, label::LEADER, label::GROUP_REPLACE,
    label::UPDATE_TIMEOUT, label::HOME, label::NODE, IMAGE, HOOK, DEPENDS_ON, label::INGRESS, label::SERVICE, label::GROUP, label::NET,
    label::IP, label::PORT, label::PLUGIN, TIMEOUT, JOB, WORKING_DIR, CONFIG_FILES,
    label::PLACEMENT, label::FORMER_ADDRESSES, FILES, REQUEST, SIDECARS, CRASH, SPEC, label::URL, label::URLS, label::CADDY, label::PROTOCOL, label::STICKY,
    label::BACKUP_PAUSE, label::BACKUP_KEEP, label::BACKUP_DUMP, label::BACKUP_LOAD, label::BACKUP_EXCLUDE,
];

/// Returns the nanoseconds since 1970.
pub fn now() -> u64 {
    let elapsed = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    elapsed.as_nanos().try_into().unwrap_or(u64::MAX)
}

/// Returns a value for [`ID`]: the nanoseconds since 1970 and a random number, in hexadecimal digits.
pub fn new_id() -> String {
    id_at(now())
}

/// Returns a [new id](new_id) as the key of a container.
pub fn new_key() -> ContainerKeyBuf {
    ContainerKeyBuf(new_id())
}

/// Same as [`new_id`], with another time.
pub fn id_at(time: u64) -> String {
    format!("{time:016x}{:08x}", rand::random::<u32>())
}

/// Returns `None` for an id in the [old format](crate::old_formats), which has no time.
pub fn time_of_id(key: &ContainerKey) -> Option<u64> {
    let id = key.as_str();
    u64::from_str_radix(id.get(..16).filter(|_| id.len() == 24)?, 16).ok()
}

/// Whether a value of [`GROUP`] comes from the label [`label::GROUP`], and not from a service or an image.
pub fn is_named_group(group: &str) -> bool {
    group.contains(GROUP_MARK)
}

pub fn is_container_id(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns the variable `WEAVE_CIDR` in the `Env` of a container, whether it has an effect or not.
pub(super) fn weave_cidr(config: &Value) -> Option<&str> {
    let mut variables = config.field("Env").texts();
    variables.find_map(|variable| variable.strip_prefix(label::WEAVE_CIDR)?.strip_prefix('='))
}

/// Whether the `Labels` or the `Env` of a container give it an address in the cluster, without a network of Docker.
pub(super) fn requests_address(config: &Value) -> bool {
    let labels = Labels(config.field("Labels"));
    labels.has(label::NET)
        || labels.has(label::IP)
        || (weave_cidr(config).is_some() && !labels.has_revision())
}

/// An item of `depends_on`. Compose adds one that restarts for the owner of a sidecar.
#[derive(Debug, Clone, Copy)]
pub struct Dependency<'a> {
    pub service: &'a str,
    pub awaits_health: bool,
    pub awaits_completion: bool,
    /// Whether Compose stops the container before it replaces the service.
    pub restarts: bool,
}

/// The labels of a container, a volume or an event.
#[derive(Debug, Clone, Copy)]
pub struct Labels<'a>(pub &'a Value);

impl<'a> Labels<'a> {
    /// Returns the value of a label, or an empty text.
    pub fn get(self, name: &str) -> &'a str {
        self.0[name].text()
    }

    /// Returns a value that a user has typed, without the spaces and quotes around it.
    pub fn setting(self, name: &str) -> &'a str {
        self.get(name).trim().trim_matches(['"', '\''])
    }

    /// Whether a label has a value. An empty one only overrides that of an image.
    pub fn has(self, name: &str) -> bool {
        !self.get(name).is_empty()
    }

    /// Whether a label exists, and is not blank.
    pub fn is_set(self, name: &str) -> bool {
        !self.get(name).trim().is_empty()
    }

    /// Iterates over the labels that are set, and have this name with or without a [port](label::split_port).
    pub fn by_port(self, name: &str) -> impl Iterator<Item = (&'a str, Option<u16>)> {
        self.0.entries().filter_map(move |(label, _)| {
            let (base, port) = label::split_port(label);
            (base == name && self.is_set(label)).then_some((label.as_str(), port))
        })
    }

    /// Whether it has [`label::URL`], with or without a port.
    pub fn requests_url(self) -> bool {
        self.by_port(label::URL).next().is_some()
    }

    pub fn parse<T: FromStr>(self, name: &str) -> Option<T> {
        self.get(name).parse().ok()
    }

    /// Reads a value in JSON.
    pub fn decode<T: DeserializeOwned>(self, name: &str) -> Option<T> {
        serde_json::from_str(self.get(name)).ok()
    }

    pub fn to_map(self) -> BTreeMap<String, String> {
        let labels = self.0.entries();
        BTreeMap::from_iter(labels.map(|(name, value)| (name.clone(), value.text().to_owned())))
    }

    /// Returns the labels with these names that have a value, for the parser of the cluster logic.
    pub fn select(self, names: &[&str]) -> BTreeMap<String, String> {
        let names = names.iter().filter(|name| self.is_set(name));
        BTreeMap::from_iter(names.map(|name| ((*name).to_owned(), self.get(name).to_owned())))
    }

    /// Whether the container with this name is a keeper. An image can give it the label, but not the name.
    pub fn mark_keeper(self, name: &str) -> bool {
        name.starts_with(KEEPER_PREFIX) && self.has(KEEPER)
    }

    /// Whether the container with this name is set aside.
    pub fn mark_aside(self, name: &str) -> bool {
        name.ends_with(ASIDE_SUFFIX) && self.has(PROJECT)
    }

    pub fn dependencies(self) -> impl Iterator<Item = Dependency<'a>> {
        self.of_compose(DEPENDS_ON).split(',').filter_map(|item| {
            let mut parts = item.split(':');
            let (service, condition) = (parts.next()?, parts.next()?);
            Some(Dependency {
                service,
                awaits_health: condition == "service_healthy",
                awaits_completion: condition == "service_completed_successfully",
                restarts: parts.next() == Some("true"),
            })
        })
    }

    /// Returns the two parts of [`ORIGINAL`].
    pub fn original(self) -> Option<(&'a ContainerKey, &'a str)> {
        let (key, family) = self.get(ORIGINAL).split_once(' ')?;
        Some((ContainerKey::new(key), family))
    }

    /// Returns the value of [`ID`], which is empty unless an endpoint has created the container.
    pub fn key(self) -> &'a ContainerKey {
        ContainerKey::new(self.get(ID))
    }

    /// Same as [`key`](Self::key), with the container's id in place of a missing label.
    pub fn key_or(self, id: &'a str) -> &'a ContainerKey {
        ContainerKey::new(if self.has(ID) { self.get(ID) } else { id })
    }

    /// Iterates over the items in [`FORMER_IDS`].
    pub fn former_ids(self) -> impl Iterator<Item = &'a str> {
        self.get(FORMER_IDS).split(',').filter(|id| !id.is_empty())
    }

    /// Iterates over the keys in [`SIDECARS`].
    pub fn sidecars(self) -> impl Iterator<Item = &'a ContainerKey> {
        let keys = self.get(SIDECARS).split(',');
        keys.filter(|key| !key.is_empty()).map(ContainerKey::new)
    }

    /// Whether it runs a single command or a hook in the name of a service.
    pub fn is_command(self) -> bool {
        self.is_one_off() || self.is_hook()
    }

    /// Whether it runs a hook of Compose. A replica can have that label from its image.
    pub fn is_hook(self) -> bool {
        self.is_set(HOOK) && !self.is_set(CONFIG_HASH) && !self.is_set(NUMBER)
    }

    pub fn is_one_off(self) -> bool {
        self.get(ONE_OFF) == "True"
    }

    /// Returns the name of the job whose run the container is. A replica can have that label from its image.
    pub fn job(self) -> Option<&'a str> {
        Some(self.get(JOB))
            .filter(|name| !name.is_empty() && self.is_one_off() && self.is_applied())
    }

    /// Returns the value of [`GROUP`] if the container was created with the label [`label::GROUP`]. An image cannot set that.
    pub fn membership(self) -> Option<&'a str> {
        Some(self.get(GROUP)).filter(|group| is_named_group(group))
    }

    /// Returns the [id](arpanet_core::leadership::Group::id) of its group if it has a leader check. Single commands and hooks are no members.
    pub fn led_group(self) -> Option<&'a str> {
        self.membership()
            .filter(|_| self.is_set(label::LEADER) && !self.is_command())
    }

    /// Whether the service API has created a container. One that inherits the label from an image has another hash.
    pub fn is_applied(self) -> bool {
        self.has_revision() && self.get(label::REVISION) == self.get(CONFIG_HASH)
    }

    /// Whether a container is [applied](Self::is_applied), or is derived from one that is. Its variables request no address.
    pub fn has_revision(self) -> bool {
        self.is_set(label::REVISION)
    }

    /// Whether `arpanet2 run` or a program has created a container on a chosen node, with the restart policy `always`.
    pub fn restarts_on_chosen_node(self) -> bool {
        let spec: Value = self.decode(SPEC).unwrap_or_default();
        spec["spec"]["restart"] == "always"
    }

    /// Returns the name with which a container is registered in discovery, by its label or by `arpanet2 run`.
    pub fn service(self) -> Option<String> {
        let spec: Value = self.decode(SPEC).unwrap_or_default();
        let name = spec["spec"]["service"]["name"].as_str();
        let name = name.unwrap_or(self.setting(label::SERVICE));
        (1..=MAX_SERVICE_BYTES)
            .contains(&name.len())
            .then(|| name.to_owned())
    }

    /// Returns the ports of a container on its home node.
    pub fn home_ports(self) -> Option<HomePorts> {
        self.parse(label::PUBLISHED)
    }

    /// Iterates over the ports in [`PORTS`].
    pub fn bound_ports(self) -> impl Iterator<Item = PublicPort> {
        self.get(PORTS).split(',').flat_map(str::parse)
    }

    /// Returns the ports that a container has in ingress, on its home node and in its engine.
    pub fn all_ports(self) -> BTreeSet<PublicPort> {
        let config = self.public_ports();
        let published = config.published.iter().flat_map(|home| &home.ports);
        let ingress = config.ingress.iter().map(|port| port.public());
        let forwarded = published.map(|port| port.public()).chain(ingress);
        forwarded.chain(self.bound_ports()).collect()
    }

    /// Returns the service of its project under whose name a container shares its ports. A renamed service keeps the earlier name for that.
    pub fn port_service(self) -> &'a str {
        let is_renamed = self.has(label::PORTS_OF);
        self.get(if is_renamed { label::PORTS_OF } else { SERVICE })
    }

    /// Whether two containers share their ports, because the service of one of them is a renamed form of the other's.
    pub fn has_ports_of(self, other: Labels<'_>) -> bool {
        (self.has(label::PORTS_OF) || other.has(label::PORTS_OF))
            && self.get(PROJECT) == other.get(PROJECT)
            && self.port_service() == other.port_service()
    }

    /// Reads the labels that define the public ports of a container.
    pub fn public_ports(self) -> label::LabelConfig {
        let labels = self.select(&[label::INGRESS, label::PUBLISHED, ONE_OFF]);
        label::parse(&labels, None)
    }
}
