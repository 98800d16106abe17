//! Collects the nodes and their containers for a [plan](super::plan), and checks the names in a request.

use std::collections::BTreeSet;

use arpanet_core::NodeAddr;
use arpanet_core::roster::NodeRef;
use futures_util::future::try_join_all;

use super::peer_request;
use super::plan::Host;
use super::recipe::Resident;
use crate::containers;
use crate::context::Context;
use crate::error::{ApiError, ApiResult};
use crate::json::Json;
use crate::nodes::Node;
use crate::placement::Candidate;
use crate::relocation::transfer::Transfers;
use crate::request::ApiRequest;
use crate::volumes::disk::Disk;
use crate::volumes::{PENDING_SUFFIX, is_shared};

/// Returns all members as the targets of a move.
pub(super) async fn candidates(context: &Context) -> ApiResult<Vec<Host>> {
    let (statuses, nodes) = (context.cluster.nodes().await?, context.nodes());
    let host = |node: &Node| {
        let (mut candidate, info) = (Candidate::new(node.address, &node.name), node.info());
        let status = statuses.iter().find(|it| it.address == node.address);
        let resources = status.and_then(|it| it.resources);
        candidate.free_memory = resources.map_or(u64::MAX, |it| {
            it.memory_bytes.saturating_sub(it.memory_used_bytes)
        });
        candidate.labels = status.map(|it| it.labels.clone()).unwrap_or_default();
        let obstacle = match info {
            _ if node.engine.is_none() => Some(node.absence()),
            Some(info) if info.is_stopped || info.is_hidden => Some(node.absence()),
            Some(info) if !info.replaces_containers => Some("has an earlier version of arpanet2"),
            Some(info) if info.is_podman => Some("has Podman"),
            _ => context
                .cluster
                .is_drained(node.address)
                .then_some("is drained"),
        };
        candidate.obstacle = obstacle.map(str::to_owned);
        Host {
            candidate,
            architecture: info.map(|it| it.architecture.clone()).unwrap_or_default(),
            residents: Vec::new(),
            disk: Disk::default(),
        }
    };
    Ok(nodes.iter().map(host).collect())
}

/// Asks all nodes for their containers.
pub(super) async fn take(context: &Context, with_volumes: bool) -> ApiResult<Vec<Host>> {
    let nodes = context.nodes();
    if let Some(node) = nodes
        .iter()
        .find(|it| it.info().is_some_and(|it| !it.replaces_containers))
    {
        let message = format!(
            "containers cannot move while {} has an earlier version of arpanet2",
            node.name
        );
        return Err(
            ApiError::conflict(message).with_hint(format!("run arpanet2 upgrade on {}", node.name))
        );
    }
    let mut lists = nodes
        .ask_all(&peer_request("list").param("volumes", with_volumes))
        .await?
        .typed::<Vec<Resident>>();
    let mut hosts = candidates(context).await?;
    for host in &mut hosts {
        match lists
            .iter_mut()
            .find(|it| it.0.node == host.candidate.address)
        {
            Some((_, residents)) => host.residents = std::mem::take(residents),
            None => drop(
                host.candidate
                    .obstacle
                    .get_or_insert_with(|| "does not respond".to_owned()),
            ),
        }
    }
    Ok(hosts)
}

/// Whether a live node that is not drained has a Docker engine that does not respond.
pub(super) fn is_starting(context: &Context, host: &Host) -> bool {
    let (node, nodes) = (host.candidate.address, context.nodes());
    let info = nodes.0.get(&node).and_then(Node::info);
    host.candidate.obstacle.is_some()
        && info.is_some_and(|it| !it.is_hidden && !it.is_podman)
        && context.cluster.live_nodes().contains(&node)
        && !context.cluster.is_drained(node)
}

fn find_host(hosts: &[Host], node: NodeAddr) -> ApiResult<&Host> {
    let found = hosts.iter().find(|it| it.candidate.address == node);
    found.ok_or_else(|| {
        ApiError::not_found(ApiError::from(NodeRef::Address(node).not_found()).message)
    })
}

pub(super) fn check_target(hosts: &[Host], node: NodeAddr) -> ApiResult<()> {
    let Candidate { name, obstacle, .. } = &find_host(hosts, node)?.candidate;
    let Some(obstacle) = obstacle else {
        return Ok(());
    };
    Err(
        ApiError::conflict(format!("nothing can move to {name}, because it {obstacle}"))
            .with_hint("choose another node; arpanet2 nodes shows their states"),
    )
}

pub(super) fn check_source(context: &Context, hosts: &[Host], node: NodeAddr) -> ApiResult<()> {
    let (host, nodes) = (find_host(hosts, node)?, context.nodes());
    let is_lost =
        |node: &&Node| host.residents.is_empty() && !containers::lost_on(context, node).is_empty();
    match nodes.0.get(&node).filter(is_lost) {
        Some(Node { name, .. }) => Err(ApiError::unavailable(format!(
            "the containers of {name} cannot move, because it is unreachable"
        ))
        .with_hint(format!(
            "start {name}, or replace them with docker compose up"
        ))),
        None => Ok(()),
    }
}

/// Returns the id of a container.
pub(super) async fn select(
    context: &Context,
    hosts: &[Host],
    reference: &str,
) -> ApiResult<String> {
    let engine = containers::engine_of(context, reference)
        .await
        .map_err(|error| match error.is_not_found() {
            true => error.with_hint("docker --context arpanet2 ps -a lists the containers"),
            false => error,
        })?;
    let id = engine.inspect(reference).await?["Id"].text().to_owned();
    match find_host(hosts, engine.node)?
        .residents
        .iter()
        .any(|it| it.id == id)
    {
        true => Ok(id),
        false => Err(ApiError::conflict(format!(
            "{reference} cannot move, because it was not created through the cluster endpoint"
        ))
        .with_hint("create it again with docker --context arpanet2")),
    }
}

/// Measures the free space of all nodes, and the volumes that would move with the selected containers.
pub(super) async fn measure_disks(
    context: &Context,
    hosts: &mut [Host],
    is_selected: impl Fn(NodeAddr, &Resident) -> bool,
) -> ApiResult<()> {
    let (nodes, transfers, mut requests) = (context.nodes(), Transfers::of(context), Vec::new());
    for host in hosts {
        let node = host.candidate.address;
        let selected = host.residents.iter().filter(|it| is_selected(node, it));
        let parties = selected
            .map(|it| host.party(it))
            .filter(|all| all.iter().all(|it| it.obstacle.is_none()));
        let names = BTreeSet::from_iter(parties.flatten().flat_map(|it| it.volumes.clone()));
        let mut request = peer_request("disk");
        for name in &names {
            transfers.check(&format!("the volume {name}"), |it| {
                it.volumes.contains(name)
            })?;
            request.query.append("volume", name);
        }
        requests.extend(nodes.engine(node).map(|engine| async move {
            match engine.typed(request).await {
                Ok(disk) => host.disk = disk,
                Err(error) if !names.is_empty() => return Err(error),
                Err(_) => drop(
                    host.candidate
                        .obstacle
                        .get_or_insert_with(|| "cannot receive volumes".to_owned()),
                ),
            }
            Ok(())
        }));
    }
    try_join_all(requests).await.map(drop)
}

/// Returns the volumes of a node that no container mounts, and that no move therefore takes along.
pub(super) async fn unused_volumes(context: &Context, node: NodeAddr) -> ApiResult<Vec<String>> {
    let Some(engine) = context.nodes().engine(node).cloned() else {
        return Ok(Vec::new());
    };
    let list = engine
        .json(ApiRequest::get("/volumes").filter("dangling", ["true"]))
        .await?;
    let local = list["Volumes"].items().iter().filter(|it| !is_shared(it));
    let names = local.map(|it| it["Name"].text().to_owned());
    Ok(names.filter(|it| !it.ends_with(PENDING_SUFFIX)).collect())
}
