//! Finds containers with data that have one name in one network, and decides which one is established. Without I/O.

use std::collections::BTreeMap;

use arpanet_core::NodeAddr;
use arpanet_core::application::{Applications, DuplicateKind};

use crate::data::DataKind;
use crate::error::{ApiError, ApiResult};
use crate::inventory::{ContainerSummary, Inventory};
use crate::json::Json;
use crate::labels;
use crate::nodes::Nodes;

/// A container with its node, and the time from which the cluster has its data.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Contender<'a> {
    pub(crate) node: NodeAddr,
    pub(crate) container: &'a ContainerSummary,
    pub(crate) since: i64,
}

/// Whether two containers would be the same one on one engine. Replicas of a service count if they would share their data there.
fn has_same_role(a: &ContainerSummary, b: &ContainerSummary) -> bool {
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
    contenders.sort_by_key(|it| (it.since, it.container.created, it.node));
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

/// Returns since when the cluster has the data of a local container, given the inventory from before its last change.
///
/// A replacement inherits the time. Another new container comes after all known duplicates, also if the clocks differ.
/// `others` are the inventories of the other nodes.
pub(crate) fn since<'a>(
    container: &ContainerSummary,
    before: &'a Inventory,
    others: impl Iterator<Item = &'a Inventory>,
) -> i64 {
    if let Some(known) = before.containers.get(&container.id) {
        return known.since();
    } else if container.data.is_none() {
        return container.since();
    }
    let others = Vec::from_iter(others.flat_map(|it| it.containers.values()));
    let replaced = before
        .containers
        .values()
        .filter(|it| has_same_role(container, it));
    let replaced = replaced.chain(others.iter().copied().filter(|it| container.replaces(it)));
    let inherited = replaced
        .filter(|it| it.data.is_some())
        .map(ContainerSummary::since)
        .min();
    let earlier = others.iter().filter(|it| are_duplicates(container, it));
    inherited.unwrap_or_else(|| {
        earlier
            .map(|it| it.since().saturating_add(1))
            .fold(container.since(), i64::max)
    })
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
