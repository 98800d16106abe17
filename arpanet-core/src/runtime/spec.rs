//! Descriptions of containers to create.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;
use std::time::Duration;

use derive_more::Display;
use serde::{Deserialize, Serialize};

use super::{Check, Mount, PublishedPort, PullPolicy, validate_image_name};
use crate::addr::PluginBlock;
use crate::port::ingress::IngressPort;
use crate::{AppAddr, AppNet, ContainerName, Error, ErrorKind, Result, ServiceName, Tag};

/// The lowest limits that Docker and the kernel accept.
const MIN_MEMORY_BYTES: u64 = 6 << 20;
const MIN_MILLICPUS: u32 = 10;

/// Environment variables of a container. `Debug` output hides their values.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(transparent)]
pub struct Environment(pub BTreeMap<String, String>);

impl fmt::Debug for Environment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

/// When to restart a container after it ends.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum RestartPolicy {
    /// Never.
    #[default]
    No,
    /// After an exit code other than 0.
    OnFailure,
    /// Always, unless the container was stopped.
    Always,
}

/// A network for a container, written as `10.1.0.5/16`, `10.1.0.0/16` or `shop`.
///
/// ```
/// use arpanet_core::runtime::NetRequest;
/// assert!(matches!("10.1.0.5/16".parse()?, NetRequest::Addr(_)));
/// assert!(matches!("10.1.0.0/16".parse()?, NetRequest::Net(_)));
/// assert!(matches!("shop".parse()?, NetRequest::Named(_)));
/// # Ok::<(), arpanet_core::Error>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Display)]
#[serde(
    untagged,
    expecting = "a network is an address such as 10.1.0.5/16, a subnet such as 10.1.0.0/16, or a name"
)]
#[non_exhaustive]
pub enum NetRequest {
    /// A fixed address.
    Addr(AppAddr),
    /// Any free address of a network.
    Net(AppNet),
    /// Any free address of a network with a name.
    Named(ServiceName),
}

impl FromStr for NetRequest {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let Some((ip, prefix)) = text.split_once('/') else {
            return text.parse().map(Self::Named).map_err(|source: Error| {
                Error::new(source.kind(), format!("{text:?} is not a network"))
                    .with_hint("a network is a CIDR, as in 10.1.0.0/16, or the name of a network")
            });
        };
        if text.parse() == Ok(crate::addr::OVERLAY) {
            let message = format!(
                "{text} is the whole overlay, in which no address is assigned automatically"
            );
            return Err(Error::new(ErrorKind::InvalidInput, message).with_hint(
                "use a network such as 10.1.0.0/16, or a privileged address such as 10.3.0.9/8",
            ));
        }
        // A CIDR without host bits is a network, any other one an address.
        text.parse().map(Self::Net).or_else(|net: Error| {
            let is_address = prefix == "8" || !ip.ends_with(".0");
            let addr = text.parse().map(Self::Addr);
            addr.map_err(|addr| if is_address { addr } else { net })
        })
    }
}

/// The service that a container provides.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ServiceRequest {
    /// The name.
    pub name: ServiceName,
    /// The port, or 0 if it is unknown.
    pub port: u16,
    /// Tags of the instance. `TAG.SERVICE` is also a DNS name.
    #[serde(default)]
    pub tags: Vec<Tag>,
}

impl ServiceRequest {
    /// Creates a service without tags.
    #[must_use]
    pub const fn new(name: ServiceName, port: u16) -> Self {
        Self {
            name,
            port,
            tags: Vec::new(),
        }
    }
}

/// A description of a container to create.
///
/// ```
/// use arpanet_core::runtime::ContainerSpec;
/// let spec = ContainerSpec::command(["httpd", "-f"])
///     .named("w1".parse()?)
///     .net("10.1.0.0/16".parse()?)
///     .service("web".parse()?, 80);
/// assert!(spec.image.is_none());
/// # Ok::<(), arpanet_core::Error>(())
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct ContainerSpec {
    /// The name, or `None` to generate one.
    pub name: Option<ContainerName>,
    /// The image, or `None` to run a command of the host if the runtime has no images.
    pub image: Option<String>,
    /// When to pull the image before creating the container. To use credentials or to show progress, call
    /// [`Runtime::pull`](super::Runtime::pull) first.
    #[serde(skip_serializing_if = "PullPolicy::is_default")]
    pub pull: PullPolicy,
    /// The command and its arguments. If it is empty, the image's command runs.
    pub command: Vec<String>,
    /// Environment variables in addition to those of the runtime.
    pub env: Environment,
    /// The user name or id, or `None` for the one of the image or agent.
    pub user: Option<String>,
    /// The working directory.
    pub workdir: Option<String>,
    /// When to restart the container.
    pub restart: RestartPolicy,
    /// Time between SIGTERM and SIGKILL when the container is stopped; the default is 10 s.
    pub stop_grace: Option<Duration>,
    /// The container's networks.
    pub nets: Vec<NetRequest>,
    /// The service that the container provides.
    pub service: Option<ServiceRequest>,
    /// DNS names in the container's networks, like aliases in Docker.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<ServiceName>,
    /// Health checks. All must pass before the container receives traffic.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub checks: Vec<Check>,
    /// Makes the container a plugin: it gets this node's address in that block, and reaches the same destinations as a
    /// system address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub plugin: Option<PluginBlock>,
    /// Volumes and paths of the host.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<Mount>,
    /// Ports of the host that are forwarded to the container.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<PublishedPort>,
    /// Ports that all nodes forward to the healthy containers of the service. At most 512; they need a network.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ingress: Vec<IngressPort>,
    /// Whether a node with a passing instance sends the connections of these ports to no other node.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ingress_prefers_local: bool,
    /// The limit of memory in bytes, at least 6 MiB. The kernel kills a process that exceeds it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// The limit of CPU time in thousandths of one CPU, at least 10, and at most all CPUs of the host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub millicpus: Option<u32>,
    /// DNS servers, set by the cluster logic.
    pub dns: Vec<Ipv4Addr>,
    /// DNS search domains, set by the cluster logic.
    pub dns_search: Vec<String>,
    /// Custom labels.
    pub labels: BTreeMap<String, String>,
}

impl ContainerSpec {
    /// Describes a container with an image.
    #[must_use]
    pub fn image(image: impl Into<String>) -> Self {
        Self {
            image: Some(image.into()),
            ..Self::default()
        }
    }

    /// Describes a container that runs a command of the host.
    #[must_use]
    pub fn command<S: Into<String>>(command: impl IntoIterator<Item = S>) -> Self {
        Self {
            command: command.into_iter().map(Into::into).collect(),
            ..Self::default()
        }
    }

    /// Sets when to pull the image.
    #[must_use]
    pub const fn pull(mut self, policy: PullPolicy) -> Self {
        self.pull = policy;
        self
    }

    /// Sets the name.
    #[must_use]
    pub fn named(mut self, name: ContainerName) -> Self {
        self.name = Some(name);
        self
    }

    /// Adds a network with any free address.
    #[must_use]
    pub fn net(mut self, net: AppNet) -> Self {
        self.nets.push(NetRequest::Net(net));
        self
    }

    /// Adds a network with a fixed address.
    #[must_use]
    pub fn addr(mut self, addr: AppAddr) -> Self {
        self.nets.push(NetRequest::Addr(addr));
        self
    }

    /// Sets the provided service.
    #[must_use]
    pub fn service(mut self, name: ServiceName, port: u16) -> Self {
        self.service = Some(ServiceRequest::new(name, port));
        self
    }

    /// Adds a DNS name.
    #[must_use]
    pub fn alias(mut self, name: ServiceName) -> Self {
        self.aliases.push(name);
        self
    }

    /// Adds a health check.
    #[must_use]
    pub fn check(mut self, check: Check) -> Self {
        self.checks.push(check);
        self
    }

    /// Sets an environment variable.
    #[must_use]
    pub fn env(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.env.0.insert(name.into(), value.into());
        self
    }

    /// Sets a label.
    #[must_use]
    pub fn label(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.labels.insert(name.into(), value.into());
        self
    }

    /// Adds a volume or a path of the host.
    #[must_use]
    pub fn mount(mut self, mount: Mount) -> Self {
        self.mounts.push(mount);
        self
    }

    /// Publishes a port on the host.
    #[must_use]
    pub fn port(mut self, port: PublishedPort) -> Self {
        self.ports.push(port);
        self
    }

    /// Publishes a port on all nodes.
    #[must_use]
    pub fn ingress(mut self, port: IngressPort) -> Self {
        self.ingress.push(port);
        self
    }

    /// Limits the memory, in bytes.
    #[must_use]
    pub const fn memory_bytes(mut self, bytes: u64) -> Self {
        self.memory_bytes = Some(bytes);
        self
    }

    /// Limits the CPU time, in thousandths of one CPU.
    #[must_use]
    pub const fn millicpus(mut self, millicpus: u32) -> Self {
        self.millicpus = Some(millicpus);
        self
    }

    pub(super) const fn has_limits(&self) -> bool {
        self.memory_bytes.is_some() || self.millicpus.is_some()
    }

    /// Whether the container has mounts, published ports or limits.
    pub(crate) const fn uses_host_resources(&self) -> bool {
        !self.mounts.is_empty() || !self.ports.is_empty() || self.has_limits()
    }

    /// Rejects an image or a variable that no container engine accepts.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`] with the setting.
    pub fn validate_for_engine(&self) -> Result<()> {
        let invalid = |message| Err(Error::new(ErrorKind::InvalidInput, message));
        self.image.as_deref().map(validate_image_name).transpose()?;
        let is_invalid = |name: &&String| name.is_empty() || name.contains(['=', '\0']);
        if let Some(name) = self.env.0.keys().find(is_invalid) {
            return invalid(format!("{name:?} is not a valid variable name"));
        }
        match self.env.0.values().any(|value| value.contains('\0')) {
            true => invalid("a variable cannot contain a null byte".to_owned()),
            false => Ok(()),
        }
    }

    pub(crate) fn validate_host_resources(&self) -> Result<()> {
        let invalid = |message: String, hint: &str| {
            Err(Error::new(ErrorKind::InvalidInput, message).with_hint(hint))
        };
        if let Some(bytes @ ..MIN_MEMORY_BYTES) = self.memory_bytes {
            let message = format!("a memory limit of {bytes} bytes is too low");
            return invalid(message, "the minimum is 6 MiB");
        }
        if let Some(millicpus @ ..MIN_MILLICPUS) = self.millicpus {
            let message = format!("a limit of 0.{millicpus:03} CPUs is too low");
            return invalid(message, "the minimum is 0.01 CPUs");
        }
        let mut targets = BTreeSet::new();
        for target in self.mounts.iter().map(Mount::target) {
            if !targets.insert(target.trim_end_matches('/')) {
                let message = format!("two mounts have the target {target}");
                return invalid(message, "remove one of them");
            }
        }
        for (index, port) in self.ports.iter().enumerate() {
            let mut earlier = self.ports[..index].iter();
            if let Some(other) = earlier.find(|other| other.conflicts_with(port)) {
                let message = format!("{other} and {port} need the same port of the host");
                return invalid(message, "remove one of them");
            }
        }
        Ok(())
    }
}
