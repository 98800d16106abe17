//! Plans the moves that an operator has requested, and applies them one after another.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::NodeAddr;
use arpanet_core::relocation::{MoveEvent, MoveGoal, MoveRequest, MoveState};
use arpanet_core::roster::NodeRef;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::body::Arrival;
use super::plan::{Host, Move, Planner};
use super::recipe::{Recipe, Resident};
use super::{homes, peer_request};
use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::json::Json;
use crate::nodes::{Node, Nodes};
use crate::placement::Candidate;
use crate::replacement::{self, Generation, Order, Place, Service};
use crate::{containers, images, locks};

/// A free lock is granted within this time.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the plan, followed by the progress. After the receiver is dropped, no further move begins.
pub(crate) async fn move_containers(
    context: &Arc<Context>,
    request: MoveRequest,
) -> ApiResult<mpsc::UnboundedReceiver<MoveEvent>> {
    let names = (!request.dry_run).then(|| "moves".to_owned());
    let lock = timeout(
        LOCK_TIMEOUT,
        locks::lock(context, names.into_iter().collect()),
    )
    .await;
    let lock = lock.map_err(|_| {
        ApiError::conflict("another command is moving containers")
            .with_hint("wait for its end; arpanet2 status shows its service")
    })?;
    let hosts = survey(context).await?;
    let mut planner = Planner::new(&hosts);
    let (sender, events) = mpsc::unbounded_channel();
    let mut handover = None;
    match &request.goal {
        MoveGoal::Containers { containers, to } => {
            to.iter().try_for_each(|to| check_target(&hosts, *to))?;
            let mut ids = BTreeSet::new();
            for reference in containers {
                ids.insert(select(context, &hosts, reference).await?);
            }
            planner.relocate(*to, |_, it| ids.contains(&it.id));
        }
        MoveGoal::Evacuate { node, home } => {
            check_source(context, &hosts, *node)?;
            home.iter()
                .try_for_each(|home| check_target(&hosts, *home))?;
            if *home == Some(*node) {
                return Err(
                    ApiError::invalid("a node cannot hand its ports over to itself")
                        .with_hint("name another node"),
                );
            }
            planner.relocate(None, |from, _| from == *node);
            let name = |node| context.nodes().name(node);
            for project in homes::projects_of(context, *node) {
                let _ = sender.send(MoveEvent::new(
                    project,
                    name(*node),
                    home.map(name),
                    MoveState::Ports,
                    None,
                ));
            }
            handover = home.map(|home| (*node, home));
        }
        MoveGoal::Rebalance => planner.rebalance(),
        _ => return Err(ApiError::invalid("this version does not know that goal")),
    }
    let mut pending = Vec::new();
    for planned in &planner.moves {
        let event = describe(planned);
        let _ = sender.send(event.clone());
        if let Some(to) = planned.to.as_ref().ok().filter(|_| !request.dry_run) {
            pending.push((
                event,
                planned.resident.id.clone(),
                [planned.from.address, to.address],
                planned.starts_first,
            ));
        }
    }
    if let Some((from, to)) = handover.filter(|_| !request.dry_run) {
        homes::hand_over(&context.cluster, from, to).await?;
    }
    let shared = Arc::clone(context);
    context.spawn(async move {
        for (mut event, id, nodes, starts_first) in pending {
            event.state = MoveState::Moving;
            if sender.send(event.clone()).is_err() {
                break;
            }
            (event.state, event.detail) = match move_one(&shared, &id, nodes, starts_first).await {
                Ok(()) => (MoveState::Moved, None),
                Err(error) => (MoveState::Failed, Some(error.message)),
            };
            let _ = sender.send(event);
        }
        drop(lock);
    });
    Ok(events)
}

fn describe(planned: &Move<'_>) -> MoveEvent {
    let (name, from) = (planned.resident.name.clone(), planned.from.name.clone());
    let order = match (planned.resident.is_running, planned.starts_first) {
        (false, _) => "stays stopped",
        (true, true) => "starts first",
        (true, false) => "stops first",
    };
    match &planned.to {
        Ok(to) => MoveEvent::new(
            name,
            from,
            Some(to.name.clone()),
            MoveState::Planned,
            Some(order.to_owned()),
        ),
        Err(reason) => MoveEvent::new(name, from, None, MoveState::Refused, Some(reason.clone())),
    }
}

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
        }
    };
    Ok(nodes.iter().map(host).collect())
}

/// Asks all nodes for their containers.
async fn survey(context: &Context) -> ApiResult<Vec<Host>> {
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
        .ask_all(&peer_request("list"))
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

fn find_host(hosts: &[Host], node: NodeAddr) -> ApiResult<&Host> {
    let found = hosts.iter().find(|it| it.candidate.address == node);
    found.ok_or_else(|| {
        ApiError::not_found(ApiError::from(NodeRef::Address(node).not_found()).message)
    })
}

fn check_target(hosts: &[Host], node: NodeAddr) -> ApiResult<()> {
    let Candidate { name, obstacle, .. } = &find_host(hosts, node)?.candidate;
    let Some(obstacle) = obstacle else {
        return Ok(());
    };
    Err(
        ApiError::conflict(format!("nothing can move to {name}, because it {obstacle}"))
            .with_hint("choose another node; arpanet2 nodes shows their states"),
    )
}

fn check_source(context: &Context, hosts: &[Host], node: NodeAddr) -> ApiResult<()> {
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
async fn select(context: &Context, hosts: &[Host], reference: &str) -> ApiResult<String> {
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

fn live_engine(nodes: &Nodes, node: NodeAddr) -> ApiResult<&Engine> {
    let down = || ApiError::unavailable(format!("{} is down", nodes.name(node)));
    nodes.engine(node).ok_or_else(down)
}

async fn move_one(
    context: &Context,
    id: &str,
    [from, to]: [NodeAddr; 2],
    starts_first: bool,
) -> ApiResult<()> {
    let nodes = context.nodes();
    let (source, target) = (live_engine(&nodes, from)?, live_engine(&nodes, to)?);
    let service = Service::of_live(&source.inspect(id).await?);
    let arrival: Arrival = source
        .typed(
            peer_request("send")
                .param("container", id)
                .param("node", to),
        )
        .await?;
    let lock = service.lock(context).await;
    let members = service.members(context).await?;
    let member = members
        .iter()
        .find(|it| it.id == id && members.iter().all(|it| it.place == Place::Current));
    let member = member.ok_or_else(|| {
        ApiError::conflict(format!("{service} is in the middle of a deploy"))
            .with_hint("complete it with docker compose up")
    })?;
    let order = match (member.is_running, starts_first) {
        (false, _) => Order::MoveStopped,
        (true, true) => Order::MoveStartFirst,
        (true, false) => Order::MoveStopFirst,
    };
    let request =
        peer_request("receive").param("generation", Generation::after(&members, order).to_label());
    let successor: String = target.typed(request.json(&json!(arrival))).await?;
    replacement::take_over(context, (&service, lock), target, &successor).await
}

/// Copies the image of a container of this node to another one, and returns the request for its successor there.
pub(super) async fn send(context: &Context, id: &str, node: NodeAddr) -> ApiResult<Arrival> {
    let (inspected, nodes) = (context.local.inspect(id).await?, context.nodes());
    let target = live_engine(&nodes, node)?;
    let mut recipe = Recipe::capture(context, &inspected).await?;
    recipe.image = images::replicate(context, &inspected, target).await?;
    let from = context.local.name.to_string();
    Ok(Arrival { recipe, from })
}
