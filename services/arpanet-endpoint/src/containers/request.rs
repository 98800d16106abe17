//! The request for a container, with everything that decides its node.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::label;
use serde_json::Value;

use super::ports::RequestedPorts;
use super::succession;
use crate::data::is_disposable;
use crate::error::{ApiError, ApiResult};
use crate::json::Json;
use crate::mounts::{self, Mount};
use crate::placement::Constraint;
use crate::version::ApiVersion;
use crate::{labels, paths};
use crate::{relocation, replacement};

const SUBPATH_VERSION: ApiVersion = ApiVersion(1, 45);

#[derive(Debug, Default)]
pub(crate) struct ContainerRequest {
    /// The JSON for the engine, with the fields that the endpoint does not know.
    pub(super) body: Value,
    pub(super) version: Option<ApiVersion>,
    /// The version without which an engine would ignore a setting that selects the container's data.
    pub(super) min_version: Option<ApiVersion>,
    pub(super) name: String,
    /// See [`paths::owner`].
    pub(super) owner: String,
    pub(super) image: String,
    pub(super) constraint: Constraint,
    /// The service of Compose or arpanet2, or else the image.
    pub(super) group: String,
    /// Empty without Compose.
    pub(super) project: String,
    /// Empty without Compose.
    pub(super) project_directory: String,
    pub(super) mounts: Vec<Mount>,
    pub(super) is_disposable: bool,
    pub(super) networks: BTreeSet<String>,
    /// The containers whose namespaces or volumes it uses.
    pub(super) containers: BTreeSet<String>,
    /// The containers that it links to, and their names in it.
    pub(super) links: BTreeMap<String, BTreeSet<String>>,
    pub(super) ports: RequestedPorts,
    /// The value of its label `arpanet.home`.
    pub(super) home: String,
    /// Whether a label or a variable gives it an address in the cluster.
    pub(super) has_address_label: bool,
    pub(super) uses_host_gateway: bool,
    /// The larger one of its limit and its reservation, in bytes.
    pub(super) memory: u64,
    /// Its limit, rounded up. An engine with fewer CPUs refuses it.
    pub(super) cpus: u64,
    /// Something for which the client expects the container on the entry node.
    pub(super) host_feature: Option<&'static str>,
    pub(super) keeps_engine_socket: bool,
    /// The order that its label `arpanet.update` requests.
    pub(super) starts_first: Option<bool>,
}

impl ContainerRequest {
    /// # Errors
    /// 400 for an invalid label.
    pub(super) fn parse(name: &str, version: Option<ApiVersion>, body: Value) -> ApiResult<Self> {
        let name = name.trim_start_matches('/');
        let (host, image) = (body.field("HostConfig"), body.field("Image").text());
        let label = |name: &str| body.field("Labels")[name].text().trim();
        let group = match (label(labels::SERVICE), label(label::SERVICE)) {
            ("", "") => image.to_owned(),
            ("", service) => service.to_owned(),
            (service, _) => format!("{}/{service}", label(labels::PROJECT)),
        };
        let socket = label(label::SOCKET)
            .trim_matches(['"', '\''])
            .to_lowercase();
        if !["", "cluster", "engine"].contains(&socket.as_str()) {
            let message = format!("{socket:?} is not a valid value of {}", label::SOCKET);
            return Err(ApiError::invalid(message).with_hint("use cluster or engine"));
        }
        let is_disposable = is_disposable(body.field("Labels")).ok_or_else(|| {
            let (value, name) = (label(label::DISPOSABLE), label::DISPOSABLE);
            ApiError::invalid(format!("{value:?} is not a valid value of {name}"))
                .with_hint("use true or false")
        })?;
        replacement::parse_timeout(body.field("Labels"))?;
        relocation::parse_failover(body.field("Labels"))?;
        let mut subpaths = host.field("Mounts").items().iter();
        let has_subpath =
            subpaths.any(|it| !it.field("VolumeOptions").field("Subpath").text().is_empty());
        let number = |name: &str| host.field(name).as_u64().unwrap_or_default();
        let mut extra_hosts = host.field("ExtraHosts").items().iter();
        let mut request = Self {
            starts_first: succession::parse_order(body.field("Labels"))?,
            ports: RequestedPorts::parse(&body)?,
            home: label(label::HOME).trim_matches(['"', '\'']).to_owned(),
            has_address_label: labels::requests_address(&body),
            uses_host_gateway: extra_hosts.any(|it| it.text().ends_with("host-gateway")),
            memory: number("Memory").max(number("MemoryReservation")),
            cpus: number("NanoCpus").div_ceil(1_000_000_000),
            project_directory: label(labels::WORKING_DIR).to_owned(),
            version,
            min_version: has_subpath.then_some(SUBPATH_VERSION),
            name: name.to_owned(),
            owner: paths::owner(name, body.field("Labels")),
            image: image.to_owned(),
            constraint: label(label::NODE).parse()?,
            group,
            project: label(labels::PROJECT).to_owned(),
            mounts: mounts::requested(&body),
            is_disposable,
            keeps_engine_socket: socket == "engine",
            ..Self::default()
        };
        request.add_namespaces(&body);
        Ok(Self { body, ..request })
    }

    /// Iterates over the names of its volumes.
    pub(super) fn volumes(&self) -> impl Iterator<Item = &str> {
        let volumes = self
            .mounts
            .iter()
            .filter(|it| !it.is_bind() && !it.source.is_empty());
        BTreeSet::from_iter(volumes.map(|it| it.source.as_str())).into_iter()
    }

    /// Iterates over the bind mounts whose content differs between hosts. Writable ones are first.
    pub(super) fn paths(&self) -> impl Iterator<Item = &Mount> {
        let paths = self
            .mounts
            .iter()
            .filter(|it| it.is_bind() && !mounts::is_on_every_host(&it.source));
        let writable = paths.clone().filter(|it| it.is_writable);
        writable.chain(paths.filter(|it| !it.is_writable))
    }

    fn add_namespaces(&mut self, body: &Value) {
        let host = body.field("HostConfig");
        for field in ["NetworkMode", "PidMode", "IpcMode", "UTSMode", "Cgroup"] {
            let mode = host.field(field).text();
            let container = mode.strip_prefix("container:");
            self.containers.extend(container.map(str::to_owned));
            if mode == "host" {
                self.host_feature = Some("a namespace of the host");
            }
        }
        if ["Devices", "DeviceRequests"]
            .iter()
            .any(|it| !host.field(it).items().is_empty())
        {
            self.host_feature = Some("a device");
        }
        let endpoints = body.field("NetworkingConfig").field("EndpointsConfig");
        let networks = endpoints.entries().map(|(name, _)| name.as_str());
        let networks = networks
            .chain([host.field("NetworkMode").text()])
            .filter(|name| {
                !["", "default", "bridge", "host", "none"].contains(name) && !name.contains(':')
            });
        self.networks = networks.map(str::to_owned).collect();
        let links = endpoints.entries().map(|(_, it)| it.field("Links"));
        let links = links.chain([host.field("Links")]).flat_map(Json::items);
        for link in links.map(Json::text) {
            let (target, alias) = link.split_once(':').unwrap_or((link, link));
            let aliases = self.links.entry(target.to_owned()).or_default();
            aliases.insert(alias.to_owned());
        }
        let sources = host.field("VolumesFrom").items().iter();
        let sources = sources.filter_map(|it| it.text().split(':').next());
        self.containers.extend(sources.map(str::to_owned));
    }

    /// Whether the container can be on another node than one that it links to, given the target's name and service.
    ///
    /// These resolve on all nodes of a network. Compose also adds `[PROJECT-]SERVICE-NUMBER` with the number of the linking container,
    /// which does not identify the target.
    pub(super) fn reaches_from_any_node(&self, target: &str, name: &str, service: &str) -> bool {
        let is_known = |alias: &String| {
            let short = alias.strip_prefix(&format!("{}-", self.project));
            let numbered = short.unwrap_or(alias).rsplit_once('-');
            [name, service].contains(&alias.as_str())
                || numbered.is_some_and(|it| it.0 == service && it.1.parse::<u32>().is_ok())
        };
        let mut aliases = self.links.get(target).into_iter().flatten();
        !self.networks.is_empty() && !self.containers.contains(target) && aliases.all(is_known)
    }

    /// Empty without Compose.
    pub(super) fn config_hash(&self) -> &str {
        self.body.field("Labels")[labels::CONFIG_HASH].text()
    }

    /// Returns the start of the id of the container that Compose is replacing.
    pub(super) fn predecessor(&self) -> Option<&str> {
        labels::predecessor(&self.name).filter(|_| !self.project.is_empty())
    }

    /// Returns the name for messages, without the prefix of a replacement.
    pub(super) fn shown_name(&self) -> &str {
        match self.predecessor() {
            Some(id) => &self.name[id.len() + 1..],
            None if self.name.is_empty() => "the container",
            None => &self.name,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn finds_everything_that_ties_a_container() {
        let body = json!({
            "Image": "web",
            "Labels": {labels::PROJECT: "shop", labels::SERVICE: "web"},
            "HostConfig": {
                "Binds": ["data:/data", "/srv/a.conf:/a:ro", "/etc/localtime:/etc/localtime"],
                "NetworkMode": "shop_front",
                "PidMode": "container:a",
                "VolumesFrom": ["b:ro"],
            },
            "NetworkingConfig": {"EndpointsConfig": {"shop_back": {"Links": ["c:alias", "d:db", "d:db-2", "d:shop-db-2", "shop-e-1:e", "shop-e-1:e-1"]}}},
        });
        let found = ContainerRequest::parse("0123456789ab_shop-web-1", None, body).unwrap();
        assert_eq!(found.predecessor(), Some("0123456789ab"));
        assert_eq!(
            (found.group.as_str(), found.host_feature),
            ("shop/web", None)
        );
        let links = [("c", "c"), ("d", "db"), ("shop-e-1", "e"), ("a", "a")];
        let is_free = links.map(|(name, service)| found.reaches_from_any_node(name, name, service));
        assert_eq!(is_free, [false, true, true, false]);
        assert_eq!(
            Vec::from_iter(found.paths().map(|it| &it.source)),
            ["/srv/a.conf"]
        );
        assert_eq!(Vec::from_iter(found.volumes()), ["data"]);
        assert_eq!(Vec::from_iter(found.containers), ["a", "b"]);
        assert_eq!(Vec::from_iter(found.networks), ["shop_back", "shop_front"]);
    }
}
