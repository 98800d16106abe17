//! Derives the applications of the cluster from the inventories, and reports them to the cluster logic.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::application::{
    ApplicationService, Applications, Cause, CrowdedGroup, Deploy, DeployKind, DeployState,
    Duplicate, DuplicateKind, ServiceContainer, ServingState,
};
use arpanet_core::relocation::{FailoverObstacle, ProtectedContainer};
use arpanet_core::{Cluster, NodeAddr};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::desired::stand_in;
use super::discovered::Discovered;
use super::forecast::FailoverForecast;
use super::snapshot::{ContainerSet, Presence, Snapshot, Source, live_restored};
use super::{Inventories, records, vanished};
use crate::docker::{Labels, labels};
use crate::error::{Error, Result};
use crate::model::{
    AnyContainer, Condition, ContainerSummary, Difference, EngineInfo, Generation, NetworkNames,
    Order, Place, Protection, Removals, RunState, StoredRevision, Transfer, Transfers,
    VolumeSummary, Workload, by_service, rolled_back,
};
use crate::transport::peer_requests;

/// Changes within this time are handled together on a node without an endpoint.
const OBSERVER_INTERVAL: Duration = Duration::from_millis(100);
const PAUSE_PER_CONTAINER: Duration = Duration::from_micros(300);
/// How often the majority, the settings for failover and the addresses on stopped engines are compared. No event reports their changes.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time in which a restored node gets the current cluster key, and reaches the endpoint of another node.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(15);

peer_requests! {
    /// Returns the data that a node has, or had before it lost its state.
    GET "data" since MOVES: KnownData(node: NodeAddr) -> Vec<String>;
}

fn condition_of(
    snapshot: &Snapshot,
    source: &Source,
    container: &ContainerSummary,
    forecast: &FailoverForecast<'_>,
) -> Condition {
    let own = container.condition();
    match own.state {
        ServingState::Stopped => own,
        _ if source.presence == Presence::Down => forecast.with_lost_node(container),
        _ if snapshot.live_restored.contains(&container.id) => own,
        _ if source.inventory.info.iter().any(|info| info.is_stopped) => {
            forecast.with_stopped_engine(container)
        }
        _ => own,
    }
}

/// A container of a service, with the condition that it would have without a deploy.
#[derive(Debug, derive_more::Constructor)]
struct Entry<'a> {
    node: NodeAddr,
    container: &'a ContainerSummary,
    condition: Condition,
}

/// Reports each change to the cluster, the hidden containers to `hidden`, and the names of all containers to `names`.
pub(crate) async fn report(
    inventories: Arc<Inventories>,
    hidden: watch::Sender<ContainerSet>,
    names: watch::Sender<NetworkNames>,
) {
    let site = &inventories.site;
    let mut changes = site.nodes.subscribe();
    let mut major_changes = inventories.major_changes.subscribe();
    major_changes.mark_changed();
    let polled_facts = || {
        let (cluster, nodes) = (&site.cluster, site.nodes());
        let all = nodes
            .iter()
            .filter_map(|node| Some((node.address, node.inventory.as_deref()?)));
        (
            cluster.has_quorum(),
            cluster.failover_settings(),
            live_restored(cluster, all),
        )
    };
    loop {
        let earlier = polled_facts();
        let had_major_change = major_changes.borrow_and_update().has_changed();
        let snapshot = inventories.snapshot();
        // `hide` reads all containers, so it runs only if its result can differ. Only duplicate data, removals and stops hide a
        // container, and each change of a container with data is a major change.
        let Removals { pending, stops } = &snapshot.removals;
        if had_major_change
            || major_changes.borrow().has_changed()
            || !(pending.is_empty() && stops.is_empty() && hidden.borrow().is_empty())
        {
            let current = hide(&site.cluster, &snapshot);
            hidden.send_if_modified(|earlier| std::mem::replace(earlier, current) != *earlier);
        }
        let current = snapshot.names(&site.cluster);
        names.send_if_modified(|earlier| std::mem::replace(earlier, current) != *earlier);
        // The readers of the applications also read all containers, so the changes of a large cluster are handled together.
        let counts = snapshot
            .members()
            .map(|member| member.inventory.containers.len());
        let count = counts.sum::<usize>().try_into().unwrap_or(u32::MAX);
        apply(&site.cluster, snapshot);
        let earliest = Instant::now() + PAUSE_PER_CONTAINER * count;
        while timeout(RECHECK_INTERVAL, changes.changed()).await.is_err()
            && polled_facts() == earlier
        {}
        sleep_until(earliest).await;
        changes.mark_unchanged();
    }
}

/// Provides [`Cluster::applications`] on a node without an [`Endpoint`](crate::Endpoint), until its discovery stops.
///
/// Such a node stores nothing, so it lacks the applications of nodes that are stopped.
///
/// # Errors
/// If discovery cannot be watched.
pub async fn observe_applications(cluster: Cluster) -> arpanet_core::Result<()> {
    let mut discovered = Discovered::watch(&cluster).await?;
    while (poll_fn(|context| discovered.poll_change(context)).await).is_some() {
        discovered.changed.clear();
        let publishers = BTreeSet::from_iter(discovered.records.keys().map(|(node, _)| *node));
        let published = |node| (node, records::published_by(node, &discovered.records));
        let inventories = publishers.into_iter().map(published);
        let (mut members, mut removals) = (Vec::new(), Removals::default());
        for (node, inventory) in inventories {
            removals.pending.extend(inventory.removals.clone());
            removals.stops.extend(inventory.stops.clone());
            members.push(Source::member(
                node,
                discovered.is_confirmed(node),
                inventory.into(),
            ));
        }
        removals.stops.retain(|stop| {
            !(members.iter()).any(|member| member.inventory.settled.contains(&stop.id))
        });
        let mut snapshot = Snapshot::new(&cluster, members, removals);
        let roster = cluster.discovery().roster().await.unwrap_or_default();
        snapshot.lacks_inventories = roster
            .holders()
            .any(|holder| !discovered.is_up(holder.node));
        hide(&cluster, &snapshot);
        apply(&cluster, snapshot);
        sleep(OBSERVER_INTERVAL).await;
    }
    Ok(())
}

/// Reports the containers that must get no traffic to the cluster logic, and returns them.
fn hide(cluster: &Cluster, snapshot: &Snapshot) -> ContainerSet {
    let hidden = snapshot.without_traffic();
    let names = (hidden.iter()).filter_map(|(node, name)| Some((*node, name.parse().ok()?)));
    cluster.plumbing().set_hidden_containers(names.collect());
    hidden
}

/// Reports the kept networks and the applications to the cluster logic.
///
/// The applications are costly, and most nodes never read them, so their first reader computes them.
fn apply(cluster: &Cluster, snapshot: Snapshot) {
    let networks = (snapshot.members()).flat_map(|member| member.inventory.kept_networks.clone());
    cluster.plumbing().set_kept_networks(networks.collect());
    cluster
        .plumbing()
        .set_applications_with(move || summarize(&snapshot));
}

fn summarize(snapshot: &Snapshot) -> Applications {
    let (members, transfers) = (&Vec::from_iter(snapshot.members()), &snapshot.transfers);
    let (mut applications, selection) = (Applications::default(), snapshot.select());
    for member in members {
        let (node, inventory) = (member.node, &member.inventory);
        let data = Some(inventory.local_data()).filter(|data| !data.is_empty());
        applications.data.extend(data.map(|data| (node, data)));
        let volumes = inventory
            .volumes
            .values()
            .filter(|volume| !volume.is_shared);
        let names = BTreeSet::from_iter(volumes.map(|volume| volume.name.clone()));
        applications
            .volumes
            .extend((!names.is_empty()).then_some((node, names)));
        (applications.stuck_removals).extend(inventory.stuck_removals.values().cloned());
        let info = inventory
            .info
            .as_ref()
            .filter(|_| member.presence == Presence::Up);
        // Podman cannot use the networks of the cluster.
        if info.is_some_and(|info| !info.is_podman) {
            for project in inventory
                .containers
                .values()
                .filter_map(ContainerSummary::local_project)
            {
                applications
                    .local_projects
                    .entry(node)
                    .or_default()
                    .insert(project.to_owned());
            }
        }
        let fault = info.and_then(EngineInfo::fault);
        applications
            .engine_faults
            .extend(fault.map(|fault| (node, fault)));
    }
    let found = &mut applications.duplicates;
    found.extend(selection.duplicates);
    found.extend(duplicate_volumes(members, transfers));
    found.extend(duplicate_paths(members));

    let (mut entries, forecast) = (Vec::new(), forecast(snapshot));
    for (source, container) in selection.remaining {
        let (node, name) = (source.node, &container.name);
        let is_stopped = snapshot.removals.stops(container);
        if !is_stopped {
            describe_provisions(&mut applications, node, container);
        }
        let condition = match selection.hidden.contains(&(node, name.to_string())) {
            true => Condition::new(ServingState::Hidden),
            false if is_stopped => Condition::new(ServingState::Stopped),
            false => condition_of(snapshot, source, container, &forecast),
        };
        entries.push(Entry::new(node, container, condition));
    }
    applications.duplicates.extend(duplicate_names(&entries));
    applications.crowded_groups = crowded_groups(&entries);
    let inventories = Vec::from_iter(members.iter().map(|member| &*member.inventory));
    for vanished in vanished::unsettled_in(&inventories) {
        let cause = match vanished.is_given_up {
            true => Cause::GivenUp,
            false => Cause::Vanished,
        };
        let condition = Condition::caused(ServingState::Lost, cause);
        entries.push(Entry::new(vanished.node, &vanished.container, condition));
    }
    let (desired, mut stand_ins) = (snapshot.desired(), Vec::new());
    applications.rolled_back = rolled_back(&desired);
    let containers = by_service(entries.iter().map(|entry| entry.container));
    let mut conditions = BTreeMap::new();
    for (name, state) in &desired {
        let own = containers.get(name).map_or(&[][..], Vec::as_slice);
        let absent = state.absent(own.iter().map(|known| known.number()));
        for number in absent.filter(|_| !snapshot.lacks_inventories) {
            // A stopped service of `apply` outlasts a prune of its containers.
            let condition = match state.should_run(number) {
                true => Condition::caused(ServingState::Lost, Cause::Missing),
                false if state.is_applied() => Condition::new(ServingState::Stopped),
                false => continue,
            };
            stand_ins.extend(stand_in(state, number, snapshot.local).zip(Some(condition)));
        }
        for difference in state.compare(own) {
            match difference {
                Difference::Stopped(known) | Difference::Outdated(known) => {
                    _ = conditions.insert(&known.id, difference)
                }
                _ => {}
            }
        }
    }
    for Entry {
        container,
        condition,
        ..
    } in &mut entries
    {
        let is_moving = || transfers.is_moving(container.key());
        let run_state = || {
            desired
                .get(&container.managed_service()?.to_string())?
                .run_state(container.number())
        };
        let is_stopped = || {
            container.place() == Place::Current && matches!(run_state(), Some(RunState::Stopped(_)))
        };
        match (conditions.get(&container.id), condition.state) {
            (Some(Difference::Stopped(_)), ServingState::Stopped) if !is_moving() => {
                *condition = Condition::caused(ServingState::Crashed, Cause::StoppedOutside);
            }
            (Some(Difference::Outdated(_)), ServingState::Running) => {
                *condition = Condition::caused(ServingState::Running, Cause::Outdated)
            }
            // The events of a stop can be lost in a crash of the engine.
            (None, ServingState::Crashed) if is_stopped() => {
                *condition = Condition::new(ServingState::Stopped)
            }
            _ => {}
        }
    }
    for (own, condition) in &stand_ins {
        entries.push(Entry::new(own.node, &own.container, condition.clone()));
    }
    let mut services = BTreeMap::<_, Vec<_>>::new();
    for entry in entries {
        if let Some(service) = entry.container.service() {
            let key = (service.to_string(), service.project().map(str::to_owned));
            services.entry(key).or_default().push(entry);
        }
    }
    for ((name, project), entries) in services {
        let mut containers = describe_containers(&entries);
        add_gaps(&mut containers, &entries);
        let mut service = ApplicationService::new(name, project, containers);
        service.deploy =
            describe_transfer(&entries, transfers, members).or_else(|| describe_deploy(&entries));
        let all_labels = entries.iter().map(|entry| entry.container.labels());
        let mut originals = all_labels
            .filter(|labels| !Workload::of(*labels).is_derived())
            .peekable();
        service.is_applied = originals.peek().is_some() && originals.all(Labels::is_applied);
        let serving = entries.iter().filter(|entry| entry.container.is_serving());
        let sources = BTreeSet::from_iter(serving.filter_map(|own| own.container.file_source()));
        if sources.len() > 1 && service.deploy.is_none() {
            service.file_sources = sources;
        }
        if let Some(state) = desired.get(&service.name) {
            service.history = state
                .history()
                .iter()
                .map(StoredRevision::describe)
                .collect();
            service.overruled = state.overruled().map(StoredRevision::describe);
        }
        applications.services.push(service);
    }
    applications
}

fn forecast(snapshot: &Snapshot) -> FailoverForecast<'_> {
    let up = (snapshot.members()).filter(|member| member.presence == Presence::Up);
    let working = up
        .clone()
        .filter(|member| member.inventory.info.iter().any(EngineInfo::responds));
    FailoverForecast {
        settings: snapshot.failover_settings,
        has_quorum: snapshot.has_quorum,
        working: working.map(|member| member.node).collect(),
        failures: up
            .flat_map(|member| &member.inventory.failed_takeovers)
            .collect(),
    }
}

/// Adds the memory limit of a container, and its deputies or why it has none.
fn describe_provisions(
    applications: &mut Applications,
    node: NodeAddr,
    container: &ContainerSummary,
) {
    let limit = container.labels().parse::<u64>(labels::MEMORY);
    if let Some(limit) = limit.filter(|limit| *limit > 0 && container.is_serving()) {
        let sum = applications.memory_limits.entry(node).or_default();
        *sum = sum.saturating_add(limit);
    }
    let name = || container.name.to_string();
    match container.protection() {
        Some(Protection {
            obstacle: Some(reason),
            ..
        }) => {
            let obstacle = FailoverObstacle::new(node, name(), reason.clone());
            applications.failover_obstacles.push(obstacle);
        }
        Some(Protection { deputies, .. }) => {
            let protected = ProtectedContainer::new(node, name(), deputies.clone());
            applications.protected.push(protected);
        }
        None => {}
    }
}

fn describe_containers(entries: &[Entry<'_>]) -> Vec<ServiceContainer> {
    let describe = |entry: &Entry<'_>| {
        let (container, condition) = (entry.container, &entry.condition);
        let has = |place| {
            let mut others = entries.iter().map(|other| other.container);
            others.any(|other| other.place() == place && other.replica() == container.replica())
        };
        let state = match container.place() {
            Place::Current => condition.state,
            // It has the traffic between the two renamings.
            Place::Next if has(Place::Old) && !has(Place::Current) => condition.state,
            Place::Temporary | Place::Next => ServingState::Standby,
            Place::Old | Place::Failed => ServingState::Replaced,
        };
        let (name, reason) = (container.name.to_string(), condition.reason.clone());
        let mut described = ServiceContainer::new(entry.node, name, state, reason);
        described.cause = condition.cause;
        described
    };
    entries.iter().map(describe).collect()
}

/// Adds the derived containers that a service lacks, and marks the outdated ones.
fn add_gaps(containers: &mut Vec<ServiceContainer>, entries: &[Entry<'_>]) {
    for entry in entries
        .iter()
        .filter(|entry| entry.condition.state.is_running())
    {
        for (node, reason) in entry.container.gaps() {
            let outdated = containers.extract_if(.., |other| other.node == node).last();
            let name = outdated.map_or_else(
                || format!("the copy of {}", entry.container.name),
                |own| own.name,
            );
            let mut gap = ServiceContainer::new(node, name, ServingState::Crashed, Some(reason));
            gap.cause = Some(Cause::NotSpread);
            containers.push(gap);
        }
    }
}

fn describe_transfer(
    entries: &[Entry<'_>],
    transfers: &Transfers,
    members: &[&Source],
) -> Option<Deploy> {
    let keys = entries.iter().map(|entry| entry.container.key());
    let concerns = |transfer: &&Transfer| keys.clone().any(|key| transfer.has_container(key));
    let transfer = transfers.open.iter().find(concerns)?;
    let up = (members.iter()).filter(|member| member.presence == Presence::Up);
    let is_up = |node| up.clone().any(|member| member.node == node);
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
    let generations = (entries.iter()).filter_map(|entry| entry.container.generation());
    let latest = generations.max_by_key(|generation| generation.number);
    let kind = match latest.unwrap_or_default().order {
        _ if entries
            .iter()
            .any(|entry| entry.container.workload().reason_to_stay().is_some()) =>
        {
            DeployKind::Deploy
        }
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

/// Returns the names of several containers that get traffic. That is no problem unless an endpoint has created one of them.
fn duplicate_names(entries: &[Entry<'_>]) -> Vec<Duplicate> {
    let mut by_name = BTreeMap::<_, Vec<_>>::new();
    let is_visible = |entry: &&Entry<'_>| entry.condition.state != ServingState::Hidden;
    for entry in entries.iter().filter(is_visible) {
        let name = &entry.container.name.0;
        by_name.entry(name).or_default().push(entry);
    }
    by_name.retain(|_, all| all.len() > 1 && all.iter().any(|entry| entry.container.is_placed()));
    let describe = |(name, all): (&String, Vec<&Entry<'_>>)| {
        let copies = all.iter().map(|entry| (entry.node, name.clone()));
        Duplicate::new(DuplicateKind::Name, copies.collect())
    };
    by_name.into_iter().map(describe).collect()
}

fn crowded_groups(entries: &[Entry<'_>]) -> Vec<CrowdedGroup> {
    let mut by_place = BTreeMap::<_, BTreeSet<_>>::new();
    for Entry {
        node,
        container,
        condition,
    } in entries
    {
        if let Some(group) = container.labels().membership()
            && container.place() == Place::Current
            && condition.state.is_expected()
        {
            by_place
                .entry((group, *node))
                .or_default()
                .insert(container.name.to_string());
        }
    }
    let crowded = by_place.into_iter().filter(|(_, names)| names.len() > 1);
    Vec::from_iter(crowded.filter_map(|((group, node), names)| {
        let (_, name) = group.split_once(labels::GROUP_MARK)?;
        Some(CrowdedGroup::new(
            node,
            name.to_owned(),
            Vec::from_iter(names),
        ))
    }))
}

fn duplicate_volumes(members: &[&Source], transfers: &Transfers) -> Vec<Duplicate> {
    let mut by_name = BTreeMap::<_, Vec<_>>::new();
    for member in members {
        for (name, volume) in &member.inventory.volumes {
            if !transfers.hides_volume(member.node, name) {
                by_name.entry(name).or_default().push((member.node, volume));
            }
        }
    }
    let conflicts = by_name.into_iter().filter_map(|(name, copies)| {
        let are_all =
            |has: fn(&VolumeSummary) -> bool| copies.iter().all(|(_, volume)| has(volume));
        let is_conflict = copies.len() > 1
            && !are_all(|volume| volume.is_shared)
            && !are_all(|volume| volume.is_private);
        let copies = copies.iter().map(|(node, _)| (*node, name.clone()));
        is_conflict.then(|| Duplicate::new(DuplicateKind::Volume, copies.collect()))
    });
    conflicts.collect()
}

fn duplicate_paths(members: &[&Source]) -> impl Iterator<Item = Duplicate> {
    let mut by_use = BTreeMap::<_, Vec<_>>::new();
    for member in members {
        for (path, used) in &member.inventory.paths {
            for service in used.services() {
                let copies = by_use.entry((path, service)).or_default();
                copies.push((member.node, path.clone()));
            }
        }
    }
    let conflicts = BTreeSet::from_iter(by_use.into_values().filter(|copies| copies.len() > 1));
    (conflicts.into_iter()).map(|copies| Duplicate::new(DuplicateKind::Path, copies))
}

impl Inventories {
    fn snapshot(&self) -> Snapshot {
        let (removals, nodes) = (self.removals(), self.site.nodes());
        let mut sources = Vec::from_iter(nodes.iter().filter_map(|node| {
            let (is_up, inventory) = (node.engine.is_some(), node.inventory.clone()?);
            Some(Source::member(node.address, is_up, inventory))
        }));
        let absent = self.absent(&nodes).into_iter();
        sources.extend(absent.map(|(node, last)| Source::new(node, Presence::Former, last)));
        let mut snapshot = Snapshot::new(&self.site.cluster, sources, removals);
        snapshot.lacks_inventories = nodes.iter().any(|node| node.inventory.is_none());
        snapshot
    }

    /// Same as [`Cluster::applications`], without the moment that [`report`] takes after a change.
    pub(crate) fn applications(&self) -> Applications {
        summarize(&self.snapshot())
    }

    /// Handles [`KnownData`].
    pub(crate) fn known_data(&self, node: NodeAddr) -> Vec<String> {
        let (nodes, former) = (self.site.nodes(), self.former.lock().get(&node).cloned());
        let current = nodes.get(node).and_then(|node| node.inventory.as_ref());
        let inventories = former.iter().chain(current);
        inventories.flat_map(|known| known.local_data()).collect()
    }

    /// Returns the data that other nodes know of this one, and that its host does not have.
    pub(crate) async fn missing_data(&self) -> Result<Vec<String>> {
        let (local, deadline) = (&self.site.local, Instant::now() + CONTACT_TIMEOUT);
        loop {
            let nodes = self.site.nodes();
            let answers = nodes.ask_each(KnownData::with(local.node)).await?;
            let has_answer = nodes.by_address.len() == 1
                || (answers.found.iter()).any(|(engine, _)| engine.node != local.node);
            let is_late = Instant::now() >= deadline;
            // Discovery can still return the records from before the restore, so only the engine counts.
            let own = self.local.lock().await.inventory.clone();
            match (&own.info, answers.unreachable.first()) {
                (Some(_), unreachable) if has_answer || (is_late && unreachable.is_none()) => {
                    let known = answers.found.into_iter().flat_map(|(_, data)| data);
                    let missing = &known.collect() - &BTreeSet::from_iter(own.local_data());
                    return Ok(missing.into_iter().collect());
                }
                (None, _) if is_late => {
                    return Err(local.unreachable(&"it has not listed its volumes"));
                }
                (_, Some(node)) if is_late => {
                    let message = format!("{} {}", node.name, node.absence());
                    return Err(Error::unavailable(message));
                }
                _ => sleep(OBSERVER_INTERVAL).await,
            }
        }
    }
}
