//! What a node publishes and stores about a container with public ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};

use serde::{Deserialize, Serialize};

use super::{HomePorts, IngressPort, InstanceState, UrlBinding};
use crate::{AppNet, ContainerName};

/// The records of one node.
pub(crate) type LocalRecords = BTreeMap<ContainerName, ContainerRecord>;

/// The service of a container. As in DNS, a name stands for different services in different networks.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ServiceKey {
    pub(crate) name: String,
    /// `None` stands for a flat address.
    pub(crate) networks: BTreeSet<Option<AppNet>>,
    /// `PROJECT/SERVICE` for a container of the cluster endpoint. Its versions share their ports, also after a change of the other fields.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) unit: Option<String>,
}

impl ServiceKey {
    pub(crate) fn matches(&self, other: &Self) -> bool {
        (self.unit.is_some() && self.unit == other.unit)
            || (self.name == other.name && !self.networks.is_disjoint(&other.networks))
    }
}

/// The public ports of a running container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ContainerRecord {
    pub(crate) service: ServiceKey,
    pub(crate) ip: Ipv4Addr,
    /// The time since which the service requests each port. The service with the lowest time gets the port.
    pub(crate) ports: BTreeMap<IngressPort, u64>,
    pub(crate) state: InstanceState,
    pub(crate) prefers_local: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) published: Option<PublishedRecord>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) urls: Option<UrlBinding>,
    /// The addresses of the [upstreams](super::Upstream) that lead to it, each with its port.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) upstream_addresses: BTreeMap<SocketAddrV4, u16>,
    /// Whether it has the label [`PROXY`](crate::label::PROXY).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_proxy: bool,
    /// Whether it has the label [`LEADER`](crate::label::LEADER). Its role then replaces its `state`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_leader_check: bool,
}

impl ContainerRecord {
    /// Iterates over the addresses at which the proxy reaches it, each with its port.
    pub(crate) fn routes(&self) -> impl Iterator<Item = (SocketAddrV4, u16)> {
        let as_upstream = self
            .upstream_addresses
            .iter()
            .map(|(at, port)| (*at, *port));
        self.urls
            .iter()
            .flat_map(UrlBinding::routes)
            .chain(as_upstream)
    }
}

/// The ports that a container has on its home node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PublishedRecord {
    #[serde(flatten)]
    pub(crate) ports: HomePorts,
    /// See [`ContainerRecord::ports`].
    pub(crate) time: u64,
}
