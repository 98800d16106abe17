//! Chooses the node of a new container, without I/O.
//!
//! 1. A node is excluded by its own [obstacle](Candidate::obstacle), by a [`Constraint`], or by a [`Tie`] to other nodes.
//!    An [impaired](Candidate::impairment) node is excluded, too, unless no other one remains.
//! 2. The first [`Preference`] for a remaining node decides.
//! 3. Otherwise, the nodes with enough free memory remain. If no node has enough, the node with the
//!    most free memory wins.
//! 4. Among those, the fewest containers of the service decide, then the fewest containers, the most free memory, and the lowest address.
//!
//! ```
//! # use arpanet_model::decisions::placement::{Candidate, Needs, place};
//! let mut nodes = [Candidate::new("0.1".parse()?, "node1"), Candidate::new("0.2".parse()?, "node2")];
//! nodes[0].instances = 1;
//! assert_eq!(place(&Needs::default(), &nodes)?.node, nodes[1].address);
//!
//! let mut needs = Needs::default();
//! needs.constraint = "!node2".parse()?;
//! assert_eq!(place(&needs, &nodes)?.node, nodes[0].address);
//! # Ok::<(), arpanet_core::Error>(())
//! ```

use std::collections::BTreeSet;

use arpanet_core::cluster::NodeLabels;
use arpanet_core::constraint::NodeProperties;
use arpanet_core::{Error, ErrorKind, NodeAddr, Result};

pub use arpanet_core::constraint::Constraint;

/// The number of nodes that a reason names.
const MAX_NAMED_NODES: usize = 12;

/// A node of the cluster.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Candidate {
    /// The node's address.
    pub address: NodeAddr,
    /// The node's name.
    pub name: String,
    /// The node's labels.
    pub labels: NodeLabels,
    /// Why the node cannot get this container, as the end of a sentence about it: "is drained".
    pub obstacle: Option<String>,
    /// Why it should only get a container that no other node can run, as the end of a sentence about it: "has a full disk".
    pub impairment: Option<String>,
    /// The number of its containers that belong to the same service.
    pub instances: usize,
    /// The number of all its containers.
    pub containers: usize,
    /// Its available memory, in bytes.
    pub free_memory: u64,
}

impl Candidate {
    /// Creates a node without labels, obstacle, containers and free memory.
    #[must_use]
    pub fn new(address: NodeAddr, name: impl Into<String>) -> Self {
        Self {
            address,
            name: name.into(),
            labels: NodeLabels::new(),
            obstacle: None,
            impairment: None,
            instances: 0,
            containers: 0,
            free_memory: 0,
        }
    }

    /// Returns the first of these objects that it lacks, as the end of a sentence about it.
    pub(super) fn missing_tie(&self, ties: &[Tie]) -> Option<String> {
        let missing = ties.iter().find(|tie| !tie.nodes.contains(&self.address))?;
        Some(format!("does not have {}", missing.object))
    }

    pub(super) fn properties(&self) -> NodeProperties<'_> {
        NodeProperties::new(self.address, &self.name, &self.labels)
    }
}

/// Something that the container uses, and that only some nodes have.
#[derive(Debug, Clone, derive_more::Constructor)]
#[non_exhaustive]
pub struct Tie {
    /// Its description, such as "the volume data".
    pub object: String,
    /// The nodes that have it.
    pub nodes: BTreeSet<NodeAddr>,
}

/// A node that is chosen unless it is excluded.
#[derive(Debug, Clone, derive_more::Constructor)]
#[non_exhaustive]
pub struct Preference {
    /// The node.
    pub node: NodeAddr,
    /// The reason, as the end of a sentence about the node: "has the container that this one replaces".
    pub reason: String,
}

/// The requirements of a container.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Needs {
    /// The value of its label `arpanet.node`.
    pub constraint: Constraint,
    /// The objects that must all be on the container's node.
    pub ties: Vec<Tie>,
    /// The preferred nodes, the most important one first.
    pub preferences: Vec<Preference>,
    /// The free memory that its node should have, in bytes.
    pub memory: u64,
}

/// The chosen node.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Placement {
    /// Its address.
    pub node: NodeAddr,
    /// Why it was chosen, and what excluded other nodes: one clause per node, separated by semicolons.
    pub reason: String,
}

/// Chooses a node. The order of the candidates does not affect the choice.
///
/// # Errors
/// - [`ErrorKind::InvalidInput`] if the constraint names something that no node is or has
/// - [`ErrorKind::Conflict`] if all nodes are excluded. The message has the cause for each.
pub fn place(needs: &Needs, candidates: &[Candidate]) -> Result<Placement> {
    let properties = Vec::from_iter(candidates.iter().map(Candidate::properties));
    needs.constraint.check_names(&properties)?;
    let (mut remaining, mut excluded) = (Vec::new(), Vec::new());
    for node in candidates {
        match exclusion(needs, node) {
            Some(cause) => excluded.push(format!("{} {cause}", node.name)),
            None => remaining.push(node),
        }
    }
    if remaining.iter().any(|node| node.impairment.is_none()) {
        let describe =
            |node: &&Candidate| Some(format!("{} {}", node.name, node.impairment.as_ref()?));
        excluded.extend(remaining.iter().filter_map(describe));
        remaining.retain(|node| node.impairment.is_none());
    }
    if excluded.len() > MAX_NAMED_NODES {
        let others = excluded.drain(MAX_NAMED_NODES..).count();
        excluded.push(format!("{others} more nodes are excluded"));
    }
    let lack = |node: &Candidate| node.load(needs.memory).lack;
    remaining.sort_by_key(|node| node.load(needs.memory));
    let preferred = needs.preferences.iter().find_map(|preference| {
        let Preference { node, reason } = preference;
        let candidate = remaining.iter().find(|other| other.address == *node)?;
        Some((*candidate, reason.clone()))
    });
    let (node, reason) = match (remaining.as_slice(), needs.ties.first(), preferred) {
        ([], ..) => return Err(refusal(needs, &excluded)),
        ([node], Some(tie), _) => (*node, format!("has {}", tie.object)),
        ([node], ..) => (*node, "is the only node that fits".to_owned()),
        (_, _, Some(preferred)) => preferred,
        ([node, next, ..], ..) => {
            let reason = if lack(node) < lack(next) {
                "had the most free memory"
            } else if node.instances < next.instances {
                "had the fewest containers of this service"
            } else if node.containers < next.containers {
                "had the fewest containers"
            } else {
                "had the most free memory of the nodes with the fewest containers of this service"
            };
            (*node, reason.to_owned())
        }
    };
    excluded.insert(0, format!("{} {reason}", node.name));
    Ok(Placement {
        node: node.address,
        reason: excluded.join("; "),
    })
}

/// The endpoint has applied all its filters already. Other callers have only these.
fn exclusion(needs: &Needs, node: &Candidate) -> Option<String> {
    (node.obstacle.clone())
        .or_else(|| needs.constraint.violation(node.properties()))
        .or_else(|| node.missing_tie(&needs.ties))
}

fn refusal(needs: &Needs, excluded: &[String]) -> Error {
    let message = format!("no node fits the container: {}", excluded.join("; "));
    let hint = match needs.ties.is_empty() {
        true => "arpanet2 nodes shows the state and the labels of all nodes",
        false => {
            "everything that a container uses must be on one node, and paths are those of the host on which the command runs"
        }
    };
    Error::new(ErrorKind::Conflict, message).with_hint(hint)
}

#[cfg(test)]
mod tests;
