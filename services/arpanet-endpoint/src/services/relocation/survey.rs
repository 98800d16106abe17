//! Collects the nodes and their containers for the [planner](crate::decisions::moves::Planner), and checks the names in a request.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::NodeAddr;
use arpanet_core::roster::NodeRef;
use futures_util::future::try_join_all;

use super::transfer::MeasureDisk;
use crate::decisions::fit::{Host, LACKS_REDIRECTS};
use crate::decisions::moves::MoveCandidate;
use crate::decisions::placed::PlacedContainer;
use crate::decisions::placement::Candidate;
use crate::docker::{ContainerIdBuf, labels};
use crate::error::{Error, Fault, Result};
use crate::inventory::Inventories;
use crate::services::recipe::ListMoveCandidates;
use crate::transport::{Node, Site};

/// Returns all members as the targets of moves and as deputies.
pub(crate) async fn hosts(inventories: &Inventories) -> Result<Vec<Host>> {
    let statuses = inventories.site.cluster.nodes().await?;
    let nodes = inventories.site.nodes();
    let placed_containers = PlacedContainer::all(&nodes, &inventories.removals(), |_| false);
    let mut hosts = Host::all(&nodes, &statuses, &placed_containers, &[]);
    hosts.iter_mut().for_each(Host::prepare_for_moves);
    Ok(hosts)
}

/// Same as [`hosts`], with their containers.
pub(super) async fn take(inventories: &Inventories, with_volumes: bool) -> Result<Vec<Host>> {
    let nodes = inventories.site.nodes();
    let lacks_redirects = |node: &&Node| node.is(|info| !info.replaces_containers);
    if let Some(Node { name, .. }) = nodes.iter().find(lacks_redirects) {
        let message = format!("containers cannot move, because {name} {LACKS_REDIRECTS}");
        return Err(Error::conflict(message));
    }
    let answers = nodes
        .ask_each(ListMoveCandidates::with(with_volumes))
        .await?;
    let lists = answers.found.into_iter();
    let mut lists = BTreeMap::from_iter(lists.map(|(engine, list)| (engine.node, list)));
    let mut hosts = hosts(inventories).await?;
    for host in &mut hosts {
        match lists.remove(&host.candidate.address) {
            Some(move_candidates) => host.move_candidates = move_candidates,
            None => exclude(host, "does not respond"),
        }
        for movable in &mut host.move_candidates {
            movable.demands.architecture = nodes.architecture(host.candidate.address).to_owned();
            let is_member = labels::is_named_group(&movable.group);
            movable.demands.membership = is_member.then(|| movable.group.clone());
        }
    }
    Ok(hosts)
}

pub(super) fn exclude(host: &mut Host, obstacle: &str) {
    host.candidate.obstacle.get_or_insert(obstacle.to_owned());
}

/// Whether a live node that is not drained has a Docker engine that does not respond.
pub(super) fn is_starting(site: &Site, host: &Host) -> bool {
    let node = host.candidate.address;
    host.candidate.obstacle.is_some()
        && matches!(&host.info, Some(info) if !info.is_hidden && !info.is_podman && (info.is_stopped || info.fault().is_none()))
        && site.cluster.live_nodes().contains(&node)
        && !site.cluster.is_drained(node)
}

fn find_host(hosts: &[Host], node: NodeAddr) -> Result<&Host> {
    let found = hosts.iter().find(|host| host.candidate.address == node);
    found.ok_or_else(|| Error::from(NodeRef::Address(node).not_found()).with_fault(Fault::NotFound))
}

/// Fails if the request names a target that can get no container.
pub(super) fn check_target(hosts: &[Host], node: Option<NodeAddr>) -> Result<()> {
    if let Some(node) = node
        && let Candidate { name, obstacle, .. } = &find_host(hosts, node)?.candidate
        && let Some(obstacle) = obstacle
    {
        let error = Error::conflict(format!("nothing can move to {name}, because it {obstacle}"));
        return Err(error.with_hint("choose another node; arpanet2 nodes shows their states"));
    }
    Ok(())
}

pub(super) fn check_source(
    inventories: &Inventories,
    hosts: &[Host],
    node: NodeAddr,
) -> Result<()> {
    let (host, nodes) = (find_host(hosts, node)?, inventories.site.nodes());
    let is_lost =
        |node: &&Node| host.move_candidates.is_empty() && !inventories.lost_on(node).is_empty();
    let Some(source @ Node { name, .. }) = nodes.get(node).filter(is_lost) else {
        return Ok(());
    };
    if source.hangs() {
        return Err(source.unreachable("the containers cannot move, because they are"));
    }
    let message = format!("the containers of {name} cannot move, because it is unreachable");
    let hint = format!("start {name}, or replace them with docker compose up");
    Err(Error::unavailable(message).with_hint(hint))
}

/// Returns the id of a container.
pub(super) async fn select(
    inventories: &Inventories,
    hosts: &[Host],
    reference: &str,
) -> Result<ContainerIdBuf> {
    let found = match inventories.find(reference).await {
        Err(error) if error.is_not_found() => {
            return Err(error.with_hint("docker --context arpanet2 ps -a lists the containers"));
        }
        found => found?,
    };
    let id = found.container().id().to_owned();
    let host = find_host(hosts, found.into_engine()?.node)?;
    match host.move_candidates.iter().any(|movable| movable.id == id) {
        true => Ok(id),
        false => Err(Error::conflict(format!(
            "{reference} cannot move, because it was not created through the cluster endpoint"
        ))
        .with_hint("create it again with docker --context arpanet2")),
    }
}

/// Measures the free space of all nodes, and the volumes that would move with the selected containers.
pub(super) async fn measure_disks(
    inventories: &Inventories,
    hosts: &mut [Host],
    is_selected: impl Fn(NodeAddr, &MoveCandidate) -> bool,
) -> Result<()> {
    let (nodes, mut requests) = (inventories.site.nodes(), Vec::new());
    for host in hosts {
        let node = host.candidate.address;
        let move_candidates = host.move_candidates.iter();
        let selected = move_candidates.filter(|movable| is_selected(node, movable));
        let parties = selected.map(|movable| host.party(movable));
        let movable = parties.filter(|party| party.iter().all(|member| member.obstacle.is_none()));
        let names =
            BTreeSet::from_iter(movable.flatten().flat_map(|member| member.volumes.clone()));
        for name in &names {
            inventories.check_volume_not_moving(name)?;
        }
        requests.extend(nodes.engine(node).map(|engine| async move {
            let measure = MeasureDisk::with(Vec::from_iter(names.clone()));
            match engine.ask(measure).await {
                Ok(disk) => host.disk = disk,
                Err(error) if !names.is_empty() => return Err(error),
                Err(_) => exclude(host, "cannot receive volumes"),
            }
            Ok(())
        }));
    }
    try_join_all(requests).await.map(drop)
}
