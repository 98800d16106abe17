//! Decides on which node a container is created, and what must happen before and after that.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::conventions::Suffix;
use arpanet_core::{ErrorKind, NodeAddr, label};

use super::fit::{self, ASSUMED_MEMORY_BYTES, Demands, Host};
use super::overlap::Succession;
use super::placed::{self, Creation, PlacedContainer};
use super::placement::{Candidate, Needs, Placement, place};
use super::privileges::{warn_about_address, warn_about_mounts};
use super::publication::Publication;
use super::rewrite::Rewrite;
use super::survey::Survey;
use super::ties::Ties;
use super::{
    backups, duplicates, group_names, label_effects, local_projects, ownership, shared_names, urls,
    workloads,
};
use crate::docker::{
    ContainerKey, ContainerNameBuf, Labels, Settings, Volume, is_anonymous, labels,
};
use crate::error::Result;
use crate::model::{
    AnyContainer, ContainerSummary, CopiedFiles, DataKind, Found, Generation, Order, Stamp,
    VolumeLocation, VolumeSummary, data_of,
};

#[derive(Debug)]
pub struct Plan {
    /// The new container, with its node.
    pub placed: PlacedContainer,
    /// It differs from the requested one for a further replica that starts during a deploy.
    pub name: ContainerNameBuf,
    pub settings: Settings,
    /// The files that its node must copy first.
    pub files: Option<CopiedFiles>,
    /// The volumes that its node must create first.
    pub volumes: Vec<Volume>,
    /// Whether it needs protection from a prune until its start, because it replaces a container that runs.
    pub is_kept: bool,
    /// Whether all nodes must know its data or itself before the client continues. Otherwise, a failure of its host could hide that,
    /// and the next list of its project could lack it.
    pub is_announced: bool,
    /// Whether the label `arpanet.update` would let it start before its predecessor stops.
    pub could_start_first: bool,
    pub warnings: Vec<String>,
}

impl Plan {
    /// Returns the container's name without the marks of a replacement.
    pub fn replica(&self) -> &str {
        &self.placed.name
    }

    /// Adds the end of a sentence about the container to the first warning, because Compose shows only that one.
    pub fn add_warning(&mut self, clause: &str) {
        let first = format!("{} {clause}", self.replica());
        match self.warnings.first_mut() {
            Some(earlier) => earlier.push_str(&format!(". It {clause}")),
            None => self.warnings.push(first),
        }
    }

    pub fn order(&self) -> Order {
        let generation = Generation::of(self.settings.labels());
        generation.unwrap_or_default().order
    }
}

/// Plans a container that gets this [key](crate::model::AnyContainer::key). `obstacles` states why nodes cannot get its image.
///
/// # Errors
/// If no node fits, or the container would not get its data.
pub fn plan(
    survey: &Survey,
    obstacles: &BTreeMap<NodeAddr, String>,
    creations: &[Creation],
    key: &ContainerKey,
) -> Result<Plan> {
    let request = &survey.request;
    check_predecessor(survey)?;
    ownership::check(survey)?;
    let local_warning = local_projects::check(survey)?;
    backups::check_nodes(survey)?;
    let claim = urls::claim(survey, key)?;
    let url_warning = (claim.as_ref()).and_then(|claim| urls::warn(survey, claim));
    check_no_second_writer(survey)?;
    let family = workloads::label_of_original(survey, key)?;
    let placed_containers = placed::with_creations(survey, creations);
    let hosts = describe_hosts(survey, &placed_containers, creations);
    let mut candidates = Vec::from_iter(hosts.iter().map(|host| host.candidate.clone()));
    let publication = Publication::new(survey, &placed_containers)?;
    let succession = Succession::decide(survey, &publication)?;
    let generation = succession.generation;
    let ties = Ties::find(survey, &publication, &candidates)?;
    let mut demands = Demands::of_request(request, &ties.all, obstacles);
    if request.is_member() {
        demands.shared_hosts = shared_hosts(survey, &hosts, &demands, &ties);
    }
    for (candidate, host) in candidates.iter_mut().zip(&hosts) {
        candidate.obstacle = host.exclusion(&demands);
    }
    let needs = Needs {
        constraint: request.constraint.clone(),
        ties: ties.all.clone(),
        preferences: ties.preferences(publication.home, &hosts, &placed_containers),
        memory: request.settings.memory().max(ASSUMED_MEMORY_BYTES),
    };
    let remedy = || {
        let taken = Some(fit::has_member(&request.group));
        if candidates.iter().any(|other| other.obstacle == taken) {
            return Some(fit::FREE_HOST_HINT.to_owned());
        }
        ties.remedy()
    };
    let Placement { node, reason } =
        place(&needs, &candidates).map_err(|error| match remedy() {
            Some(hint) if error.kind() == ErrorKind::Conflict => error.with_hint(hint),
            _ => error,
        })?;
    let node_name = survey.nodes.name(node);
    let starts_first = generation.is_some_and(|own| !own.order.stops_first());
    let ports = publication.plan(node, key, starts_first)?;
    let files = (node != survey.file_source && !ties.copies.is_empty()).then(|| CopiedFiles {
        id: key.to_owned(),
        source: survey.file_source,
        originals: ties.copies.clone(),
    });
    let rewrite = Rewrite {
        survey,
        target: node,
        bindings: ports.bindings,
        files: files.as_ref(),
        volumes: &ties.volumes,
    };
    let settings = rewrite.apply(Stamp {
        key: key.to_owned(),
        replica: request.shown_name().to_owned(),
        node: node_name.clone(),
        reason,
        group: request.group.clone(),
        project_home: (!request.project.is_empty()).then_some(publication.project_home),
        generation,
        family,
        caller: request.caller.clone(),
        sidecars: request.sidecars.clone(),
        former_addresses: survey.former_addresses.clone(),
        published: ports.published,
        bound: ports.bound,
        replaces: Vec::from_iter(
            request
                .replaces
                .iter()
                .filter(|_| request.is_of_new_service)
                .map(ToString::to_string),
        ),
        ports_of: publication.ports_of().to_owned(),
        urls: claim,
        ..Stamp::default()
    });
    label_effects::check_container(survey, &settings)?;
    group_names::check(survey, settings.labels(), &placed_containers)?;
    let mut placed = PlacedContainer::new(node, key, request.shown_name(), settings.labels());
    let volumes = &ties.volumes;
    let names = volumes.iter().map(|volume| volume.name.clone());
    placed.volumes = names.filter(|name| !is_anonymous(name)).collect();

    // Compose shows only one warning for each container, so the first one has all clauses.
    let mut clauses = Vec::new();
    if let Some(warning) = local_warning {
        clauses.push(warning);
    } else if survey.nodes.engines().count() > 1 && !ties.causes.is_empty() {
        let causes = ties.causes.join(", and it ");
        clauses.push(format!("runs on {node_name}, because it {causes}"));
    }
    clauses.extend(ports.warnings.into_iter().chain(succession.warning));
    clauses.extend(shared_names::warn(survey, creations));
    clauses.extend(url_warning);
    clauses.extend(warn_about_ignored_settings(survey));
    clauses.extend(warn_about_address(request));
    clauses.extend(warn_about_mounts(survey, node));
    clauses.extend(warn_about_memory(survey, &candidates, node));
    clauses.extend(suggest_group(survey, &placed, &placed_containers));
    let warning = (!clauses.is_empty())
        .then(|| format!("{} {}", request.shown_name(), clauses.join(". It ")));

    let is_kept = generation.is_some()
        || (survey.live_predecessor()).is_some_and(|(_, old)| old.is_running());
    let data_warning = warn_about_new_data(survey, &ties);
    let has_new_data = volumes.iter().any(|volume| volume.is_new())
        || survey.paths.iter().any(|path| path.is_writable);

    Ok(Plan {
        placed,
        name: match generation.is_some() && request.predecessor.is_none() {
            true => ContainerNameBuf(Suffix::Next.append(&request.name, key.as_str())),
            false => request.name.clone(),
        },
        settings,
        files,
        volumes: Vec::from_iter(volumes.iter().filter_map(|volume| volume.missing_on(node))),
        is_kept,
        is_announced: is_kept
            || has_new_data
            || request.is_member()
            || request.labels().requests_url()
            || request.workload().has_derived()
            || !request.project.is_empty(),
        could_start_first: succession.could_start_first,
        warnings: warning.into_iter().chain(data_warning).collect(),
    })
}

/// Returns all nodes, each with its number of the container's replicas.
fn describe_hosts(
    survey: &Survey,
    placed_containers: &[PlacedContainer],
    creations: &[Creation],
) -> Vec<Host> {
    let request = &survey.request;
    let recent = Vec::from_iter(creations.iter().map(|creation| creation.placed.node));
    let mut hosts = Host::all(&survey.nodes, &survey.statuses, placed_containers, &recent);
    // The replicas of a service that is no longer tied are all placed again, so those of the earlier version do not count.
    let is_freed = survey.is_freed();
    let is_instance = |other: &&PlacedContainer| {
        other.group == request.group
            && !other.is_replaced
            && (!is_freed || other.config_hash == request.config_hash())
    };
    let instances = Vec::from_iter(placed_containers.iter().filter(is_instance));
    for (host, node) in hosts.iter_mut().zip(survey.nodes.iter()) {
        if survey.is_unreachable(node.address) {
            host.candidate.obstacle = Some(node.absence().to_owned());
        }
        let here = instances.iter().filter(|other| other.node == node.address);
        host.candidate.instances = here.count();
        // After `compose down`, such a volume can belong to a member that needs this host again.
        let is_unused = |volume: &VolumeSummary| {
            !volume.is_shared
                && Labels(&volume.labels).get(labels::PROJECT) == request.project
                && !(placed_containers.iter()).any(|user| user.volumes.contains(&volume.name))
        };
        let awaits_member =
            request.is_member() && survey.predecessor.is_none() && node.volumes().any(is_unused);
        host.candidate.instances += usize::from(awaits_member);
        // The entry node gets the project's containers with paths in any case.
        host.candidate.containers +=
            usize::from(node.address == survey.entry && !request.project.is_empty());
    }
    hosts
}

/// Returns the nodes that a new member may share with other members, because a refusal would separate nothing.
///
/// These are the nodes that have this member already. Without a leader check, it is also the only node that could ever run the member.
fn shared_hosts(
    survey: &Survey,
    hosts: &[Host],
    demands: &Demands,
    ties: &Ties<'_>,
) -> BTreeSet<NodeAddr> {
    let (request, volumes) = (&survey.request, survey.request.volumes());
    let is_same_member = |known: &ContainerSummary| {
        let is_renamed = request.replaces.iter().any(|old| known.is_in_unit(old))
            && (volumes.iter()).any(|name| known.has_data(DataKind::Volume, name));
        is_renamed
            || (known.replica().as_str() == request.shown_name() && !survey.removals.covers(known))
    };
    let nodes = survey.nodes.iter();
    let present = nodes.filter(|node| node.containers().any(is_same_member));
    let mut shared = BTreeSet::from_iter(present.map(|node| node.address));
    let is_possible = |host: &&Host| {
        host.info.is_some()
            && host.violation(demands).is_none()
            && host.candidate.missing_tie(&ties.all).is_none()
    };
    if let [only] = Vec::from_iter(hosts.iter().filter(is_possible))[..]
        && !request.labels().is_set(label::LEADER)
    {
        shared.insert(only.candidate.address);
    }
    shared
}

/// Fails if the predecessor has a duplicate, or is lost and cannot be replaced.
fn check_predecessor(survey: &Survey) -> Result<()> {
    match &survey.predecessor {
        Some(Found::Live(link, old)) => {
            duplicates::check_unique(&survey.applications, &survey.nodes, link.node, old.name())
        }
        Some(Found::Lost(lost)) => {
            let old = &lost.summary;
            let is_given_up = survey.request.is_disposable() && old.has_only_anonymous_volumes();
            let can_replace = lost.is_replaceable() || (is_given_up && !lost.must_run_once());
            if can_replace && !lost.is_on_hidden_node() {
                Ok(())
            } else {
                Err(lost.unreachable())
            }
        }
        None => Ok(()),
    }
}

/// A container that was removed while its node is unreachable can still write to a volume of a file server.
fn check_no_second_writer(survey: &Survey) -> Result<()> {
    let volumes = survey.request.volumes();
    for node in survey.unreachable_nodes() {
        let running = node.containers().filter(|old| old.is_running);
        for old in running.filter(|old| survey.removals.covers(*old)) {
            if let Some(name) = (volumes.iter()).find(|name| old.has_data(DataKind::Volume, name)) {
                let user = &old.name;
                let subject =
                    format!("the removed container {user} can still use the volume {name}");
                return Err(node.unreachable(&subject));
            }
        }
    }
    Ok(())
}

/// The members of a replicated store would otherwise share a host. In a deploy, only the last of them by name gets this warning.
fn suggest_group(
    survey: &Survey,
    new: &PlacedContainer,
    placed_containers: &[PlacedContainer],
) -> Option<String> {
    let similar = placed_containers.iter().filter(|own| own.resembles(new));
    let services = BTreeSet::from_iter(similar.map(|other| &other.group));
    let is_last =
        survey.predecessor.is_none() || services.last().is_some_and(|last| **last < new.group);
    let is_useful = survey.nodes.engines().count() > 1 && !survey.request.is_in_group();
    let (others, name) = (services.len(), label::GROUP);
    (others >= 2 && is_last && is_useful).then(|| {
        format!("has the image of {others} other services with their own volumes; if they replicate each other, the label {name}=NAME keeps them on different hosts, and replaces them one at a time")
    })
}

/// Compose sends these settings of `deploy` to no engine, so only its file has them.
fn warn_about_ignored_settings(survey: &Survey) -> Vec<String> {
    let all_labels = survey.request.labels();
    let service = all_labels.get(labels::SERVICE);
    let keys = survey
        .files
        .ignored_settings
        .get(service)
        .filter(|_| !all_labels.is_command());
    Vec::from_iter(keys.into_iter().flatten().filter_map(|key| {
        let (effect, name, remedy) = match key.as_str() {
            "mode" => (
                "runs on only one host",
                label::MODE,
                "=global runs it on each",
            ),
            "placement" => ("can run on any node", label::NODE, " selects its nodes"),
            "update_config" => (
                "has the default order of a deploy",
                label::UPDATE,
                " sets that order",
            ),
            "rollback_config" => (
                "has no order of its own for a rollback",
                label::UPDATE,
                " sets that order",
            ),
            _ => return None,
        };
        let warning =
            || format!("{effect}, because Compose ignores deploy.{key}; the label {name}{remedy}");
        (!all_labels.is_set(name)).then(warning)
    }))
}

fn warn_about_memory(survey: &Survey, candidates: &[Candidate], node: NodeAddr) -> Option<String> {
    let chosen = candidates.iter().find(|other| other.address == node)?;
    let name = &chosen.name;
    let is_known = candidates.iter().any(|other| other.free_memory > 0);
    let needed = survey.request.settings.memory() >> 20;
    let free = chosen.free_memory >> 20;
    (free < needed && is_known)
        .then(|| format!("can use {needed} MiB of memory, and {name} has only {free} MiB left"))
}

/// Both sides of a partition accept commands, so an unreachable node can have created the same data.
fn warn_about_new_data(survey: &Survey, ties: &Ties<'_>) -> Option<String> {
    let request = &survey.request;
    let absent = &survey.unreachable_nodes().next()?.name;
    let mut mounts = survey.image.mounts_with(&request.settings);
    mounts.retain(|mount| {
        let is_existing = |volume: &VolumeLocation| volume.name == mount.source && !volume.is_new();
        !survey.volumes.iter().any(is_existing) && !ties.path_homes.contains_key(&*mount.source)
    });
    let (data, name) = (data_of(&mounts, request.labels()), request.shown_name());
    let data = data.first()?;
    Some(format!(
        "{data} of {name} is new; {absent} is unreachable, and can have created its own meanwhile"
    ))
}
