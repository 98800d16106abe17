//! The descriptions of services and of the calls for them.

use std::collections::BTreeSet;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use derive_setters::Setters;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::runtime::{ContainerSpec, RegistryCredentials};
use crate::{Error, ErrorKind, ExactName, Result};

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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Setters)]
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
    /// The number of containers, at most 200. The default is 1, and 0 removes them.
    #[serde(default = "one_replica")]
    pub replicas: u32,
    /// Whether a replica without data starts on another node when its host is down. By default, the cluster's setting decides.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover: Option<bool>,
    /// The nodes on which replicas may run, as in the label `arpanet.node`: `disk=ssd,!node3`. The default allows all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[setters(into)]
    pub nodes: Option<String>,
    /// Files that each container gets before its start.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[setters(skip)]
    pub files: Vec<FileSpec>,
    /// Whether an update stops all replicas before it starts the new ones. Replicas with data always stop first.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stop_first: bool,
    /// The time in which a new replica must become ready, at most an hour. The default is 2 minutes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready_timeout: Option<Duration>,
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
            files: Vec::new(),
            stop_first: false,
            ready_timeout: None,
        }
    }

    /// Adds a file that is not executable.
    #[must_use]
    pub fn file(mut self, path: impl Into<String>, content: impl Into<Vec<u8>>) -> Self {
        self.files.push(FileSpec::new(path, content));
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

    /// Checks all that does not depend on a cluster, except for labels.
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
        self.validate_container()?;
        self.validate_files()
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
        container.validate_host_resources()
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

/// A request to create, update or scale a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Setters)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[setters(strip_option)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ApplyRequest {
    /// The service.
    #[setters(skip)]
    pub spec: ServiceSpec,
    /// The version that the service must have, or `absent` if it must not exist. This needs a majority of the nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[setters(into)]
    pub expected_version: Option<String>,
    /// Whether only the plan is returned. The plan depends on the image, so that is still pulled.
    #[serde(default)]
    pub dry_run: bool,
    /// Credentials for the registry of the image. No node stores them on its disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<RegistryCredentials>,
}

impl ApplyRequest {
    /// Creates a request that applies the spec, whichever version the service has.
    #[must_use]
    pub const fn new(spec: ServiceSpec) -> Self {
        Self {
            spec,
            expected_version: None,
            dry_run: false,
            credentials: None,
        }
    }
}

/// A request to run a command once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Setters)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[setters(generate = false, strip_option)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct CommandRequest {
    /// The service in whose image and networks the command runs.
    pub spec: ServiceSpec,
    /// The command and its arguments. They follow the entrypoint of the image.
    pub command: Vec<String>,
    /// Credentials for the registry of the image. No node stores them on its disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[setters(generate)]
    pub credentials: Option<RegistryCredentials>,
}

impl CommandRequest {
    /// Creates a request without credentials.
    #[must_use]
    pub fn new<S: Into<String>>(spec: &ServiceSpec, command: impl IntoIterator<Item = S>) -> Self {
        Self {
            spec: spec.clone(),
            command: command.into_iter().map(Into::into).collect(),
            credentials: None,
        }
    }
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
