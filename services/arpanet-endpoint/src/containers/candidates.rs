//! Describes all nodes for the placement of a container, and ranks them for the volumes of a project. Without I/O.

use std::collections::BTreeSet;

use arpanet_core::NodeAddr;

use super::occupants::{Creation, Occupant};
use super::request::ContainerRequest;
use super::survey::Survey;
use crate::json::Json;
use crate::labels;
use crate::nodes::Node;
use crate::placement::Candidate;

/// The memory that a new container is assumed to use, until its node has reported the real value.
pub(super) const ASSUMED_MEMORY_BYTES: u64 = 128 << 20;
/// The entry node keeps a project's volumes unless another node is better by this factor, because paths can join them only there.
const ENTRY_ADVANTAGE: f64 = 1.25;

pub(super) fn candidates(
    container: &ContainerRequest,
    survey: &Survey,
    occupants: &[Occupant],
    creations: &[Creation],
) -> Vec<Candidate> {
    // The replicas of a service that is no longer tied are all placed again.
    let (is_freed, hash) = (survey.is_freed(), container.config_hash());
    let candidate = |node: &Node| {
        let mut candidate = Candidate::new(node.address, &node.name);
        let status = survey.statuses.iter().find(|it| it.address == node.address);
        let resources = status.and_then(|it| it.resources).unwrap_or_default();
        let here = occupants.iter().filter(|it| it.node == node.address);
        let (replaced, others): (Vec<_>, Vec<_>) = here.partition(|it| it.is_replaced);
        let is_instance =
            |it: &Occupant| it.group == container.group && (!is_freed || it.config_hash == hash);
        candidate.instances = others.iter().filter(|it| is_instance(it)).count();
        let active = others.iter().filter(|it| it.is_active);
        // The entry node gets the project's containers with paths in any case.
        let expected = usize::from(node.address == survey.entry && !container.project.is_empty());
        candidate.containers = active.clone().count() + expected;
        let is_drained = status.is_some_and(|status| status.drained);
        let lacks_cpus = (1..container.cpus).contains(&resources.cpus.into());
        candidate.obstacle = (obstacle(container, survey, node))
            .or_else(|| is_drained.then(|| "is drained".to_owned()))
            .or_else(|| lacks_cpus.then(|| format!("has only {} CPUs", resources.cpus)));
        candidate.labels = status.map(|it| it.labels.clone()).unwrap_or_default();
        let recent = creations
            .iter()
            .filter(|it| it.occupant.node == node.address);
        let used = resources.memory_used_bytes + ASSUMED_MEMORY_BYTES * recent.count() as u64;
        let used = used.saturating_sub(replaced.iter().map(|it| it.memory).sum());
        let promised = active.fold(0, |sum: u64, it| sum.saturating_add(it.memory));
        candidate.free_memory = resources.memory_bytes.saturating_sub(used.max(promised));
        candidate
    };
    survey.nodes.iter().map(candidate).collect()
}

/// Returns the nodes, with the best one for the volumes of a new project first.
///
/// A node's room is the scarcer of its free disk space and memory, relative to the largest. The projects with volumes on it share that.
pub(super) fn by_room(
    survey: &Survey,
    candidates: &[Candidate],
    occupants: &[Occupant],
) -> Vec<NodeAddr> {
    let free_disk = |node: &Candidate| {
        let status = survey.statuses.iter().find(|it| it.address == node.address);
        let resources = status.and_then(|it| it.resources).unwrap_or_default();
        resources
            .disk_bytes
            .saturating_sub(resources.disk_used_bytes)
    };
    let share = |node: &Candidate, free: &dyn Fn(&Candidate) -> u64| {
        let largest = candidates.iter().map(free).max().unwrap_or_default();
        (free(node) as f64 + 1.0) / (largest as f64 + 1.0)
    };
    let room = |node: &Candidate| {
        let projects = projects_with_volumes(&survey.nodes.0[&node.address], occupants);
        let room = share(node, &free_disk).min(share(node, &|it| it.free_memory));
        let advantage = if node.address == survey.entry {
            ENTRY_ADVANTAGE
        } else {
            1.0
        };
        room * advantage / (projects.len() + 1) as f64
    };
    let mut nodes = Vec::from_iter(candidates.iter().map(|it| (room(it), it.address)));
    nodes.sort_by(|left, right| right.0.total_cmp(&left.0));
    nodes.into_iter().map(|it| it.1).collect()
}

/// Returns the projects that have volumes on a node, or containers with volumes.
pub(super) fn projects_with_volumes<'a>(
    node: &'a Node,
    occupants: &'a [Occupant],
) -> BTreeSet<&'a str> {
    let volumes = node.inventory.iter().flat_map(|it| it.volumes.values());
    let volumes = volumes.filter(|it| !it.is_shared);
    let users = occupants
        .iter()
        .filter(|it| it.node == node.address && it.has_volume);
    let projects = volumes.map(|it| it.labels[labels::PROJECT].text());
    let projects = projects.chain(users.map(|it| it.project.as_str()));
    projects.filter(|it| !it.is_empty()).collect()
}

fn obstacle(container: &ContainerRequest, survey: &Survey, node: &Node) -> Option<String> {
    if node.engine.is_none() || survey.image.unreachable.contains(&node.address) {
        return Some(node.absence().to_owned());
    }
    let info = node.info()?;
    let needed = container
        .min_version
        .filter(|version| *version > info.api.max);
    if let Some(version) = needed.or(container.version.filter(|it| !info.api.contains(*it))) {
        Some(format!(
            "accepts the API versions {}, not {version}",
            info.api
        ))
    } else {
        survey.image.obstacle(node)
    }
}
