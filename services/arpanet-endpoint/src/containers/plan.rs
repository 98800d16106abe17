//! Decides on which node a container is created, and by which operations. Without I/O.

use std::collections::BTreeSet;

use arpanet_core::replacement::Suffix;
use arpanet_core::{ErrorKind, NodeAddr};
use serde_json::Value;

use super::candidates::{ASSUMED_MEMORY_BYTES, candidates};
use super::lookup::Found;
use super::occupants::{self, Creation, Occupant};
use super::ports::publication::Publication;
use super::request::ContainerRequest;
use super::rewrite::Rewrite;
use super::succession::Succession;
use super::survey::Survey;
use super::ties::Ties;
use crate::data::{DataKind, data_of};
use crate::error::ApiResult;
use crate::files::CopiedFiles;
use crate::json::Json;
use crate::nodes::Node;
use crate::placement::{Candidate, Needs, place};
use crate::removals::is_running;
use crate::volumes::VolumeLocation;
use crate::{duplicates, mounts};

#[derive(Debug)]
pub(super) struct Plan {
    /// The new container, with its node.
    pub(super) occupant: Occupant,
    pub(super) operations: Vec<Operation>,
    /// Compose and `docker run` print them.
    pub(super) warnings: Vec<String>,
}

/// A step of a creation, on the chosen node.
#[derive(Debug)]
pub(super) enum Operation {
    /// Copies the image, and waits for the networks.
    Provide {
        networks: BTreeSet<String>,
    },
    CopyFiles(CopiedFiles),
    CreateVolume(Value),
    /// The name differs from the requested one for a further replica that starts during a deploy.
    CreateContainer {
        name: Option<String>,
        body: Value,
    },
    /// Protects the container from a prune until its start, because it replaces one that runs.
    KeepUntilStart,
    /// Waits until all nodes know the new data or the successor, so that a failure of its host cannot hide it.
    Announce,
    /// Removes the placeholders of the new volumes from their nodes.
    RemovePlaceholders,
    /// Permits the removal of the lost container with this id.
    MarkStopped(String),
    /// Keeps the container whose id starts with this running, although the client stops and removes it next.
    KeepPredecessor(String),
}

/// `id` becomes the label `arpanet.placement.id`.
///
/// # Errors
/// If no node fits, or the container would not get its data.
pub(super) fn plan(
    container: &ContainerRequest,
    survey: &Survey,
    creations: &[Creation],
    id: &str,
) -> ApiResult<Plan> {
    let lost_predecessor = check_predecessor(container, survey)?;
    check_no_second_writer(container, survey)?;
    let occupants =
        occupants::with_creations(&survey.occupants, creations, (container, survey.started));
    let candidates = candidates(container, survey, &occupants, creations);
    let publication = Publication::new(container, survey, &occupants)?;
    let Succession {
        generation,
        warning,
    } = Succession::decide(container, survey, &publication)?;
    let ties = Ties::find(container, survey, &publication, &candidates)?;
    let needs = Needs {
        constraint: container.constraint.clone(),
        ties: ties.all.clone(),
        preferences: ties.preferences(publication.home, &candidates, &occupants),
        memory: container.memory.max(ASSUMED_MEMORY_BYTES),
    };
    let placement = place(&needs, &candidates).map_err(|error| match ties.remedy() {
        Some(hint) if error.kind() == ErrorKind::Conflict => error.with_hint(hint),
        _ => error,
    })?;
    let target = &survey.nodes.0[&placement.node];
    let ports = publication.plan(survey, target.address, id, generation.is_some())?;
    let files = (target.address != survey.entry && !ties.copies.is_empty()).then(|| CopiedFiles {
        id: id.to_owned(),
        source: survey.entry,
        originals: ties.copies.clone(),
    });

    let body = Rewrite {
        container,
        survey,
        target,
        id,
        reason: &placement.reason,
        project_home: publication.project_home,
        ports: &ports,
        generation,
        files: files.as_ref(),
        volumes: &ties.volumes,
    }
    .apply();
    let occupant = Occupant {
        has_volume: ties
            .volumes
            .iter()
            .any(|it| !mounts::is_anonymous(&it.name)),
        ..Occupant::new(
            target.address,
            id,
            container.shown_name(),
            body.field("Labels"),
        )
    };

    let networks = container.networks.clone();
    let mut operations = vec![Operation::Provide { networks }];
    operations.extend(files.map(Operation::CopyFiles));
    let missing = ties
        .volumes
        .iter()
        .filter_map(|it| it.missing_on(target.address));
    operations.extend(missing.map(Operation::CreateVolume));
    let is_further = generation.is_some() && container.predecessor().is_none();
    let name = is_further.then(|| Suffix::Next.append(&container.name, id));
    operations.push(Operation::CreateContainer { name, body });
    let replaces_running =
        matches!(&survey.predecessor, Some(Found::Live(_, it)) if is_running(it));
    operations
        .extend((replaces_running || generation.is_some()).then_some(Operation::KeepUntilStart));
    let has_new_volume = ties.volumes.iter().any(|it| it.is_new());
    let has_path = survey.paths.iter().any(|it| it.is_writable);
    operations.extend(
        (has_new_volume || has_path || replaces_running || generation.is_some())
            .then_some(Operation::Announce),
    );
    operations.extend(has_new_volume.then_some(Operation::RemovePlaceholders));
    operations.extend(lost_predecessor.map(Operation::MarkStopped));
    let kept = container.predecessor().filter(|_| generation.is_some());
    operations.extend(kept.map(|id| Operation::KeepPredecessor(id.to_owned())));

    // Compose shows only one warning for each container.
    let (name, node, causes) = (container.shown_name(), &target.name, &ties.causes);
    let has_choice = survey.nodes.engines().count() > 1 && !causes.is_empty();
    let mut clauses = Vec::from_iter(
        has_choice.then(|| format!("runs on {node}, because it {}", causes.join(", and it "))),
    );
    clauses.extend(ports.warnings.into_iter().chain(warning));
    clauses.extend(warn_about_memory(container, &candidates, target));
    let warnings = [
        (!clauses.is_empty()).then(|| format!("{name} {}", clauses.join(". It "))),
        warn_about_new_data(container, survey, &ties.path_homes),
    ];
    Ok(Plan {
        occupant,
        operations,
        warnings: warnings.into_iter().flatten().collect(),
    })
}

/// Fails if the container that Compose replaces has a duplicate, or is lost with its data. Returns the id of another lost one.
fn check_predecessor(container: &ContainerRequest, survey: &Survey) -> ApiResult<Option<String>> {
    match &survey.predecessor {
        None => Ok(None),
        Some(found @ Found::Live(engine, _)) => {
            let name = found.id_and_name().1;
            duplicates::check_unique(&survey.applications, &survey.nodes, engine.node, name)
                .map(|()| None)
        }
        Some(Found::Lost(lost)) => {
            let is_given_up = container.is_disposable && lost.summary.has_only_anonymous_volumes();
            match (lost.summary.data.is_none() || is_given_up) && !lost.is_on_hidden_node() {
                true => Ok(Some(lost.summary.id.clone())),
                false => Err(lost.unreachable()),
            }
        }
    }
}

/// A container that was removed while its node is unreachable can still write to a volume of a file server.
fn check_no_second_writer(container: &ContainerRequest, survey: &Survey) -> ApiResult<()> {
    for node in survey.unreachable_nodes() {
        let all = node.inventory.iter().flat_map(|it| it.containers.values());
        for old in all.filter(|it| it.is_running && survey.removals.covers(it.key(), true)) {
            if let Some(name) = container
                .volumes()
                .find(|name| old.has_data(DataKind::Volume, name))
            {
                let subject = format!(
                    "the removed container {} can still use the volume {name}",
                    old.name
                );
                return Err(node.unreachable(&subject));
            }
        }
    }
    Ok(())
}

fn warn_about_memory(
    container: &ContainerRequest,
    candidates: &[Candidate],
    target: &Node,
) -> Option<String> {
    let free = candidates
        .iter()
        .find(|it| it.address == target.address)?
        .free_memory;
    let (needed, node) = (container.memory, &target.name);
    (free < needed && candidates.iter().any(|it| it.free_memory > 0)).then(|| {
        format!(
            "can use {} MiB of memory, and {node} has only {} MiB left",
            needed >> 20,
            free >> 20
        )
    })
}

/// Both sides of a partition accept commands, so an unreachable node can have created the same data.
fn warn_about_new_data(
    container: &ContainerRequest,
    survey: &Survey,
    homes: &[Option<NodeAddr>],
) -> Option<String> {
    let absent = &survey.unreachable_nodes().next()?.name;
    let mut mounts = container.mounts.clone();
    mounts::add_anonymous(&mut mounts, survey.image.volumes());
    mounts.retain(|mount| {
        let is_existing = |it: &VolumeLocation| it.name == mount.source && !it.is_new();
        let mut paths = survey.paths.iter().zip(homes);
        !survey.volumes.iter().any(is_existing)
            && !paths.any(|it| it.0.path == mount.source && it.1.is_some())
    });
    let data = data_of(&mounts, container.body.field("Labels"))
        .into_iter()
        .next()?;
    let name = container.shown_name();
    Some(format!(
        "{data} of {name} is new; {absent} is unreachable, and can have created its own meanwhile"
    ))
}
