//! Describes all nodes for the placement of a container. Without I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use super::creations::{Creation, Occupant};
use super::request::ContainerRequest;
use super::survey::Survey;
use crate::nodes::Node;
use crate::placement::Candidate;

/// The memory that a new container is assumed to use, until its node has reported the real value.
const ASSUMED_MEMORY_BYTES: u64 = 128 << 20;
/// Time until the inventories have a new container.
const INVENTORY_DELAY: Duration = Duration::from_secs(1);

pub(super) fn candidates(
    container: &ContainerRequest,
    survey: &Survey,
    creations: &[Creation],
) -> Vec<Candidate> {
    // The occupants include the earlier creations, unless these were removed since.
    let delay = match container.ports.is_empty() {
        true => INVENTORY_DELAY,
        false => Duration::ZERO,
    };
    let unlisted = (creations.iter())
        .filter(|it| it.completed.is_none_or(|at| at + delay >= survey.started))
        .map(|it| &it.occupant);
    let occupants = survey.occupants.iter().chain(unlisted);
    let occupants: BTreeMap<&str, &Occupant> = occupants.map(|it| (&*it.id, it)).collect();
    let candidate = |node: &Node| {
        let mut candidate = Candidate::new(node.address, &node.name);
        let status = survey.statuses.iter().find(|it| it.address == node.address);
        let here = occupants.values().filter(|it| it.node == node.address);
        candidate.instances = here
            .clone()
            .filter(|it| it.group == container.group)
            .count();
        let port = here.flat_map(|it| conflicting_ports(container, it)).next();
        let is_drained = status.is_some_and(|status| status.drained);
        candidate.obstacle = (obstacle(container, survey, node))
            .or_else(|| is_drained.then(|| "is drained".to_owned()))
            .or_else(|| port.map(|port| format!("already uses the port {port}")));
        candidate.labels = status.map(|it| it.labels.clone()).unwrap_or_default();
        let memory = status.and_then(|it| it.resources).unwrap_or_default();
        let recent = creations
            .iter()
            .filter(|it| it.occupant.node == node.address);
        let used = memory.memory_used_bytes + ASSUMED_MEMORY_BYTES * recent.count() as u64;
        candidate.free_memory = memory.memory_bytes.saturating_sub(used);
        candidate
    };
    survey.nodes.iter().map(candidate).collect()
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

/// Another service of the same project does not count: Compose can be about to replace it.
fn conflicting_ports<'a>(
    container: &'a ContainerRequest,
    other: &'a Occupant,
) -> impl Iterator<Item = &'a String> {
    let is_same_project = !container.project.is_empty() && other.project == container.project;
    let counts = !is_same_project || other.group == container.group;
    (container.ports.intersection(&other.ports)).filter(move |_| counts)
}
