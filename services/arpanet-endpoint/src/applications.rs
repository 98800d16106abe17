//! Derives the applications of the cluster from the inventories, and the containers that must get no traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::application::{
    ApplicationService, Applications, Deploy, DeployKind, DeployState, Duplicate, DuplicateKind,
    ServiceContainer, ServingState, reason,
};
use arpanet_core::discovery::MemberState;
use arpanet_core::relocation::FailoverObstacle;
use arpanet_core::{Cluster, NodeAddr, Result};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::context::Context;
use crate::duplicates::{self, Contender, UNRANKED};
use crate::error::{ApiError, ApiResult};
use crate::inventory::{self, ContainerSummary, Inventory, vanished};
use crate::nodes::Node;
use crate::relocation::transfer::Transfers;
use crate::removals::Removals;
use crate::replacement::{Place, describe_deploy};
use crate::request::ApiRequest;
use crate::response::{self, Response};

/// The route that returns the data which the `node` has, or had before it lost its state.
pub(crate) const DATA_PATH: &str = "/arpanet2/data";
/// Changes within this time are handled together on a node without an endpoint.
const OBSERVER_INTERVAL: Duration = Duration::from_millis(100);
/// Time in which a restored node gets the current cluster key, and reaches the endpoint of another node.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(15);

/// Containers by their node and name.
pub(crate) type ContainerSet = BTreeSet<(NodeAddr, String)>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Presence {
    Up,
    Down,
    /// The node was removed. If it joins again, its containers must not serve before its new inventory has arrived.
    Former,
}

type Source<'a> = (NodeAddr, Presence, &'a Inventory);

/// Reports each change to the cluster, and the hidden containers to `hidden`.
pub(crate) async fn report(context: Arc<Context>, hidden: watch::Sender<ContainerSet>) {
    let mut changes = context.nodes.subscribe();
    loop {
        let (nodes, former) = (context.nodes(), context.inventory.former());
        let mut sources = Vec::from_iter(nodes.iter().filter_map(|node| {
            let presence = if node.engine.is_some() {
                Presence::Up
            } else {
                Presence::Down
            };
            Some((node.address, presence, node.inventory.as_deref()?))
        }));
        let is_absent = |node: &NodeAddr| nodes.0.get(node).and_then(Node::info).is_none();
        let former = former.iter().filter(|it| is_absent(it.0));
        sources.extend(former.map(|(node, inventory)| (*node, Presence::Former, &**inventory)));
        let current = apply(&context.cluster, &sources, &Removals::of(&context));
        hidden.send_if_modified(|earlier| std::mem::replace(earlier, current) != *earlier);
        let _ = changes.changed().await;
    }
}

/// Provides [`Cluster::applications`] on a node without an [`Endpoint`](crate::Endpoint), until its discovery stops.
///
/// Such a node stores nothing, so it lacks the applications of nodes that are stopped.
///
/// # Errors
/// If discovery cannot be watched.
pub async fn observe_applications(cluster: Cluster) -> Result<()> {
    let mut member_changes = cluster.discovery().watch_members().await?;
    let mut record_changes = cluster.discovery().watch_records(inventory::PREFIX).await?;
    let (mut members, mut records) = (BTreeMap::new(), BTreeMap::new());
    loop {
        tokio::select! {
            () = member_changes.ready() => {}
            () = record_changes.ready() => {}
        }
        while let Some(change) = member_changes.try_next() {
            let Some(change) = change else { return Ok(()) };
            change.apply_to(&mut members);
        }
        while let Some(change) = record_changes.try_next() {
            let Some(change) = change else { return Ok(()) };
            change.apply_to(&mut records);
        }
        let publishers = BTreeSet::from_iter(records.keys().map(|it| it.0));
        let inventories = publishers
            .into_iter()
            .map(|it| (it, inventory::published_by(it, &records)));
        let inventories = Vec::from_iter(inventories);
        let sources = Vec::from_iter(inventories.iter().map(|(node, inventory)| {
            let is_up = members
                .get(node)
                .is_some_and(|it| it.state != MemberState::Down);
            (
                *node,
                if is_up { Presence::Up } else { Presence::Down },
                inventory,
            )
        }));
        let removals = inventories
            .iter()
            .flat_map(|it| it.1.removals.iter().cloned());
        apply(&cluster, &sources, &Removals(removals.collect()));
        sleep(OBSERVER_INTERVAL).await;
    }
}

fn apply(cluster: &Cluster, sources: &[Source<'_>], removals: &Removals) -> ContainerSet {
    let (applications, hidden) = summarize(sources, removals);
    let names = hidden
        .iter()
        .filter_map(|(node, name)| Some((*node, name.parse().ok()?)));
    cluster.set_hidden_containers(names.collect());
    cluster.set_applications(applications);
    let members = sources.iter().filter(|it| it.1 != Presence::Former);
    cluster.set_kept_networks(members.flat_map(|it| it.2.kept_networks.clone()).collect());
    hidden
}

fn summarize(sources: &[Source<'_>], removals: &Removals) -> (Applications, ContainerSet) {
    let (mut applications, mut hidden) = (Applications::default(), ContainerSet::new());
    let (mut remaining, mut contenders) = (Vec::new(), Vec::new());
    let members = sources.iter().filter(|it| it.1 != Presence::Former);
    let transfers = Transfers::in_inventories(members.clone().map(|it| (it.0, it.2)));
    let is_up = |node: NodeAddr| {
        sources
            .iter()
            .any(|it| (it.0, it.1) == (node, Presence::Up))
    };
    for &source @ (node, presence, inventory) in sources {
        let is_former = presence == Presence::Former;
        let applies_removals = inventory.info.as_ref().is_none_or(|info| !info.is_hidden);
        for container in inventory.containers.values() {
            if transfers
                .open()
                .any(|it| it.to == node && it.has_container(container.key()))
            {
                continue;
            }
            if applies_removals && removals.covers(container.key(), container.is_running) {
                hidden.insert((node, container.name.clone()));
                continue;
            }
            let rank = if is_former {
                UNRANKED
            } else {
                container.rank()
            };
            contenders.extend(container.data.is_some().then_some(Contender {
                node,
                container,
                rank,
            }));
            remaining.extend((!is_former).then_some((source, container)));
        }
        let data = inventory.local_data();
        applications
            .data
            .extend((!is_former && !data.is_empty()).then_some((node, data)));
    }
    for mut group in duplicates::find(contenders) {
        let describe = |it: &Contender<'_>| (it.node, it.container.name.clone());
        hidden.extend(group[1..].iter().map(describe));
        group.retain(|it| it.rank != UNRANKED);
        let copies = Vec::from_iter(group.iter().map(describe));
        applications
            .duplicates
            .extend((copies.len() > 1).then(|| Duplicate::new(DuplicateKind::Data, copies)));
    }
    applications
        .duplicates
        .extend(duplicate_volumes(sources, &transfers).chain(duplicate_paths(sources)));
    let mut services: BTreeMap<_, Vec<_>> = BTreeMap::new();
    let mut names: BTreeMap<&String, (Vec<NodeAddr>, bool)> = BTreeMap::new();
    for (source, container) in remaining {
        let is_hidden = hidden.contains(&(source.0, container.name.clone()));
        let obstacle = container.protection().and_then(|it| it.obstacle.clone());
        let obstacle =
            obstacle.map(|it| FailoverObstacle::new(source.0, container.name.clone(), it));
        applications.failover_obstacles.extend(obstacle);
        if let Some(service) = container.service() {
            services
                .entry(service)
                .or_default()
                .push((container, describe(source, container, is_hidden)));
        }
        if !is_hidden {
            let (nodes, is_placed) = names.entry(&container.name).or_default();
            nodes.push(source.0);
            *is_placed |= container.is_placed();
        }
    }
    for vanished in vanished::unsettled_in(&Vec::from_iter(members.map(|it| it.2))) {
        let (container, reason) = match vanished.is_given_up {
            true => (&vanished.container, reason::GIVEN_UP),
            false => (&vanished.container, reason::VANISHED),
        };
        let (name, reason) = (container.name.clone(), Some(reason.to_owned()));
        let described = ServiceContainer::new(vanished.node, name, ServingState::Lost, reason);
        if let Some(service) = container.service() {
            services
                .entry(service)
                .or_default()
                .push((container, described));
        }
    }
    let names = names
        .into_iter()
        .filter(|(_, (nodes, is_placed))| *is_placed && nodes.len() > 1);
    applications
        .duplicates
        .extend(names.map(|(name, (nodes, _))| {
            Duplicate::new(
                DuplicateKind::Name,
                nodes.into_iter().map(|node| (node, name.clone())).collect(),
            )
        }));
    let services = services.into_iter().map(|((name, project), all)| {
        let deploy = describe_deploy(&Vec::from_iter(all.iter().map(|it| (it.0, it.1.state))));
        let has_old = |replica| all.iter().any(|it| it.0.place() == (replica, Place::Old));
        let is_named = |replica| all.iter().any(|it| it.0.name == replica);
        let containers = all.iter().cloned().map(|(summary, mut container)| {
            let (replica, place) = summary.place();
            container.state = match place {
                Place::Current => container.state,
                // It has the traffic between the two renamings.
                Place::Next if has_old(replica) && !is_named(replica) => container.state,
                Place::Temporary | Place::Next => ServingState::Standby,
                Place::Old | Place::Failed => ServingState::Replaced,
            };
            container
        });
        let mut service = ApplicationService::new(name, project, containers.collect());
        let transfer = transfers
            .open()
            .find(|it| all.iter().any(|member| it.has_container(member.0.key())));
        let state = transfer.map(|it| match is_up(it.from) && is_up(it.to) {
            true => DeployState::Deploying,
            false => DeployState::Stuck,
        });
        service.deploy = state
            .map(|it| Deploy::new(DeployKind::Move, it, 0, all.len()))
            .or(deploy);
        service
    });
    applications.services = services.collect();
    (applications, hidden)
}

fn duplicate_volumes(
    sources: &[Source<'_>],
    transfers: &Transfers,
) -> impl Iterator<Item = Duplicate> {
    let mut by_name: BTreeMap<&String, Vec<_>> = BTreeMap::new();
    for (node, _, inventory) in sources.iter().filter(|it| it.1 != Presence::Former) {
        for (name, volume) in &inventory.volumes {
            if !transfers.hides_volume(*node, name) {
                by_name.entry(name).or_default().push((*node, volume));
            }
        }
    }
    let conflicts = by_name.into_values().filter(|copies| {
        copies.len() > 1
            && !copies.iter().all(|it| it.1.is_shared)
            && !copies.iter().all(|it| it.1.is_private)
    });
    conflicts.map(|copies| {
        let copies = copies
            .into_iter()
            .map(|(node, volume)| (node, volume.name.clone()));
        Duplicate::new(DuplicateKind::Volume, copies.collect())
    })
}

fn duplicate_paths(sources: &[Source<'_>]) -> impl Iterator<Item = Duplicate> {
    let mut by_use: BTreeMap<(&String, &String), Vec<_>> = BTreeMap::new();
    for (node, _, inventory) in sources.iter().filter(|it| it.1 != Presence::Former) {
        for (path, used) in &inventory.paths {
            for service in used.services() {
                by_use
                    .entry((path, service))
                    .or_default()
                    .push((*node, path.clone()));
            }
        }
    }
    let conflicts = BTreeSet::from_iter(by_use.into_values().filter(|copies| copies.len() > 1));
    (conflicts.into_iter()).map(|copies| Duplicate::new(DuplicateKind::Path, copies))
}

fn describe(
    (node, presence, inventory): Source<'_>,
    container: &ContainerSummary,
    is_hidden: bool,
) -> ServiceContainer {
    let (state, reason) = match &container.details {
        Some(details) => (details.state, details.reason.clone()),
        None if container.is_running => (ServingState::Running, None),
        None => (ServingState::Stopped, None),
    };
    let lost = |reason: &str| (ServingState::Lost, Some(reason.to_owned()));
    let (state, reason) = match state {
        _ if is_hidden => (ServingState::Hidden, None),
        ServingState::Stopped => (state, reason),
        _ if presence == Presence::Down
            && container
                .protection()
                .is_some_and(|it| !it.deputies.is_empty()) =>
        {
            lost(reason::AWAITS_FAILOVER)
        }
        _ if presence == Presence::Down => lost("is lost with its node"),
        _ if inventory.info.as_ref().is_some_and(|it| it.is_stopped) => {
            lost("has an engine that does not respond")
        }
        _ => (state, reason),
    };
    ServiceContainer::new(node, container.name.clone(), state, reason)
}

pub(crate) fn respond_with_data(context: &Context, request: &ApiRequest) -> ApiResult<Response> {
    let (address, nodes) = (request.query.get("node").parse()?, context.nodes());
    let former = context.inventory.former().remove(&address);
    let current = nodes
        .0
        .get(&address)
        .and_then(|node| node.inventory.clone());
    let data = former
        .into_iter()
        .chain(current)
        .flat_map(|it| it.local_data());
    Ok(response::ok(&data.collect()))
}

/// Returns the data that other nodes know of this one, and that its host does not have.
pub(crate) async fn missing_data(context: &Context) -> ApiResult<Vec<String>> {
    let (local, deadline) = (context.local.node, Instant::now() + CONTACT_TIMEOUT);
    let request = ApiRequest::get(DATA_PATH).param("node", local);
    loop {
        let nodes = context.nodes();
        let answers = nodes.ask_all(&request).await?;
        let has_answer = answers.found.iter().any(|it| it.0.node != local);
        let is_late = Instant::now() >= deadline;
        // Discovery can still return the records from before the restore.
        let present = context.inventory.local_data().await;
        match (present, answers.unreachable.first()) {
            (Some(present), unreachable)
                if has_answer || nodes.0.len() == 1 || (is_late && unreachable.is_none()) =>
            {
                let known = answers
                    .typed::<Vec<String>>()
                    .into_iter()
                    .flat_map(|it| it.1);
                let missing = &BTreeSet::from_iter(known) - &BTreeSet::from_iter(present);
                return Ok(missing.into_iter().collect());
            }
            (None, _) if is_late => {
                return Err(context.local.unreachable(&"it has not listed its volumes"));
            }
            (_, Some(node)) if is_late => {
                return Err(ApiError::unavailable(format!(
                    "{} {}",
                    node.name,
                    node.absence()
                )));
            }
            _ => sleep(OBSERVER_INTERVAL).await,
        }
    }
}
