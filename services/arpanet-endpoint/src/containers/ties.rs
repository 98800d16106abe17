//! Finds what holds a new container on a node, and which nodes it prefers. Without I/O.

use std::collections::BTreeSet;
use std::path::Path;

use arpanet_core::{NodeAddr, label};

use super::candidates::{by_room, projects_with_volumes};
use super::lookup::Found;
use super::occupants::Occupant;
use super::ports::publication::Publication;
use super::request::ContainerRequest;
use super::survey::Survey;
use crate::data::DISPOSABLE_HINT;
use crate::error::{ApiError, ApiResult};
use crate::files::{Original, Readiness};
use crate::mounts::{self, is_anonymous};
use crate::nodes::Node;
use crate::paths::{PathLocation, UsedPath};
use crate::placement::{Candidate, Constraint, Preference, Tie};
use crate::volumes::VolumeLocation;

/// Everything that holds a container.
#[derive(Debug)]
pub(super) struct Ties<'a> {
    container: &'a ContainerRequest,
    survey: &'a Survey,
    /// The volumes that it must get.
    pub(super) volumes: Vec<&'a VolumeLocation>,
    /// The node with the data of each path of the survey.
    pub(super) path_homes: Vec<Option<NodeAddr>>,
    /// The mounts that are copied if it runs on another node than the entry node.
    pub(super) copies: Vec<Original>,
    pub(super) all: Vec<Tie>,
    /// The end of "… runs on NODE, because it" for the ties that get a warning.
    pub(super) causes: Vec<String>,
    has_port_tie: bool,
}

impl<'a> Ties<'a> {
    /// # Errors
    /// If the container would not get its data, or a read-only path does not exist.
    pub(super) fn find(
        container: &'a ContainerRequest,
        survey: &'a Survey,
        ports: &Publication<'_>,
        candidates: &[Candidate],
    ) -> ApiResult<Self> {
        // The inherited volumes of a cache stay behind if their node does not fit.
        let is_optional = |it: &VolumeLocation| {
            container.is_disposable && survey.predecessor.is_some() && is_anonymous(&it.name)
        };
        let homes = survey
            .paths
            .iter()
            .map(|path| path_home(container, survey, path));
        let mut ties = Self {
            container,
            survey,
            volumes: survey
                .volumes
                .iter()
                .filter(|it| !is_optional(it))
                .collect(),
            path_homes: homes.collect::<ApiResult<_>>()?,
            copies: Vec::new(),
            all: Vec::new(),
            causes: Vec::new(),
            has_port_tie: false,
        };
        for (tie, cause) in &survey.ties {
            ties.all.push(tie.clone());
            ties.causes.extend(cause.clone());
        }
        ties.add_volumes();
        ties.add_paths()?;
        if !survey.image.is_portable() {
            let object = format!("the image {}", container.image);
            ties.causes
                .push(format!("uses {object}, which other nodes cannot get"));
            ties.all.push(Tie::new(object, survey.image.holders()));
        }
        // A constraint that excludes the usual host means that the user has chosen another one.
        let is_allowed = |node: NodeAddr| {
            let mut all = candidates.iter();
            all.any(|it| it.address == node && container.constraint.violation(it).is_none())
        };
        let is_held_elsewhere = ties.all.iter().any(|it| !it.nodes.contains(&survey.entry));
        if container.uses_host_gateway
            && is_allowed(survey.entry)
            && !(is_held_elsewhere && survey.predecessor.is_some())
        {
            ties.add("the programs behind host-gateway", survey.entry);
            ties.causes
                .push("reaches that host as host-gateway".to_owned());
        }
        if let Some(feature) = &ports.engine_feature
            && (is_allowed(ports.home) || !container.home.is_empty())
        {
            ties.add("the published ports, which cannot be forwarded", ports.home);
            ties.causes.push(format!("publishes a port {feature}"));
            ties.has_port_tie = true;
        } else if ports.needs_forwarding() {
            let object = "a version that receives forwarded ports".to_owned();
            ties.add_capability(object, survey.forwarding_nodes());
        }
        Ok(ties)
    }

    fn add(&mut self, object: impl Into<String>, node: NodeAddr) {
        self.all.push(Tie::new(object.into(), [node].into()));
    }

    fn add_capability(&mut self, object: String, nodes: BTreeSet<NodeAddr>) {
        if self
            .survey
            .nodes
            .engines()
            .any(|it| !nodes.contains(&it.node))
        {
            self.all.push(Tie::new(object, nodes));
        }
    }

    fn add_volumes(&mut self) {
        let mut cause = None;
        for volume in self.volumes.clone() {
            let mount = self
                .container
                .mounts
                .iter()
                .find(|it| it.source == volume.name);
            let object = match mount.filter(|mount| mount.is_anonymous()) {
                Some(mount) => format!("the anonymous volume at {}", mount.target),
                None => format!("the volume {}", volume.name),
            };
            if volume.is_new() || volume.node().is_some() {
                cause.get_or_insert_with(|| format!("uses {object}"));
            }
            if let Some(node) = volume.node() {
                self.add(object, node);
            }
        }
        // Only containers of Compose get a warning about their volumes.
        (self.causes).extend(cause.filter(|_| !self.container.project.is_empty()));
    }

    fn add_paths(&mut self) -> ApiResult<()> {
        let (survey, mut causes) = (self.survey, Vec::new());
        for (location, home) in survey.paths.iter().zip(self.path_homes.clone()) {
            let (path, node) = (&location.path, home.unwrap_or(survey.entry));
            let other = location
                .uses
                .iter()
                .find(|it| it.0 != node && it.1.path == *path);
            let is_in_project = Path::new(path).starts_with(&self.container.project_directory)
                && !self.container.project_directory.is_empty();
            // A path of the entry node can be copied again after its only writer has made the mount read-only.
            let is_own = |used: &UsedPath| used.owners.iter().all(|it| *it == self.container.owner);
            let is_freed = node == survey.entry && location.uses.iter().all(|it| is_own(&it.1));
            let addition = match (
                home.filter(|_| !is_freed),
                survey.files.mounts.get(path),
                other,
            ) {
                (None, Some(Readiness::Copyable(original)), _) => {
                    self.copies
                        .extend((!self.copies.contains(original)).then(|| original.clone()));
                    continue;
                }
                (None, Some(Readiness::Missing), _)
                    if location.uses.iter().all(|it| it.0 != node) =>
                {
                    return Err(missing_path(path, &survey.nodes.name(node)));
                }
                (.., Some(other)) => format!(
                    "; {} has other data in that path",
                    survey.nodes.name(other.0)
                ),
                _ if node != survey.entry => ", which was first used there".to_owned(),
                (_, Some(Readiness::Uncopyable(reason)), _) => {
                    format!(", which is not copied, because {reason}")
                }
                _ if location.is_writable && is_in_project => {
                    " as writable; if it only reads that path, :ro lets it run on any node"
                        .to_owned()
                }
                _ if home.is_some() && !location.is_writable => {
                    ", which a container has mounted as writable".to_owned()
                }
                _ => String::new(),
            };
            causes.push(format!("mounts {path}{addition}"));
            match home {
                Some(home) => self.add(format!("the data in the path {path}"), home),
                None => self.add(format!("the entry node's path {path}"), survey.entry),
            }
        }
        let more = causes.len().saturating_sub(1);
        let more = (more > 0).then(|| format!("has {more} more such paths"));
        self.causes.extend(causes.into_iter().take(1).chain(more));
        if !self.copies.is_empty() {
            let has_files = |node: &&Node| node.info().is_some_and(|it| it.files.is_some());
            let nodes = survey.nodes.iter().filter(has_files).map(|it| it.address);
            let object = "a version that receives copies of files".to_owned();
            self.add_capability(object, nodes.chain([survey.entry]).collect());
        }
        Ok(())
    }

    pub(super) fn preferences(
        &self,
        home: NodeAddr,
        candidates: &[Candidate],
        occupants: &[Occupant],
    ) -> Vec<Preference> {
        let (container, survey, mut preferences) = (self.container, self.survey, Vec::new());
        let mut prefer = |node: NodeAddr, reason: &str| {
            preferences.push(Preference::new(node, reason.to_owned()));
        };
        if let Some(feature) = container.host_feature {
            let reason = format!("is the client's host, and the container uses {feature}");
            prefer(survey.entry, &reason);
        }
        if let Some(Found::Live(engine, _)) = &survey.predecessor
            && !survey.is_freed()
        {
            let mut fitting = candidates
                .iter()
                .filter(|it| it.free_memory >= container.memory);
            if fitting.clone().next().is_none() || fitting.any(|it| it.address == engine.node) {
                prefer(engine.node, "had the container that this one has replaced");
            }
        }
        // A later container can need this one's volume together with another one, or with a path of the entry node.
        if let Some(volume) = survey.volumes.iter().find(|it| it.is_new()) {
            let has_project =
                |node: &&Node| projects_with_volumes(node, occupants).contains(&*container.project);
            for node in survey.nodes.iter().filter(has_project) {
                prefer(node.address, "has the other volumes of the project");
            }
            if volume.is_requested_by_compose() && !survey.files.ties_volumes {
                for node in by_room(survey, candidates, occupants) {
                    prefer(
                        node,
                        "had the most free disk space and memory for the volumes of a project",
                    );
                }
            }
            if let Some(node) = volume.requested_on() {
                prefer(
                    node,
                    "has received the request for the container's new volume",
                );
            }
            prefer(survey.entry, "is the client's host, which gets new volumes");
        }
        // Without Compose, tools such as Testcontainers expect the ports of one engine.
        let has_replica = occupants.iter().any(|it| it.is_replica_of(container));
        if container.project.is_empty() && !container.ports.is_empty() && !has_replica {
            prefer(home, "has the container's published ports");
        }
        preferences
    }

    /// Returns the hint for a container that no node fits, if its ties are the cause.
    pub(super) fn remedy(&self) -> Option<String> {
        let (container, survey) = (self.container, self.survey);
        let has_all = |node: &Node| self.all.iter().all(|tie| tie.nodes.contains(&node.address));
        let homes = self.volumes.iter().map(|it| it.node());
        let homes = BTreeSet::from_iter(homes.chain(self.path_homes.iter().copied()).flatten());
        let name = survey.nodes.name(*homes.first().unwrap_or(&survey.entry));
        let is_conflict = !survey.nodes.iter().any(has_all);
        let is_on_entry = |tie: &Tie| tie.nodes == [survey.entry].into();
        let mut paths = survey
            .paths
            .iter()
            .zip(&self.path_homes)
            .filter(|it| it.1.is_some());
        if is_conflict && homes.len() > 1 {
            Some("bring the data to one node: arpanet2 move CONTAINER --volumes --to NODE moves volumes".to_owned())
        } else if self.has_port_tie && (homes.is_empty() != is_conflict) {
            let name = if is_conflict { &name } else { "NODE" };
            Some(format!(
                "the label {}={name} opens the ports on that node instead",
                label::HOME
            ))
        } else if is_conflict
            && !homes.contains(&survey.entry)
            && !homes.is_empty()
            && self.all.iter().any(is_on_entry)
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
            (self.volumes.iter().any(|it| is_anonymous(&it.name)))
                .then(|| DISPOSABLE_HINT.to_owned())
        }
    }
}

fn missing_path(path: &str, node: &str) -> ApiError {
    ApiError::invalid(format!("the source {path} of a read-only mount does not exist on {node}")).with_hint(format!(
        "create it there; a client on another computer sends no files, so copy the project to {node}, or use a config with content"
    ))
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
