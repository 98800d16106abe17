//! Decides on which node a container is created, and by which operations. Without I/O.

use std::collections::BTreeSet;
use std::path::Path;

use arpanet_core::{ErrorKind, NodeAddr, label};
use serde_json::Value;

use super::candidates::candidates;
use super::creations::Creation;
use super::lookup::Found;
use super::request::ContainerRequest;
use super::survey::Survey;
use crate::data::{DISPOSABLE_HINT, DataKind, data_of};
use crate::error::{ApiError, ApiResult};
use crate::json::Json;
use crate::mounts::{self, is_anonymous};
use crate::nodes::Node;
use crate::paths::PathLocation;
use crate::placement::{Constraint, Needs, Placement, Preference, Tie, place};
use crate::volumes::VolumeLocation;
use crate::{duplicates, labels};

const ENGINE_SOCKETS: [&str; 2] = ["/var/run/docker.sock", "/run/docker.sock"];

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) node: NodeAddr,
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
    CreateVolume(Value),
    CreateContainer(Value),
    /// Waits until all nodes know where the new data is, so that a power failure of its host cannot hide it.
    Announce,
    /// Removes the placeholders of the new volumes from their nodes.
    RemovePlaceholders,
    /// Permits the removal of the lost container with this id.
    MarkStopped(String),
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
    let mut operations = Vec::new();
    let lost_predecessor = check_predecessor(container, survey)?;
    check_no_second_writer(container, survey)?;
    // The inherited volumes of a cache stay behind if their node does not fit.
    let is_optional = |it: &VolumeLocation| {
        container.is_disposable && survey.predecessor.is_some() && is_anonymous(&it.name)
    };
    let volumes = Vec::from_iter(survey.volumes.iter().filter(|it| !is_optional(it)));
    let homes = survey
        .paths
        .iter()
        .map(|path| path_home(container, survey, path));
    let homes = homes.collect::<ApiResult<Vec<_>>>()?;
    let needs = Needs {
        constraint: container.constraint.clone(),
        ties: ties(container, survey, &volumes, &homes),
        preferences: preferences(container, survey),
    };
    let placement = place(&needs, &candidates(container, survey, creations)).map_err(|error| {
        match remedy(container, survey, &needs.ties, &volumes, &homes) {
            Some(hint) if error.kind() == ErrorKind::Conflict => error.with_hint(hint),
            _ => error,
        }
    })?;
    let target = &survey.nodes.0[&placement.node];

    let mut body = container.body.clone();
    add_labels(&mut body, container, &placement, &target.name, id);
    // Only the creator of a container can give up its data.
    if survey.image.has_label(label::DISPOSABLE) && !container.is_disposable {
        *body.field_mut("Labels").field_mut(label::DISPOSABLE) = "false".into();
    }
    replace_socket(&mut body, container, survey, target);
    for volume in survey
        .volumes
        .iter()
        .filter(|it| is_optional(it) && it.node() != Some(target.address))
    {
        mounts::renew_volume(body.field_mut("HostConfig"), &volume.name);
    }
    let networks = container.networks.clone();
    operations.push(Operation::Provide { networks });
    let missing = volumes
        .iter()
        .filter_map(|it| it.missing_on(target.address));
    operations.extend(missing.map(Operation::CreateVolume));
    operations.push(Operation::CreateContainer(body));
    let has_new_volume = volumes.iter().any(|it| it.is_new());
    let has_path = survey.paths.iter().any(|it| it.is_writable);
    operations.extend((has_new_volume || has_path).then_some(Operation::Announce));
    operations.extend(has_new_volume.then_some(Operation::RemovePlaceholders));
    operations.extend(lost_predecessor.map(Operation::MarkStopped));
    let warnings = [
        explain_node(container, survey, target),
        warn_about_new_data(container, survey, &homes),
    ];
    Ok(Plan {
        node: target.address,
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

/// Returns the node that has the data of a path, or `None` for a new path and for files of the entry node.
fn path_home(
    container: &ContainerRequest,
    survey: &Survey,
    location: &PathLocation,
) -> ApiResult<Option<NodeAddr>> {
    let path = &location.path;
    if let Some(Found::Live(engine, inspected)) = &survey.predecessor
        && mounts::listed(inspected)
            .iter()
            .any(|it| it.source == *path && it.is_writable)
    {
        return Ok(Some(engine.node));
    }
    let homes = location.homes(
        &container.owner,
        container.constraint != Constraint::default(),
    );
    let subject = format!("the path {path}");
    let Some(home) = homes.first().filter(|_| homes.len() == 1) else {
        if homes.len() > 1 {
            let names = Vec::from_iter(homes.iter().map(|it| survey.nodes.name(*it)));
            let message = format!("{} have different data in {subject}", names.join(" and "));
            return Err(
                ApiError::conflict(message).with_hint("rename it on all of these hosts except one")
            );
        }
        let mut unknown = survey
            .unreachable_nodes()
            .filter(|it| it.inventory.is_none());
        return match unknown.next().filter(|_| location.is_writable) {
            Some(node) => Err(node.unreachable(&format!("{subject} can be"))),
            None => Ok(None),
        };
    };
    match survey.unreachable_nodes().find(|it| it.address == *home) {
        Some(node) => Err(node.unreachable(&format!("{subject} is"))),
        None => Ok(Some(*home)),
    }
}

fn ties(
    container: &ContainerRequest,
    survey: &Survey,
    volumes: &[&VolumeLocation],
    homes: &[Option<NodeAddr>],
) -> Vec<Tie> {
    let mut ties = survey.ties.clone();
    for volume in volumes {
        let mount = container.mounts.iter().find(|it| it.source == volume.name);
        let object = match mount.filter(|mount| mount.is_anonymous()) {
            Some(mount) => format!("the anonymous volume at {}", mount.target),
            None => format!("the volume {}", volume.name),
        };
        ties.extend(volume.node().map(|node| Tie::new(object, [node].into())));
    }
    for (PathLocation { path, .. }, home) in survey.paths.iter().zip(homes) {
        ties.push(match home {
            Some(home) => Tie::new(format!("the data in the path {path}"), [*home].into()),
            None => Tie::new(
                format!("the entry node's path {path}"),
                [survey.entry].into(),
            ),
        });
    }
    if !survey.image.is_portable() {
        let object = format!("the image {}", container.image);
        ties.push(Tie::new(object, survey.image.holders()));
    }
    ties
}

fn preferences(container: &ContainerRequest, survey: &Survey) -> Vec<Preference> {
    let mut preferences = Vec::new();
    let mut prefer = |node: Option<NodeAddr>, reason: &str| {
        preferences.extend(node.map(|node| Preference::new(node, reason.to_owned())));
    };
    if let Some(feature) = container.host_feature {
        let reason = format!("is the client's host, and the container uses {feature}");
        prefer(Some(survey.entry), &reason);
    }
    if let Some(Found::Live(engine, _)) = &survey.predecessor {
        prefer(
            Some(engine.node),
            "had the container that this one has replaced",
        );
    }
    // A later container can need this one's volume together with another one, or with a path of the entry node.
    if !container.ports.is_empty() || survey.volumes.iter().any(VolumeLocation::is_new) {
        let home = survey.nodes.iter().find(|node| {
            let mut volumes = node.inventory.iter().flat_map(|it| it.volumes.values());
            volumes.any(|it| !it.is_shared && it.labels[labels::PROJECT] == *container.project)
        });
        prefer(
            home.map(|node| node.address),
            "has the other volumes of the project",
        );
        let requested = survey.volumes.iter().find_map(VolumeLocation::requested_on);
        prefer(
            requested,
            "has received the request for the container's new volume",
        );
        prefer(
            Some(survey.entry),
            "is the client's host, which gets new volumes and fixed ports",
        );
    }
    preferences
}

/// Returns the hint for a container that no node fits, if its ties are the cause.
fn remedy(
    container: &ContainerRequest,
    survey: &Survey,
    ties: &[Tie],
    volumes: &[&VolumeLocation],
    path_homes: &[Option<NodeAddr>],
) -> Option<String> {
    let has_all = |node: &Node| ties.iter().all(|tie| tie.nodes.contains(&node.address));
    let homes = volumes
        .iter()
        .map(|it| it.node())
        .chain(path_homes.iter().copied());
    let homes = BTreeSet::from_iter(homes.flatten());
    let name = survey.nodes.name(*homes.first().unwrap_or(&survey.entry));
    let is_conflict = !survey.nodes.iter().any(has_all);
    let mut paths = survey
        .paths
        .iter()
        .zip(path_homes)
        .filter(|it| it.1.is_some());
    if is_conflict && homes.len() > 1 {
        Some("copy the data of the volumes and paths to one node".to_owned())
    } else if is_conflict
        && !homes.contains(&survey.entry)
        && !homes.is_empty()
        && path_homes.contains(&None)
    {
        Some(format!("run the command on {name}"))
    } else if is_conflict && !(container.containers.is_empty() && container.links.is_empty()) {
        Some(format!(
            "give the containers that it needs the label arpanet.node={name}"
        ))
    } else if is_conflict {
        None
    } else if let Some((PathLocation { path, .. }, _)) = paths.next() {
        Some(format!(
            "to move {path}, remove its containers, copy it to the other host, rename it on {name}, and run the command on that host"
        ))
    } else {
        (volumes.iter().any(|it| is_anonymous(&it.name))).then(|| DISPOSABLE_HINT.to_owned())
    }
}

fn add_labels(
    body: &mut Value,
    container: &ContainerRequest,
    placement: &Placement,
    node: &str,
    id: &str,
) {
    let ports = Vec::from_iter(container.ports.iter().map(String::as_str)).join(",");
    let all = body.field_mut("Labels").object_mut();
    // Tools copy the labels of a container to its replacement.
    all.retain(|name, _| !name.starts_with(label::PLACEMENT));
    for (name, value) in [
        (label::PLACEMENT, placement.reason.as_str()),
        (labels::ID, id),
        (labels::NODE, node),
        (labels::GROUP, &container.group),
        (labels::PORTS, &ports),
    ] {
        all.extend((!value.is_empty()).then(|| (name.to_owned(), value.into())));
    }
}

/// Gives the container the endpoint of its node in place of a Docker socket, unless its label keeps that of the engine.
fn replace_socket(body: &mut Value, container: &ContainerRequest, survey: &Survey, target: &Node) {
    let socket = target.info().map_or(&survey.socket, |info| &info.socket);
    let mut old = vec![survey.socket.as_path()];
    if !container.keeps_engine_socket {
        old.extend(ENGINE_SOCKETS.map(Path::new));
    }
    if body.field("HostConfig").is_object() {
        mounts::replace_source(body.field_mut("HostConfig"), &old, socket);
    }
}

/// Explains a node that the user may not expect.
fn explain_node(container: &ContainerRequest, survey: &Survey, target: &Node) -> Option<String> {
    let (name, node, is_local) = (
        container.shown_name(),
        &target.name,
        target.address == survey.entry,
    );
    match (survey.paths.first(), container.ports.first()) {
        _ if survey.nodes.engines().count() < 2 => None,
        (Some(PathLocation { path, uses, .. }), _) => {
            let other = uses
                .iter()
                .find(|it| it.0 != target.address && it.1.path == *path);
            let addition = match other {
                Some(other) => format!(
                    "; {} has other data in that path",
                    survey.nodes.name(other.0)
                ),
                None if is_local => String::new(),
                None => ", which was first used there".to_owned(),
            };
            Some(format!(
                "{name} runs on {node}, because it mounts {path}{addition}"
            ))
        }
        (_, Some(port)) if !is_local => Some(format!("{name} publishes the port {port} on {node}")),
        _ => None,
    }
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
