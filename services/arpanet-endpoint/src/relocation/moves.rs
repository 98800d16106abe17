//! Plans the moves that an operator has requested, and applies them one after another.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::NodeAddr;
use arpanet_core::relocation::{MoveEvent, MoveGoal, MoveRequest, MoveState};
use hyper::StatusCode;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::body::Arrival;
use super::plan::{Host, Move, Planner};
use super::recipe::{Recipe, Resident};
use super::survey::{self, check_source, check_target, select};
use super::transfer::Report;
use super::transfer::source::Started;
use super::{homes, peer_request};
use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::nodes::Nodes;
use crate::replacement::{self, Generation, Order, Place, Service};
use crate::{images, locks};

/// A free lock is granted within this time.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);
const ENGINE_START_TIME: Duration = Duration::from_secs(20);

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
            .with_hint("wait for its end, and repeat the command")
    })?;
    let with_volumes = request.volumes && request.goal != MoveGoal::Rebalance;
    let mut hosts = survey::take(context, with_volumes).await?;
    let (sender, events) = mpsc::unbounded_channel();
    let (mut ids, mut evacuated, mut target, mut handover) = (BTreeSet::new(), None, None, None);
    match &request.goal {
        MoveGoal::Containers { containers, to } => {
            to.iter().try_for_each(|to| check_target(&hosts, *to))?;
            for reference in containers {
                ids.insert(select(context, &hosts, reference).await?);
            }
            target = *to;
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
            let name = |node| context.nodes().name(node);
            for (project, ports) in homes::ports_of(context, *node, with_volumes) {
                let ports = Some(Vec::from_iter(ports).join(", "));
                let _ = sender.send(MoveEvent::new(
                    project,
                    name(*node),
                    home.map(name),
                    MoveState::Ports,
                    ports,
                ));
            }
            let unused = match with_volumes {
                true => survey::unused_volumes(context, *node).await?,
                false => Vec::new(),
            };
            for volume in unused {
                let reason = Some("no container uses this volume".to_owned());
                let _ = sender.send(MoveEvent::new(
                    volume,
                    name(*node),
                    None,
                    MoveState::Refused,
                    reason,
                ));
            }
            (evacuated, handover) = (Some(*node), home.map(|home| (*node, home)));
        }
        MoveGoal::Rebalance => {
            let (since, nodes) = (Instant::now(), context.nodes());
            let has_engine = |host: &&Host| {
                nodes
                    .0
                    .get(&host.candidate.address)
                    .is_some_and(|it| it.info().is_some())
            };
            // The engine of a host that has just returned starts after its agent.
            while since.elapsed() < ENGINE_START_TIME
                && hosts.iter().any(|it| survey::is_starting(context, it))
            {
                sleep(replacement::RETRY_INTERVAL).await;
                hosts = survey::take(context, false).await?;
            }
            for Host { candidate, .. } in hosts.iter().filter(has_engine) {
                let reason = candidate
                    .obstacle
                    .as_ref()
                    .map(|it| format!("this node gets no containers, because it {it}"));
                if reason.is_some() {
                    let name = || candidate.name.clone();
                    let _ = sender.send(MoveEvent::new(
                        name(),
                        name(),
                        None,
                        MoveState::Refused,
                        reason,
                    ));
                }
            }
        }
        _ => return Err(ApiError::invalid("this version does not know that goal")),
    }
    let is_selected = |node, it: &Resident| Some(node) == evacuated || ids.contains(&it.id);
    if with_volumes {
        survey::measure_disks(context, &mut hosts, is_selected).await?;
    }
    let mut planner = Planner::new(&hosts);
    match request.goal {
        MoveGoal::Rebalance => planner.rebalance(),
        _ => planner.relocate(target, is_selected),
    }
    let mut jobs = Vec::new();
    for planned in &planner.moves {
        let events = Vec::from_iter(planned.party.iter().map(|it| describe(planned, it)));
        events
            .iter()
            .for_each(|event| drop(sender.send(event.clone())));
        jobs.extend(
            planned
                .to
                .iter()
                .filter(|_| !request.dry_run)
                .map(|to| Job {
                    events: events.clone(),
                    ids: planned.party.iter().map(|it| it.id.clone()).collect(),
                    nodes: [planned.from.address, to.address],
                    starts_first: planned.starts_first,
                    bytes: planned.party[0].has_volumes.then_some(planned.bytes),
                }),
        );
    }
    if let Some((from, to)) = handover.filter(|_| !request.dry_run) {
        homes::hand_over(&context.cluster, from, to).await?;
    }
    let shared = Arc::clone(context);
    context.spawn(async move {
        for job in jobs.iter().take_while(|_| !sender.is_closed()) {
            job.run(&shared, &sender).await;
        }
        drop(lock);
    });
    Ok(events)
}

fn mebibytes(bytes: u64) -> u64 {
    bytes.div_ceil(1 << 20)
}

fn describe(planned: &Move<'_>, resident: &Resident) -> MoveEvent {
    let (name, from) = (resident.name.clone(), planned.from.name.clone());
    let order = match (resident.is_running, planned.starts_first) {
        (false, _) => "stays stopped",
        (true, true) => "starts first",
        (true, false) => "stops first",
    };
    let load = match planned.party[0] {
        first if first.id != resident.id => format!(", together with {}", first.name),
        first if first.volumes.is_empty() => String::new(),
        _ => format!(", with {} MiB of volumes", mebibytes(planned.bytes)),
    };
    match &planned.to {
        Ok(to) => MoveEvent::new(
            name,
            from,
            Some(to.name.clone()),
            MoveState::Planned,
            Some(format!("{order}{load}")),
        ),
        Err(reason) => MoveEvent::new(name, from, None, MoveState::Refused, Some(reason.clone())),
    }
}

/// A planned move of containers that share volumes, or of a single one.
struct Job {
    /// The plan for each container.
    events: Vec<MoveEvent>,
    ids: Vec<String>,
    nodes: [NodeAddr; 2],
    starts_first: bool,
    /// `None` without volumes.
    bytes: Option<u64>,
}

impl Job {
    async fn run(&self, context: &Context, sender: &mpsc::UnboundedSender<MoveEvent>) {
        let report = |event: &MoveEvent, state, detail| {
            let mut event = event.clone();
            (event.state, event.detail) = (state, detail);
            let _ = sender.send(event);
        };
        self.events
            .iter()
            .for_each(|it| report(it, MoveState::Moving, it.detail.clone()));
        let result = match self.bytes {
            None => move_one(context, &self.ids[0], self.nodes, self.starts_first).await,
            Some(total) => {
                let progress = |bytes: u64| {
                    let detail = format!(
                        "{} of {} MiB",
                        mebibytes(bytes.min(total)),
                        mebibytes(total)
                    );
                    report(&self.events[0], MoveState::Copying, Some(detail));
                };
                self.transfer(context, progress).await
            }
        };
        for event in &self.events {
            match &result {
                Ok(()) => report(event, MoveState::Moved, None),
                Err(error) => report(event, MoveState::Failed, Some(error.message.clone())),
            }
        }
    }

    /// A successor that has started can have written data, so it is not rolled back.
    async fn transfer(&self, context: &Context, progress: impl FnMut(u64)) -> ApiResult<()> {
        let ([from, to], nodes) = (self.nodes, context.nodes());
        let (source, target) = (live_engine(&nodes, from)?, live_engine(&nodes, to)?);
        let mut request = peer_request("transfer").param("node", to);
        self.ids
            .iter()
            .for_each(|id| request.query.append("container", id));
        let started = Report::<Started>::follow(source, request, progress).await;
        let started = started.map_err(|error| match error.status {
            StatusCode::SERVICE_UNAVAILABLE if !error.message.contains("; hint: ") => {
                ApiError::unavailable(format!("the result is unknown, because {error}")).with_hint(format!(
                    "unless arpanet2 status shows it on {}, {} completes or undoes the move when it returns",
                    target.name, source.name
                ))
            }
            _ => error,
        })?;
        for (name, result) in started {
            let verdict = match result {
                Ok(id) => replacement::wait_until_ready(context, target, &id).await?,
                Err(error) => Err(format!("could not start: {error}")),
            };
            verdict.map_err(|cause| {
                ApiError::conflict(format!(
                    "its volumes have arrived on {}, but {name} {cause}",
                    target.name
                ))
                .with_hint(format!(
                    "correct the cause there, or run arpanet2 move {name} --volumes --to {}",
                    source.name
                ))
            })?;
        }
        Ok(())
    }
}

pub(super) fn live_engine(nodes: &Nodes, node: NodeAddr) -> ApiResult<&Engine> {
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

/// Same as [`pack`], for a container without data, given its id and the address of the target.
pub(super) async fn send(context: &Context, id: &str, node: NodeAddr) -> ApiResult<Arrival> {
    let (inspected, nodes) = (context.local.inspect(id).await?, context.nodes());
    pack(context, &inspected, live_engine(&nodes, node)?, false).await
}

/// Copies the image of an inspected container of this node to another one, and returns the request for its successor there.
pub(super) async fn pack(
    context: &Context,
    inspected: &Value,
    target: &Engine,
    with_volumes: bool,
) -> ApiResult<Arrival> {
    let mut recipe = Recipe::capture(context, inspected, with_volumes).await?;
    recipe.image = images::replicate(context, inspected, target).await?;
    let from = context.local.name.to_string();
    Ok(Arrival { recipe, from })
}
