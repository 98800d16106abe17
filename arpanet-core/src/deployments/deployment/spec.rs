//! The descriptions of services.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use derive_setters::Setters;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::application::UrlProtocol;
use crate::backup::BackupSpec;
use crate::job::{self, JobSpec};
use crate::network::Destination;
use crate::runtime::{ContainerSpec, NetRequest, Probe, PullRequest, validate_image_name};
use crate::{Error, ErrorKind, ExactName, Result, label, time_format};

/// A description of a service.
///
/// ```
/// use arpanet_core::deployment::ServiceSpec;
/// use arpanet_core::runtime::ContainerSpec;
/// let container = ContainerSpec::image("postgres:17").mount("data:/var/lib/postgresql/data".parse()?);
/// let database = ServiceSpec::new("shop/db", container).nodes("disk=ssd").file("/run/secrets/password", "Apples");
/// assert!(database.validate().is_ok());
/// # Ok::<(), arpanet_core::Error>(())
/// ```
#[derive(derive_more::Debug, Clone, Eq, Serialize, Deserialize, Setters)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[setters(strip_option)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ServiceSpec {
    /// `PROJECT/SERVICE`, with at most 75 letters, digits, `-` and `_` in all. Upper case counts as lower case.
    #[setters(skip)]
    pub name: String,
    /// Each replica. It needs an image, and has no name and at most one check.
    ///
    /// Without a named network, it joins `PROJECT_default`. The other containers of its networks reach it as `SERVICE`. A volume `NAME`
    /// is the volume `PROJECT_NAME` of the cluster. A replica restarts after each exit, unless its policy is `on-failure`.
    #[setters(skip)]
    pub container: ContainerSpec,
    /// The number of containers, at most 200. The default is 1.
    ///
    /// With 0, the service stops, and keeps its history, containers and volumes. A service that does not exist is not created.
    #[serde(default = "one_replica")]
    pub replicas: u32,
    /// Whether a replica without data starts on another node when its host is down. By default, the cluster's setting decides.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover: Option<bool>,
    /// The nodes on which replicas may run, as in the label `arpanet.node`: `disk=ssd,!node3`. The default allows all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[setters(into)]
    pub nodes: Option<String>,
    /// The check that only the leader of its group passes, such as `http:8008/primary`. The group's name and public ports lead only to that replica.
    ///
    /// The container's label `arpanet.group` has the name of the group, which must differ from those of the project's services.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<Probe>,
    /// Files that each container gets before its start.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[setters(skip)]
    pub files: Vec<FileSpec>,
    /// Whether an update stops all replicas before it starts the new ones. Replicas with data always stop first.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stop_first: bool,
    /// Whether a replica that is lost with its host is created again without its data, while the other members of its group work.
    ///
    /// The service needs a group and a check.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub group_replace: bool,
    /// The time in which a new replica must become ready, at most an hour. The default is 2 minutes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "time_format::duration")]
    #[cfg_attr(
        feature = "schema",
        schemars(with = "Option<time_format::DurationInput>")
    )]
    pub ready_timeout: Option<Duration>,
    /// Whether it runs code that you do not trust, such as that of a customer. Its nodes need Docker 28.
    ///
    /// It then reaches only its own networks, DNS, the internet and its `egress`. It gets few capabilities, and limits for memory, processes,
    /// files and disk space. Paths of hosts, ports, fixed addresses, privileged labels and the private images of other projects are refused.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub untrusted: bool,
    /// The private addresses that an untrusted service can reach, at most 64. A host of the cluster needs an item with a port.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[setters(skip)]
    pub egress: Vec<Destination>,
    /// The registries whose images an untrusted service can use, although it cannot reach their addresses. At most 64.
    ///
    /// Each item is written as in the name of an image, such as `127.0.0.1:5000`. With a path, as in `127.0.0.1:5000/shop`, it covers only the images below that.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[setters(skip)]
    pub registries: Vec<String>,
    /// A router as `PROJECT/SERVICE`, which then reaches this service as `SERVICE.PROJECT.apps.internal`. Its nodes need Docker 28.
    ///
    /// The replicas join the router's network, in which they only accept connections. No container of the router changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[setters(into)]
    pub open_to: Option<String>,
    /// The URLs at which all nodes serve it, such as `https://shop.example.com`, `https://shop.example.com/api` or `https://*.example.com`. At most 100.
    ///
    /// The cluster runs the proxy, and orders the certificates. A host name belongs to the first project that uses it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[setters(skip)]
    pub urls: Vec<String>,
    /// The port at which its containers serve HTTP for the `urls`. The default is the port of `container.service`, or else the only one that the image exposes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url_port: Option<u16>,
    /// Further URLs, by the port at which its containers serve them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[setters(skip)]
    pub urls_by_port: BTreeMap<u16, Vec<String>>,
    /// The protocol of the port behind the `urls`. Without `urls`, it applies to all of `urls_by_port`. The default is `http`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protocol: Option<UrlProtocol>,
    /// The protocols of single ports.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[setters(skip)]
    pub protocols_by_port: BTreeMap<u16, UrlProtocol>,
    /// Whether the proxy keeps each browser on one replica, by a cookie.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub sticky: bool,
    /// Further directives of Caddy for the `urls`, such as `basic_auth`. They are privileged, so an untrusted service cannot have them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[setters(into)]
    #[debug(skip)]
    pub caddy: Option<String>,
    /// When its volumes are backed up. The backups outlast the service, until a call deletes them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupSpec>,
    /// The commands that it runs on a schedule, by their names. At most 32. Each run is a new container of the running revision.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[setters(skip)]
    pub jobs: BTreeMap<String, JobSpec>,
    /// The disk space that it may use on each node, in bytes, and at least 1 MiB: its volumes, and the own files of its containers.
    ///
    /// A node that measures more stops the whole service, and deletes nothing. `start` ends that stop.
    ///
    /// 0 means no limit. Without this field, a new untrusted service gets 10 GiB, an existing one keeps its limit, and a trusted one has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_bytes: Option<u64>,
}

const fn one_replica() -> u32 {
    1
}

/// A file in a container. `Debug` output hides its content.
#[derive(derive_more::Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct FileSpec {
    /// The absolute path, outside of all mounts. Missing directories are created.
    pub path: String,
    /// The bytes. JSON has them in Base64.
    #[debug(skip)]
    #[serde(serialize_with = "to_base64", deserialize_with = "from_base64")]
    #[cfg_attr(feature = "schema", schemars(with = "String"))]
    pub content: Vec<u8>,
    /// Whether all users can execute it. In any case, it belongs to root, and all users can read it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub executable: bool,
}

fn to_base64<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&BASE64_STANDARD.encode(bytes))
}

/// Accepts line breaks, which the program `base64` writes.
fn from_base64<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    let text = String::deserialize(deserializer)?.replace(['\r', '\n'], "");
    let invalid = |_| serde::de::Error::custom("the content of a file must be in Base64");
    BASE64_STANDARD.decode(text).map_err(invalid)
}

impl FileSpec {
    /// Describes a file that is not executable.
    #[must_use]
    pub fn new(path: impl Into<String>, content: impl Into<Vec<u8>>) -> Self {
        Self {
            path: path.into(),
            content: content.into(),
            executable: false,
        }
    }
}

fn invalid(message: String, hint: &str) -> Error {
    Error::new(ErrorKind::InvalidInput, message).with_hint(hint)
}

impl ServiceSpec {
    /// The limit of [`replicas`](field@Self::replicas).
    pub const MAX_REPLICAS: u32 = 200;
    /// The limit of a spec as JSON, in bytes. Files take four thirds of their size there.
    pub const MAX_BYTES: usize = 1 << 20;
    /// The limit of [`files`](Self::files).
    pub const MAX_FILES: usize = 256;
    /// The limit of [`egress`](field@Self::egress).
    pub const MAX_EGRESS: usize = 64;
    /// The limit of [`registries`](Self::registries).
    pub const MAX_REGISTRIES: usize = 64;
    /// The limit of the names and values of all labels of its container, in bytes.
    pub const MAX_LABEL_BYTES: usize = 64 << 10;
    /// The [disk limit](field@Self::disk_bytes) of a new untrusted service.
    pub const UNTRUSTED_DISK_BYTES: u64 = 10 << 30;
    /// The domain of the names that belong to projects: those of [opened services](field@Self::open_to), and of [images](super::Deployments::upload_image).
    pub const PROJECT_DOMAIN: &str = "apps.internal";
    /// A lower limit is probably meant in another unit.
    const MIN_DISK_BYTES: u64 = 1 << 20;
    /// No name in DNS is longer.
    const MAX_PROJECT_BYTES: usize = 253;
    /// The part of a record that remains for the aliases or the tags of a container.
    const MAX_NAME_BYTES: usize = 14 << 10;
    /// Leaves room for the number of a replica in the name of its container.
    const MAX_NAME_LENGTH: usize = 76;

    /// Describes a service with one replica.
    #[must_use]
    pub fn new(name: impl Into<String>, container: ContainerSpec) -> Self {
        Self {
            name: name.into(),
            container,
            replicas: one_replica(),
            failover: None,
            nodes: None,
            leader: None,
            files: Vec::new(),
            stop_first: false,
            group_replace: false,
            ready_timeout: None,
            untrusted: false,
            egress: Vec::new(),
            registries: Vec::new(),
            open_to: None,
            urls: Vec::new(),
            url_port: None,
            urls_by_port: BTreeMap::new(),
            protocol: None,
            protocols_by_port: BTreeMap::new(),
            sticky: false,
            caddy: None,
            backup: None,
            jobs: BTreeMap::new(),
            disk_bytes: None,
        }
    }

    /// Adds one of its [`urls`](Self::urls).
    #[must_use]
    pub fn url(mut self, url: impl Into<String>) -> Self {
        self.urls.push(url.into());
        self
    }

    /// Adds a URL that leads to this port of its containers.
    #[must_use]
    pub fn url_at(mut self, port: u16, url: impl Into<String>) -> Self {
        self.urls_by_port.entry(port).or_default().push(url.into());
        self
    }

    /// Sets the protocol of one port of its containers.
    #[must_use]
    pub fn protocol_at(mut self, port: u16, protocol: UrlProtocol) -> Self {
        self.protocols_by_port.insert(port, protocol);
        self
    }

    /// Adds one of its [`jobs`](Self::jobs).
    #[must_use]
    pub fn job(mut self, name: impl Into<String>, job: JobSpec) -> Self {
        self.jobs.insert(name.into(), job);
        self
    }

    /// Adds a file that is not executable.
    #[must_use]
    pub fn file(mut self, path: impl Into<String>, content: impl Into<Vec<u8>>) -> Self {
        self.files.push(FileSpec::new(path, content));
        self
    }

    /// Lets an untrusted service reach a private address.
    #[must_use]
    pub fn egress(mut self, destination: Destination) -> Self {
        self.egress.push(destination);
        self
    }

    /// Lets an untrusted service use the images of a registry at a private address; see [`registries`](Self::registries).
    #[must_use]
    pub fn registry(mut self, registry: impl Into<String>) -> Self {
        self.registries.push(registry.into());
        self
    }

    /// Returns the project and the service in the name of any service, also one of Compose.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`] unless the name has two parts of letters, digits, `-`, `_` and `.`.
    pub fn split_name(name: &str) -> Result<(&str, &str)> {
        let is_part = |part: &str| {
            let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
            part.bytes().all(is_allowed) && !part.trim_matches('.').is_empty()
        };
        let parts = name.split_once('/');
        let parts = parts.filter(|(project, service)| is_part(project) && is_part(service));
        parts.ok_or_else(|| invalid_name(name))
    }

    /// Returns the name of a project in lower case, as Compose and `apply` write it.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`] unless it can be the first part of a service's name.
    pub fn project_name(text: &str) -> Result<String> {
        if text.len() <= Self::MAX_PROJECT_BYTES && Self::split_name(&format!("{text}/web")).is_ok()
        {
            return Ok(text.to_lowercase());
        }
        let message = format!("{:?} is not the name of a project", Error::sanitize(text));
        Err(invalid(
            message,
            "use the part of a service's name before the slash, such as shop",
        ))
    }

    /// Checks all that does not depend on a cluster, except for labels and the syntax of URLs and jobs.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`] for the first setting that is invalid, or exceeds a limit.
    pub fn validate(&self) -> Result<()> {
        let (project, service) = Self::split_name(&self.name)?;
        let is_label = |part: &str| !part.contains('.') && part.parse::<ExactName>().is_ok();
        if !is_label(project) || !is_label(service) || self.name.len() > Self::MAX_NAME_LENGTH {
            return Err(invalid_name(&self.name));
        }
        let (name, replicas) = (&self.name, self.replicas);
        if replicas > Self::MAX_REPLICAS {
            let message = format!("{name} cannot have {replicas} replicas");
            let hint = format!("the limit is {}", Self::MAX_REPLICAS);
            return Err(invalid(message, &hint));
        }
        let bytes = serde_json::to_vec(self).map_or(0, |json| json.len());
        if bytes > Self::MAX_BYTES || self.files.len() > Self::MAX_FILES {
            let message = format!(
                "the spec of {name} exceeds the limit of 1 MiB and {} files",
                Self::MAX_FILES
            );
            return Err(invalid(message, "put large files into the image"));
        }
        if let Some(limit) = self
            .disk_bytes
            .filter(|limit| (1..Self::MIN_DISK_BYTES).contains(limit))
        {
            let message = format!("{name} cannot have a disk limit of {limit} bytes");
            return Err(invalid(
                message,
                "set disk_bytes to at least 1048576, or to 0 for no limit",
            ));
        }
        for name in self.jobs.keys() {
            job::validate_name(name)?;
        }
        self.validate_withheld()?;
        self.validate_container()?;
        self.validate_untrusted()?;
        self.validate_connections()?;
        self.validate_registries()?;
        self.validate_sizes(project)?;
        self.validate_files()
    }

    fn validate_connections(&self) -> Result<()> {
        let (name, container) = (&self.name, &self.container);
        let mut nets = container.nets.iter();
        let has_fixed_address = nets.any(|net| matches!(net, NetRequest::Addr(_)))
            || container.labels.contains_key(label::IP);
        self.open_to
            .as_deref()
            .map(Self::split_name)
            .transpose()
            .map_err(|error| error.context("open_to is invalid"))?;
        let (problem, hint) = if has_fixed_address && self.replicas > 1 {
            (
                "has several replicas, which cannot share the fixed address in nets",
                "set replicas to 1, or list the network without an address",
            )
        } else if !self.egress.is_empty() && !self.untrusted {
            (
                "has egress, which has no effect on a trusted service",
                "set untrusted, or remove egress",
            )
        } else if !self.registries.is_empty() && !self.untrusted {
            (
                "has registries, which have no effect on a trusted service",
                "set untrusted, or remove registries",
            )
        } else if self.open_to.is_some() && name.contains('_') {
            // DNS falls back to the other spelling, so `a-b` could get the requests for `a_b`.
            (
                "cannot have open_to, because its name has an underscore",
                "use hyphens",
            )
        } else if self.caddy.is_some() && self.untrusted {
            (
                "is untrusted, so it cannot have directives in caddy",
                "remove them; they could read the keys of all certificates",
            )
        } else if self.url_port.is_some_and(|port| {
            let registered = container.service.as_ref().map_or(port, |own| own.port);
            port == 0 || ![0, port].contains(&registered)
        }) {
            (
                "has a url_port that is 0, or differs from the port of container.service",
                "use one port from 1 to 65535",
            )
        } else if self.urls_by_port.contains_key(&0) || self.protocols_by_port.contains_key(&0) {
            (
                "has the port 0 in urls_by_port or protocols_by_port",
                "use a port from 1 to 65535",
            )
        } else if (self.urls.iter().chain(self.urls_by_port.values().flatten())).any(|url| {
            let is_separator = |letter: char| letter == ',' || letter.is_whitespace();
            url.trim().is_empty() || url.trim().contains(is_separator)
        }) {
            (
                "has an item in urls that is empty, or has a comma or a space",
                "write one URL in each item, such as https://shop.example.com",
            )
        } else if container.read_only && !self.files.is_empty() {
            (
                "cannot have files, because its container is read_only",
                "put them into the image or into env",
            )
        } else {
            return Ok(());
        };
        Err(invalid(format!("{name} {problem}"), hint))
    }

    fn validate_registries(&self) -> Result<()> {
        let is_valid = |item: &str| {
            let image = PullRequest::new(format!("{item}/image"));
            let is_segment = |part: &str| !part.is_empty() && !part.contains(':');
            validate_image_name(item).is_ok()
                && !item.contains('@')
                && image.registry().is_some()
                && item.split('/').skip(1).all(is_segment)
        };
        let Some(item) = self.registries.iter().find(|item| !is_valid(item)) else {
            return Ok(());
        };
        Err(invalid(
            format!(
                "{:?} in registries is not a registry",
                Error::sanitize(item)
            ),
            "write the start of an image's name, such as 127.0.0.1:5000 or registry.example/shop",
        ))
    }

    fn validate_sizes(&self, project: &str) -> Result<()> {
        let container = &self.container;
        let networks = container.nets.iter().map(|net| net.to_string().len());
        let network_bytes = networks.fold(project.len() + "_default".len(), usize::max);
        // A record has each alias with and without the name of its network, in two spellings, and with the punctuation of JSON.
        let aliases = container
            .aliases
            .iter()
            .map(|alias| 2 * (2 * alias.as_str().len() + network_bytes + 7));
        let tags = container.service.iter().flat_map(|service| &service.tags);
        let tags = tags
            .map(|tag| tag.as_str().len() + 3)
            .chain(container.labels.get(label::TAGS).map(|list| 2 * list.len()));
        let labels = container
            .labels
            .iter()
            .map(|(name, value)| name.len() + value.len());
        let (field, hint) = if aliases.sum::<usize>() > Self::MAX_NAME_BYTES {
            ("aliases", "32 of any length fit into a record")
        } else if tags.sum::<usize>() > Self::MAX_NAME_BYTES {
            ("tags", "100 of any length fit into a record")
        } else if labels.sum::<usize>() > Self::MAX_LABEL_BYTES {
            ("labels", "their names and values can have 64 KiB in all")
        } else if self.egress.len() > Self::MAX_EGRESS {
            (
                "items in egress",
                "the limit is 64; list networks in place of single addresses",
            )
        } else if self.registries.len() > Self::MAX_REGISTRIES {
            ("items in registries", "the limit is 64")
        } else {
            return Ok(());
        };
        Err(invalid(format!("{} has too many {field}", self.name), hint))
    }

    fn validate_container(&self) -> Result<()> {
        let (name, container) = (&self.name, &self.container);
        if container.image.as_ref().is_none_or(String::is_empty) {
            let message = format!("the container of {name} has no image");
            return Err(invalid(message, "set one, such as nginx:1"));
        } else if container.name.is_some() {
            let message = format!("the container of {name} cannot have a name");
            return Err(invalid(
                message,
                "remove it; replicas are named PROJECT-SERVICE-NUMBER",
            ));
        } else if container.checks.len() > 1 {
            let message = format!("the container of {name} has several checks");
            return Err(invalid(
                message,
                "keep one, which can be a command that runs the others",
            ));
        }
        container.validate_for_engine()?;
        self.effective_container().validate_host_resources()
    }

    fn validate_files(&self) -> Result<()> {
        let mut paths = BTreeSet::new();
        for FileSpec { path, .. } in &self.files {
            let is_name = |part: &str| !["", ".", ".."].contains(&part) && !part.contains('\0');
            let relative = path.strip_prefix('/').unwrap_or_default();
            if !relative.split('/').all(is_name) {
                let message = format!("{:?} is not the path of a file", Error::sanitize(path));
                return Err(invalid(
                    message,
                    "use an absolute path, such as /etc/web.conf",
                ));
            } else if !paths.insert(path) {
                let message = format!("two files have the path {path}");
                return Err(invalid(message, "remove one of them"));
            }
        }
        Ok(())
    }
}

fn invalid_name(name: &str) -> Error {
    invalid(
        format!("{:?} is not the name of a service", Error::sanitize(name)),
        "write PROJECT/SERVICE, as in shop/web, with at most 75 letters, digits, - and _; each part has at most 63, and has a letter or digit at both ends",
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn spec(name: &str) -> ServiceSpec {
        ServiceSpec::new(name, ContainerSpec::image("web:1"))
    }

    #[test]
    fn accepts_only_names_that_fit_into_dns_and_a_container_name() {
        for name in ["shop/web", "My_Shop/web-2"] {
            assert!(spec(name).validate().is_ok(), "{name}");
        }
        let long = format!("{0}/{0}", "a".repeat(38));
        for name in [
            "web",
            "shop/",
            "a/b/c",
            "shop/-web",
            "shop/w.eb",
            "shop/w eb",
            "../..",
            &long,
        ] {
            let error = spec(name).validate().unwrap_err();
            assert!(
                error.to_string().contains("not the name of a service"),
                "{name}"
            );
        }
    }

    #[test]
    fn refuses_files_without_a_plain_absolute_path() {
        for path in ["web.conf", "/", "/etc/", "/etc/../passwd", "/etc//a"] {
            assert!(
                spec("shop/web").file(path, "").validate().is_err(),
                "{path}"
            );
        }
        assert!(
            spec("shop/web")
                .file("/a", "")
                .file("/a", "")
                .validate()
                .is_err()
        );
    }

    #[test]
    fn json_has_files_in_base64_and_debug_output_lacks_them() {
        let json = json!({"name": "shop/web", "container": {"image": "web:1"}, "files": [{"path": "/key", "content": "QXBw\nbGVz\n"}]});
        let parsed: ServiceSpec = serde_json::from_value(json).unwrap();
        assert_eq!(parsed, spec("shop/web").file("/key", "Apples"));
        assert_eq!(json!(parsed)["files"][0]["content"], "QXBwbGVz");
        assert!(!format!("{parsed:?}").contains("content"));
    }
}
