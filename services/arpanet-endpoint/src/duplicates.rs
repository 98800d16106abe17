//! Finds containers with data that have one name in one network, and decides which one is established.
//!
//! The node of each container publishes its rank, and the lowest one wins. So all nodes and releases agree, whatever their clocks show.

use std::collections::BTreeMap;
use std::sync::Arc;

use arpanet_core::NodeAddr;
use arpanet_core::application::{Applications, DuplicateKind};

use crate::context::Context;
use crate::data::DataKind;
use crate::error::{ApiError, ApiResult};
use crate::inventory::{ContainerSummary, Inventory};
use crate::json::Json;
use crate::labels;
use crate::nodes::{Node, Nodes};
use crate::removals::Removals;

/// The rank of a container whose node is no member, or has only just joined again.
pub(crate) const UNRANKED: i64 = i64::MAX;
/// The ranks of version 0.1.3 are milliseconds since 1970. Those of new containers begin far above them.
const FIRST_LOGICAL_RANK: i64 = 1 << 50;
/// The distance by which a container precedes one that was given up. Each of its moves adds to its rank.
const LEAD: i64 = 1_000_000;

/// A container with its node and its rank.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Contender<'a> {
    pub(crate) node: NodeAddr,
    pub(crate) container: &'a ContainerSummary,
    pub(crate) rank: i64,
}

/// Whether two containers would be the same one on one engine. Replicas of a service count if they would share their data there.
pub(crate) fn has_same_role(a: &ContainerSummary, b: &ContainerSummary) -> bool {
    let has_same =
        |label: &str| !a.labels[label].text().is_empty() && a.labels[label] == b.labels[label];
    let is_same_service = has_same(labels::PROJECT)
        && has_same(labels::SERVICE)
        && [a, b].iter().all(|it| it.service().is_some());
    let mut paths = a.all_data().iter().filter(|it| it.kind == DataKind::Path);
    a.name == b.name
        || (is_same_service
            && (has_same(labels::NUMBER) || paths.any(|it| b.all_data().contains(it))))
}

/// Whether clients can reach both containers by one name, although they have different data. They must be on different nodes.
fn are_duplicates(a: &ContainerSummary, b: &ContainerSummary) -> bool {
    let details = a.details.as_ref().zip(b.details.as_ref());
    // Only containers with data have networks.
    details.is_some_and(|(a, b)| !a.networks.is_disjoint(&b.networks))
        && has_same_role(a, b)
        && !a.replaces(b)
        && !b.replaces(a)
}

/// Returns the groups of duplicates, each with the established container first.
pub(crate) fn find(mut contenders: Vec<Contender<'_>>) -> Vec<Vec<Contender<'_>>> {
    contenders.sort_by_key(|it| (it.rank, it.node));
    let mut groups: Vec<Vec<Contender<'_>>> = Vec::new();
    // The indexes of the groups, by the name and by the service of their established container.
    let mut indexes: BTreeMap<String, Vec<usize>> = BTreeMap::new();
    for contender in contenders {
        let container = contender.container;
        let keys = [
            container.name.clone(),
            crate::paths::owner("", &container.labels),
        ];
        let keys = keys.into_iter().filter(|key| !key.is_empty());
        let mut candidates = keys.clone().filter_map(|key| indexes.get(&key)).flatten();
        let found = candidates.find(|index| {
            let established = groups[**index][0];
            established.node != contender.node && are_duplicates(established.container, container)
        });
        match found {
            Some(index) => groups[*index].push(contender),
            None => {
                keys.for_each(|key| indexes.entry(key).or_default().push(groups.len()));
                groups.push(vec![contender]);
            }
        }
    }
    groups.retain(|group| group.len() > 1);
    groups
}

/// What a node knows when it ranks its containers.
#[derive(Debug)]
pub(crate) struct Ranking {
    /// The rank of new data without a known duplicate.
    lowest_new: i64,
    /// The inventories of the other members.
    members: Vec<Arc<Inventory>>,
    /// The last inventories of the nodes that were removed, and have not joined again.
    absent: Vec<Arc<Inventory>>,
    removals: Removals,
}

impl Ranking {
    pub(crate) async fn of(context: &Context) -> Self {
        let roster = context
            .cluster
            .discovery()
            .roster()
            .await
            .unwrap_or_default();
        let (nodes, local) = (context.nodes(), context.local.node);
        let others = nodes.iter().filter(|node| node.address != local);
        let mut absent = context.inventory.former();
        absent.retain(|node, _| *node != local && nodes.0.get(node).and_then(Node::info).is_none());
        // The count grows when a node joins again, so its data follows all that was created during its absence.
        // The sides of a partition have the same count. The one with the majority wins, and then the lower address.
        let admissions = i64::from(u32::try_from(roster.removal_count()).unwrap_or(u32::MAX));
        let is_minority = i64::from(!context.cluster.has_quorum());
        Self {
            lowest_new: FIRST_LOGICAL_RANK
                + (admissions << 17 | is_minority << 16 | i64::from(local.index())),
            members: others.filter_map(|node| node.inventory.clone()).collect(),
            absent: absent.into_values().collect(),
            removals: Removals::of(context),
        }
    }

    /// Returns the rank of a local container with data, given the local inventory from before its last change.
    ///
    /// A known container keeps its rank, and a replacement inherits it. Another container follows all known duplicates.
    pub(crate) fn rank(&self, container: &ContainerSummary, before: &Inventory) -> i64 {
        let others = self.members.iter().flat_map(|it| it.containers.values());
        let rivals = others.clone().filter(|other| {
            are_duplicates(container, other) && !self.removals.covers(other.key(), other.is_running)
        });
        let last_rival = rivals.map(ContainerSummary::rank).max();
        let local = before.containers.values();
        let replaced = local.filter(|earlier| has_same_role(container, earlier));
        let replaced = replaced.chain(others.filter(|earlier| container.replaces(earlier)));
        // An engine can list a new container before it has its mounts.
        let known = before.containers.get(&container.id);
        let inherited = match known.filter(|known| known.data.is_some()) {
            Some(known) => Some(known.rank()),
            None => (replaced
                .filter(|it| it.data.is_some())
                .map(ContainerSummary::rank))
            .min(),
        };
        let after_rivals = last_rival.map_or(0, |rank| rank.saturating_add(1));
        let rank = inherited.filter(|rank| *rank != UNRANKED);
        let rank = rank.unwrap_or(self.lowest_new.max(after_rivals));
        // A node of version 0.1.3 keeps the ranks of its containers when it joins again.
        let absent = self.absent.iter().flat_map(|it| it.containers.values());
        let given_up =
            absent.filter(|other| last_rival.is_none() && are_duplicates(container, other));
        given_up
            .map(|other| other.rank().saturating_sub(LEAD))
            .fold(rank, i64::min)
    }
}

/// Fails if a container has a duplicate. Compose would otherwise take one of them for a surplus replica, and remove it.
pub(crate) fn check_unique(
    applications: &Applications,
    nodes: &Nodes,
    node: NodeAddr,
    name: &str,
) -> ApiResult<()> {
    let mut all = applications
        .duplicates
        .iter()
        .filter(|it| it.kind == DuplicateKind::Data);
    let Some(duplicate) = all.find(|it| it.copies.iter().any(|it| it.0 == node && it.1 == name))
    else {
        return Ok(());
    };
    let places = Vec::from_iter(duplicate.copies.iter().map(|it| nodes.name(it.0)));
    let message = format!(
        "{name} exists with different data on {}, and clients reach only the first one",
        places.join(" and ")
    );
    Err(ApiError::conflict(message).with_hint(format!(
        "remove the one that you do not need, which keeps its volumes: arpanet2 docker NODE rm -f {name}"
    )))
}
