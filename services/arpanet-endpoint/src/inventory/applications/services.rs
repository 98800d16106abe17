//! Describes each service by its containers, with the deploy or the move that is under way.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::NodeAddr;
use arpanet_core::application::{
    ApplicationService, Cause, Deploy, DeployKind, DeployState, Replica, ServingState,
};

use crate::docker::labels;
use crate::inventory::snapshot::Snapshot;
use crate::model::{
    AnyContainer, Condition, ContainerSummary, DesiredStates, Generation, Order, Place, Project,
    StoredRevision, Transfer, policy,
};

/// A container of a service, with the condition that it would have without a deploy.
#[derive(Debug, derive_more::Constructor)]
pub(super) struct Entry<'a> {
    pub(super) node: NodeAddr,
    pub(super) container: &'a ContainerSummary,
    pub(super) condition: Condition,
}

pub(super) fn describe(
    snapshot: &Snapshot,
    desired: &DesiredStates,
    entries: Vec<Entry<'_>>,
) -> Vec<ApplicationService> {
    let (mut by_name, mut services) = (BTreeMap::<_, Vec<_>>::new(), Vec::new());
    for entry in entries {
        if let Some(service) = entry.container.service() {
            let key = (service.to_string(), service.project().map(str::to_owned));
            by_name.entry(key).or_default().push(entry);
        }
    }
    for ((name, project), entries) in by_name {
        let mut containers = describe_containers(&entries);
        add_gaps(&mut containers, &entries);
        let mut service = ApplicationService::new(name, project, containers);
        service.deploy =
            describe_transfer(snapshot, &entries).or_else(|| describe_deploy(&entries));
        let all = entries.iter().map(|entry| entry.container);
        let originals = Vec::from_iter(all.filter(|known| !known.workload().is_derived()));
        service.is_applied =
            !originals.is_empty() && originals.iter().all(|known| known.labels().is_applied());
        if let Some(latest) = originals.iter().max_by_key(|known| known.placed_at()) {
            let membership = latest.labels().membership().unwrap_or_default();
            let group = membership.split_once(labels::GROUP_MARK);
            service.group = group.map(|(_, name)| name.to_owned());
            service.group_replace = policy::replaces_members(latest.labels()) == Ok(true);
        }
        let serving = entries.iter().filter(|entry| entry.container.is_serving());
        service.copy_failure =
            (serving.clone()).find_map(|own| own.container.copy_failure().cloned());
        let sources = BTreeSet::from_iter(serving.filter_map(|own| own.container.file_source()));
        if sources.len() > 1 && service.deploy.is_none() {
            service.file_sources = sources;
        }
        if let Some(state) = desired.get(&service.name) {
            service.history = Vec::from_iter(state.history().iter().map(StoredRevision::describe));
            if state.keeps_failed_revision() {
                let mut project = desired.clone();
                project.retain(|_, other| other.project() == state.project());
                service.failed_after_release = Project(project).current_release();
            }
            service.has_missed_version = state.has_missed_version();
            service.overruled = state.overruled().map(StoredRevision::describe);
        }
        services.push(service);
    }
    services
}

fn describe_containers(entries: &[Entry<'_>]) -> Vec<Replica> {
    let describe = |entry: &Entry<'_>| {
        let (container, condition) = (entry.container, &entry.condition);
        let has = |place| {
            let mut others = entries.iter().map(|other| other.container);
            others.any(|other| other.place() == place && other.replica() == container.replica())
        };
        let state = match container.place() {
            Place::Current => condition.shown_state(),
            // It has the traffic between the two renamings.
            Place::Next if has(Place::Old) && !has(Place::Current) => condition.shown_state(),
            Place::Temporary | Place::Next => ServingState::Standby,
            Place::Old | Place::Failed => ServingState::Replaced,
        };
        let (name, reason) = (container.name.to_string(), condition.reason.clone());
        let mut described = Replica::new(name, entry.node, container.image.clone(), state, reason);
        described.cause = condition.cause;
        let runs = container.runs();
        (described.started_at, described.restarts) = (runs.started_at(), runs.restarts);
        described.last_exit = runs.last_exit;
        described.closed_port = (container.closed_port().cloned()).filter(|_| state.is_running());
        if let Some((reason, exit)) = described.reason.as_mut().zip(runs.last_exit)
            && condition.state == ServingState::Restarting
        {
            *reason = format!("{reason}, and {exit}");
        }
        described
    };
    entries.iter().map(describe).collect()
}

/// Adds the derived containers that a service lacks, and marks the outdated ones.
fn add_gaps(containers: &mut Vec<Replica>, entries: &[Entry<'_>]) {
    let running = (entries.iter()).filter(|entry| entry.condition.state.is_running());
    for entry in running {
        for (node, reason) in entry.container.gaps() {
            let outdated = containers.extract_if(.., |other| other.node == node).last();
            let name = outdated.map_or_else(
                || format!("the copy of {}", entry.container.name),
                |own| own.name,
            );
            let image = entry.container.image.clone();
            let mut gap = Replica::new(name, node, image, ServingState::Unstarted, Some(reason));
            gap.cause = Some(Cause::NotSpread);
            containers.push(gap);
        }
    }
}

fn describe_transfer(snapshot: &Snapshot, entries: &[Entry<'_>]) -> Option<Deploy> {
    let keys = entries.iter().map(|entry| entry.container.key());
    let concerns = |transfer: &&Transfer| keys.clone().any(|key| transfer.has_container(key));
    let transfer = snapshot.transfers.open.iter().find(concerns)?;
    let is_up = |node| snapshot.members_up().any(|member| member.node == node);
    let state = match is_up(transfer.from) && is_up(transfer.to) {
        true => DeployState::Deploying,
        false => DeployState::Stuck,
    };
    Some(Deploy::new(DeployKind::Move, state, 0, entries.len()))
}

fn describe_deploy(entries: &[Entry<'_>]) -> Option<Deploy> {
    let in_place = |place| (entries.iter()).filter(move |entry| entry.container.place() == place);
    let mut others = (entries.iter()).filter(|entry| entry.container.place() != Place::Current);
    others.clone().next()?;
    let is_waiting = others.clone().all(|entry| !entry.container.is_running)
        && in_place(Place::Next).next().is_some()
        && in_place(Place::Next).all(|entry| entry.condition.state == ServingState::Crashed);
    let is_lost = others.any(|entry| entry.condition.state == ServingState::Lost);
    let state = match in_place(Place::Failed).next() {
        _ if is_waiting || is_lost => DeployState::Stuck,
        Some(_) => DeployState::RollingBack,
        None => DeployState::Deploying,
    };
    // A later failover of one replica can be complete, so only replicas with an unfinished step count.
    let unfinished = (entries.iter()).filter(|entry| entry.container.place() != Place::Current);
    let unfinished = BTreeSet::from_iter(unfinished.map(|entry| entry.container.replica()));
    let concerned = (entries.iter()).filter(|entry| unfinished.contains(entry.container.replica()));
    let generations = concerned.filter_map(|entry| entry.container.generation());
    let latest = generations.max_by_key(|generation| generation.number);
    let stays = |entry: &Entry<'_>| entry.container.workload().reason_to_stay().is_some();
    let kind = match latest.unwrap_or_default().order {
        _ if entries.iter().any(stays) => DeployKind::Deploy,
        Order::Failover => DeployKind::Failover,
        order if order.is_move() => DeployKind::Move,
        _ => DeployKind::Deploy,
    };
    let number = |generation: Option<Generation>| generation.map(|own| own.number);
    let current = in_place(Place::Current);
    let replaced = current.filter(|entry| number(entry.container.generation()) == number(latest));
    let replicas = BTreeSet::from_iter(entries.iter().map(|entry| entry.container.replica()));
    Some(Deploy::new(kind, state, replaced.count(), replicas.len()))
}
