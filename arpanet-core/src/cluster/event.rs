//! Events that a node reports to its operator.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::discovery::MemberState;
use crate::health::ContainerHealth;
use crate::{AppAddr, ContainerName, NodeAddr};

/// An event of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
#[non_exhaustive]
pub enum ClusterEvent {
    /// The node has begun a step of its startup.
    Progress {
        /// Description of the step.
        message: String,
    },
    /// The state of a member has changed.
    Member {
        /// The member's address.
        node: NodeAddr,
        /// The new state.
        state: MemberState,
    },
    /// A container of this node was detached from an address or could not start with it, because of an earlier claim.
    AddressLost {
        /// The container's name.
        container: ContainerName,
        /// The lost address.
        addr: AppAddr,
        /// The node that has the address now.
        new_owner: NodeAddr,
    },
    /// A container of this node was attached to an address that reaches every host and Docker API of the cluster.
    ///
    /// Such an address is in a plugin subnet, or is a flat (/8) address. The event is emitted at each start of the container
    /// or the agent.
    Privileged {
        /// The container's name.
        container: ContainerName,
        /// The privileged address.
        ip: Ipv4Addr,
    },
    /// A container has become healthy or unhealthy. Its services enter or leave lookups.
    Health {
        /// The container's name.
        container: ContainerName,
        /// The new health, with the reason.
        health: ContainerHealth,
    },
    /// An operation has failed and will be retried.
    Warning {
        /// Description of the problem.
        message: String,
    },
}

impl ClusterEvent {
    /// Writes the event to the log. The field `event` has the same value as in JSON.
    pub(crate) fn log(&self) {
        use tracing::{info, warn};
        match self {
            Self::Progress { message } => info!(event = "progress", "{message}"),
            Self::Member { node, state } => {
                info!(event = "member", %node, %state, "the state of a node has changed")
            }
            Self::AddressLost {
                container,
                addr,
                new_owner,
            } => {
                warn!(event = "address-lost", %container, %addr, %new_owner, "a container has lost its address");
            }
            Self::Privileged { container, ip } => {
                info!(event = "privileged", %container, %ip, "a container can reach all hosts and Docker APIs");
            }
            Self::Health { container, health } => {
                let (state, reason) = match health {
                    ContainerHealth::Passing => ("passing", None),
                    ContainerHealth::Starting { why } => ("starting", why.as_deref()),
                    ContainerHealth::Failing { why } => ("failing", Some(why.as_str())),
                };
                info!(event = "health", %container, %state, reason, "the health of a container has changed");
            }
            Self::Warning { message } => warn!(event = "warning", "{message}"),
        }
    }
}
