//! Whether a container of this host gets traffic.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::cluster::claims::{ClaimIndex, LocalClaims};
use crate::cluster::containers::LocalContainers;
use crate::cluster::health::CheckScheduler;
use crate::health::ContainerHealth;
use crate::runtime::{Container, ContainerState};
use crate::{Error, NodeAddr};

const DRAINED_REASON: &str = "drained";

/// A container with what its node knows about it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ContainerStatus {
    /// The container's node.
    pub node: NodeAddr,
    /// The container with its current addresses. The values of its environment variables are empty, because they can be secrets.
    pub container: Container,
    /// The result of its checks, or `None` if it has none or does not run. A drained container is failing with the reason `drained`.
    pub health: Option<ContainerHealth>,
    /// See [`Cluster::privileged_addresses`](crate::Cluster::privileged_addresses).
    pub privileged_addresses: Vec<Ipv4Addr>,
}

/// The containers of all nodes.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ClusterContainers {
    /// The containers, sorted by node and name.
    pub containers: Vec<ContainerStatus>,
    /// The nodes whose containers are missing, with the reason.
    pub unreachable: BTreeMap<NodeAddr, Error>,
}

/// Answers questions about the traffic of this host's containers.
#[derive(Clone, Copy)]
pub(crate) struct Traffic<'a> {
    pub(crate) local_node: NodeAddr,
    pub(crate) is_node_drained: bool,
    pub(crate) containers: &'a LocalContainers,
    pub(crate) claims: &'a ClaimIndex,
    pub(crate) local_claims: &'a LocalClaims,
    pub(crate) checks: &'a CheckScheduler,
}

impl Traffic<'_> {
    /// Whether a call or a replacement keeps new connections away from this container.
    fn is_container_drained(&self, container: &Container) -> bool {
        container.is_withheld() || self.containers.is_drained(container)
    }

    /// Whether a container or its node is drained.
    pub(crate) fn is_drained(&self, container: &Container) -> bool {
        self.is_node_drained || self.is_container_drained(container)
    }

    pub(crate) fn is_hidden(&self, container: &Container) -> bool {
        self.claims.is_hidden(self.local_node, &container.name)
    }

    /// Returns the health, or that a container which would receive traffic is drained.
    pub(crate) fn reported_health(&self, container: &Container) -> Option<ContainerHealth> {
        let known = self.containers.get(&container.name);
        let health = known.and_then(|known| self.checks.running_health(known));
        let has_service = container.spec.service.is_some();
        let has_traffic = health
            .as_ref()
            .map_or(has_service, ContainerHealth::is_passing);
        let is_drained =
            (has_traffic && self.is_node_drained) || self.is_container_drained(container);
        if is_drained && container.state == ContainerState::Running {
            let why = DRAINED_REASON.to_owned();
            return Some(ContainerHealth::Failing { why });
        }
        health
    }
}
