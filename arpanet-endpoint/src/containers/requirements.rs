//! Reads from the request for a container what decides its node.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::label;
use serde_json::Value;

use crate::error::{ApiError, ApiResult};
use crate::json::Json;
use crate::placement::Constraint;
use crate::{labels, mounts};

/// A range with more ports is not checked for conflicts.
const MAX_PORTS: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Requirements {
    pub(super) name: String,
    pub(super) image: String,
    pub(super) constraint: Constraint,
    /// The service of Compose or arpanet2, or else the image.
    pub(super) group: String,
    /// Empty without Compose.
    pub(super) project: String,
    pub(super) volumes: BTreeSet<String>,
    /// The bind mounts that exist only on the entry node.
    pub(super) paths: Vec<String>,
    pub(super) networks: BTreeSet<String>,
    /// The containers whose namespaces or volumes it uses.
    pub(super) containers: BTreeSet<String>,
    /// The containers that it links to, and their names in it.
    pub(super) links: BTreeMap<String, BTreeSet<String>>,
    /// The fixed ports of the host, such as `80/tcp`.
    pub(super) ports: BTreeSet<String>,
    /// Something for which the client expects the container on the entry node.
    pub(super) host_feature: Option<&'static str>,
    pub(super) keeps_engine_socket: bool,
}

impl Requirements {
    /// # Errors
    /// 400 for an invalid label.
    pub(super) fn of(name: &str, body: &Value) -> ApiResult<Self> {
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
        let (paths, volumes): (Vec<_>, Vec<_>) = mounts::sources(host)
            .map(str::to_owned)
            .partition(|source| source.starts_with('/'));
        let mut requirements = Self {
            name: name.trim_start_matches('/').to_owned(),
            image: image.to_owned(),
            constraint: label(label::NODE).parse()?,
            group,
            project: label(labels::PROJECT).to_owned(),
            volumes: volumes.into_iter().collect(),
            paths,
            keeps_engine_socket: socket == "engine",
            ..Self::default()
        };
        (requirements.paths).retain(|path| !mounts::is_on_every_host(path));
        requirements.add_namespaces(body);
        requirements.add_ports(host);
        Ok(requirements)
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

    fn add_ports(&mut self, host: &Value) {
        let mut has_random_port = host.field("PublishAllPorts") == true;
        for (port, bindings) in host.field("PortBindings").entries() {
            let protocol = port.split_once('/').map_or("tcp", |(_, protocol)| protocol);
            for binding in bindings.items() {
                match binding.field("HostPort").text().parse::<u16>() {
                    Ok(port @ 1..) if self.ports.len() < MAX_PORTS => {
                        self.ports.insert(format!("{port}/{protocol}"));
                    }
                    _ => has_random_port = true,
                }
                if !["", "0.0.0.0", "::"].contains(&binding.field("HostIp").text()) {
                    self.host_feature = Some("an address of the host");
                }
            }
        }
        // Testcontainers connects to such ports at the host of the endpoint. Compose users choose them to scale a service.
        if has_random_port && self.project.is_empty() {
            self.host_feature.get_or_insert("a random port");
        }
    }

    /// Returns the start of the id of the container that Compose is replacing.
    pub(super) fn predecessor(&self) -> Option<&str> {
        let (id, _) = self.name.split_once('_')?;
        let is_id = id.len() == 12 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        (is_id && !self.project.is_empty()).then_some(id)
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
                "PortBindings": {"80/tcp": [{"HostPort": "8080"}], "53/udp": [{"HostPort": ""}]},
            },
            "NetworkingConfig": {"EndpointsConfig": {"shop_back": {"Links": ["c:alias", "d:db", "d:db-2", "d:shop-db-2", "shop-e-1:e", "shop-e-1:e-1"]}}},
        });
        let found = Requirements::of("0123456789ab_shop-web-1", &body).unwrap();
        assert_eq!(found.predecessor(), Some("0123456789ab"));
        assert_eq!(
            (found.group.as_str(), found.host_feature),
            ("shop/web", None)
        );
        let links = [("c", "c"), ("d", "db"), ("shop-e-1", "e"), ("a", "a")];
        let is_free = links.map(|(name, service)| found.reaches_from_any_node(name, name, service));
        assert_eq!(is_free, [false, true, true, false]);
        assert_eq!(found.paths, ["/srv/a.conf"]);
        assert_eq!(Vec::from_iter(found.volumes), ["data"]);
        assert_eq!(Vec::from_iter(found.containers), ["a", "b"]);
        assert_eq!(Vec::from_iter(found.networks), ["shop_back", "shop_front"]);
        assert_eq!(Vec::from_iter(found.ports), ["8080/tcp"]);
    }

    #[test]
    fn keeps_a_random_port_on_the_entry_node_without_compose() {
        let body = json!({"HostConfig": {"PortBindings": {"80/tcp": [{"HostPort": ""}]}}});
        let found = Requirements::of("", &body).unwrap();
        assert_eq!(found.host_feature, Some("a random port"));
    }
}
