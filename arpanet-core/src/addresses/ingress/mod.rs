//! Ingress: each node accepts the public ports of containers, and forwards connections to their healthy instances.
//!
//! A container requests ports with [`ContainerSpec::ingress`](crate::runtime::ContainerSpec::ingress).
//! [`Cluster::ingress`](crate::Cluster::ingress) lists them, and the overlay applies an [`IngressPlan`].
//!
//! The same forwarding opens the [published ports](HomePorts) of a container on its home node, and leads the cluster's proxy to the
//! containers behind [URLs](URL_ADDRESSES).

mod record;
mod urls;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};

use derive_more::{Constructor, Display};
use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

pub(crate) use self::record::{ContainerRecord, LocalRecords, PublishedRecord, ServiceKey};
pub(crate) use self::urls::is_valid_route;
pub use self::urls::{
    PROXY_PORTS, RELAY_SOURCE, STICKY_GRACE, StickyUrl, URL_ADDRESSES, Upstream, UrlBinding,
};
pub use crate::port::home::HomePorts;
pub use crate::port::ingress::{IngressPort, PublicPort};
use crate::{ContainerName, Error, ErrorKind, NodeAddr, Result};

/// The name of the label [`INGRESS`](crate::label::INGRESS).
pub(crate) const LABEL: &str = "arpanet.ingress";

/// Whether an instance receives connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, Display)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[display(rename_all = "lowercase")]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum InstanceState {
    /// The instance passes its checks or has none.
    Passing,
    /// The checks have not passed yet. The instance receives connections only if no other one passes.
    Starting,
    /// The instance or its node is drained. Its connections and UDP flows continue.
    Drained,
    /// The instance fails its checks or is paused. Its TCP connections continue.
    Failing,
    /// The node of the instance is down.
    Unreachable,
    /// The instance has a leader check, and is not the only leader of its group.
    Standby,
}

/// A container behind a public port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct IngressInstance {
    /// The container's node.
    pub node: NodeAddr,
    /// The container's name.
    pub container: ContainerName,
    /// The container's address and port.
    pub address: SocketAddrV4,
    /// Whether it receives connections.
    pub state: InstanceState,
}

/// The reason why a node does not forward a port, or why a container does not receive it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct IngressProblem {
    /// The affected node.
    pub node: NodeAddr,
    /// The affected container, or `None` if the problem is one of the host.
    pub container: Option<ContainerName>,
    /// The problem in one sentence.
    pub message: String,
    /// Suggests a solution.
    pub hint: String,
}

/// A public port with its service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct IngressStatus {
    /// The port.
    pub port: PublicPort,
    /// The only node that accepts a published port. `None` for a port of ingress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home: Option<NodeAddr>,
    /// The service, or else `PROJECT/SERVICE` of Compose, or else the name of the container.
    pub service: String,
    /// Whether a node with a passing instance sends connections to no other node.
    pub prefers_local: bool,
    /// The instances, sorted by node and name.
    pub instances: Vec<IngressInstance>,
    /// The conflicts on all nodes.
    pub problems: Vec<IngressProblem>,
}

/// Everything that the overlay of one node needs for ingress.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct IngressPlan {
    /// The ranges of the host's addresses that accept the ports.
    pub addresses: Vec<Ipv4Net>,
    /// The ports that this node accepts.
    pub ports: BTreeMap<PublicPort, PortTargets>,
    /// The `ports` whose home is this node. `addresses` does not apply to them.
    ///
    /// Empty unless the overlay has [this capability](crate::overlay::OverlayCapabilities::published_ports).
    pub published: BTreeMap<PublicPort, HostBinding>,
    /// The containers of this node to which any node can forward connections, by address.
    pub local_instances: BTreeMap<Ipv4Addr, BTreeSet<IngressPort>>,
    /// The addresses of this node's containers that can connect to the `urls`.
    pub local_proxies: BTreeSet<Ipv4Addr>,
    /// The containers behind each [address of a URL](URL_ADDRESSES). Empty without `local_proxies`.
    pub urls: BTreeMap<SocketAddrV4, PortTargets>,
    /// The public ports of the cluster's proxy. It expects their IPv6 clients from [`RELAY_SOURCE`].
    pub proxy_ports: BTreeSet<PublicPort>,
}

/// The destinations of a public port.
#[derive(Debug, Clone, Default, PartialEq, Eq, Constructor)]
#[non_exhaustive]
pub struct PortTargets {
    /// The instances that receive new connections, with their nodes. Without any, clients are refused.
    pub targets: BTreeMap<SocketAddrV4, NodeAddr>,
    /// The instances that keep their UDP flows.
    pub live: BTreeSet<SocketAddrV4>,
}

/// How the host of a home node opens a published port.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Constructor)]
#[non_exhaustive]
pub struct HostBinding {
    /// 0.0.0.0 or 127.0.0.1. `None` stands for all addresses, also those of IPv6.
    pub host_ip: Option<IpAddr>,
    /// What keeps other programs from using the port.
    pub holder: PortHolder,
}

/// The program that has the socket of a published port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum PortHolder {
    /// The overlay binds it, unless another program has it.
    Overlay,
    /// The engine has bound it for one of the instances. The overlay forwards its connections nevertheless.
    Engine,
    /// It stays free, because the engine can be about to bind it.
    Nobody,
}

/// Returns the ranges of a node's addresses that accept public ports, according to its label [`arpanet.ingress`](crate::label::INGRESS).
///
/// The value is `true`, `false`, or addresses and CIDRs with commas between them. The default is 0.0.0.0/0.
///
/// # Errors
/// [`ErrorKind::InvalidInput`] for another value.
pub fn accepting_addresses(labels: &BTreeMap<String, String>) -> Result<Vec<Ipv4Net>> {
    let text = labels.get(LABEL).map_or("true", String::as_str);
    let parse = |part: &str| {
        let address = part.trim().parse::<Ipv4Addr>().map(|ip| match ip {
            Ipv4Addr::UNSPECIFIED => Ipv4Net::default(),
            ip => ip.into(),
        });
        address.or_else(|_| part.trim().parse()).map_err(|_| {
            let (part, name) = (Error::sanitize(part), LABEL);
            let message = format!("{part:?} is not a valid value of the node label {name}");
            Error::new(ErrorKind::InvalidInput, message)
                .with_hint("use true, false, or IPv4 addresses and CIDRs with commas between them")
        })
    };
    match text.trim().to_ascii_lowercase().as_str() {
        "true" | "on" | "yes" => Ok(vec![Ipv4Net::default()]),
        "false" | "off" | "no" => Ok(Vec::new()),
        _ => text.split(',').map(parse).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_addresses_from_the_label_of_a_node() {
        let read = |text: &str| {
            let labels = [(LABEL.to_owned(), text.to_owned())].into();
            accepting_addresses(&labels).map(|ranges| format!("{ranges:?}"))
        };
        assert_eq!(read("False").unwrap(), "[]");
        assert_eq!(read("0.0.0.0").unwrap(), "[0.0.0.0/0]");
        let listed = read("192.0.2.1, 10.0.5.0/24").unwrap();
        assert_eq!(listed, "[192.0.2.1/32, 10.0.5.0/24]");
        assert!(
            ["", "eth0", "::1", "8080:80"]
                .iter()
                .all(|it| read(it).is_err())
        );
    }
}
