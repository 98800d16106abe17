//! Applies the steps of the [plan](super::plan) to a service: for a client's `start`, or after its client or entry node has gone.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::NodeAddr;
use hyper::StatusCode;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::member::{Generation, Member, Order, Place};
use super::plan::{Action, Situation};
use super::service::Service;
use super::{addresses, readiness, retirement};
use crate::containers;
use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::inventory::{REFRESH_PATH, Removal, change_removals};
use crate::locks::HeldLocks;
use crate::pruning::outlast_prunes;
use crate::request::ApiRequest;

/// Time for which a step waits for an unreachable node, whose agent can be restarting.
pub(super) const RESTART_TIME: Duration = Duration::from_secs(10);
/// Time for which a step that fails is repeated.
const RETRY_TIME: Duration = Duration::from_secs(15);
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Whether an unreachable node can be restarting, given since when the caller waits for it.
pub(crate) fn can_return(context: &Context, node: NodeAddr, since: Instant) -> bool {
    let downtime = context.cluster.downtime(node).unwrap_or_default();
    since.elapsed().max(downtime) < RESTART_TIME
}

/// Starts an inspected successor, and returns when it has its name and the traffic. The last one also ends the deploy.
///
/// # Errors
/// After a rollback, with the cause. 503 if its node stays unreachable.
pub(crate) async fn deploy(context: Arc<Context>, inspected: Value) -> ApiResult<()> {
    let Member { key, replica, .. } = Member::from_live(context.local.node, &inspected);
    let service = Service::of_live(&inspected);
    let _lock = service.lock(&context).await;
    let mut driver = Driver::new(&context, &service, Some(&key));
    let members = driver.run().await?;
    let has_name = |it: &Member| it.key == key && it.place == Place::Current;
    let Some((generation, cause)) = driver.failure else {
        return match members.iter().any(has_name) {
            true => Ok(()),
            false => Err(ApiError::conflict(format!(
                "the deploy of {service} was rolled back or superseded before {replica} had started"
            ))
            .with_hint("run docker compose up again")),
        };
    };
    if members
        .iter()
        .any(|it| has_name(it) && it.generation.number > generation)
    {
        return Ok(());
    }
    let remaining = members
        .iter()
        .filter(|it| it.generation.number == generation);
    let remaining = Vec::from_iter(remaining.map(|it| it.name.as_str())).join(", ");
    let exception = match remaining.as_str() {
        "" => String::new(),
        _ => format!(", except for {remaining}, whose predecessor could not return"),
    };
    Err(ApiError::internal(format!(
        "the new version of {service} was rolled back{exception}: {cause}"
    )))
}

/// Lets a successor that a move has created under a temporary name replace its predecessor.
///
/// # Errors
/// After a rollback, with the cause.
pub(crate) async fn take_over(
    context: &Context,
    (service, _lock): (&Service, HeldLocks),
    engine: &Engine,
    id: &str,
) -> ApiResult<()> {
    let enlist = || async {
        let restored = containers::substitute(context, id, false).await;
        let inspected = engine.inspect(restored.as_deref().unwrap_or(id)).await?;
        let successor = Member::from_live(engine.node, &inspected);
        rename(engine, &successor, Place::Next).await?;
        Ok(successor)
    };
    let successor = outlast_prunes(enlist).await?;
    let mut driver = Driver::new(context, service, Some(&successor.key));
    let members = driver.run().await?;
    match driver.failure {
        _ if members
            .iter()
            .any(|it| it.key == successor.key && it.place == Place::Current) =>
        {
            Ok(())
        }
        Some((_, cause)) => Err(ApiError::conflict(cause)),
        None => Err(ApiError::conflict(
            "a client has stopped or replaced it meanwhile",
        )),
    }
}

/// Applies the steps that need no client. The caller holds the lock of the service.
pub(super) async fn resume(context: &Context, service: &Service) -> ApiResult<()> {
    Driver::new(context, service, None).run().await.map(drop)
}

struct Driver<'a> {
    context: &'a Context,
    service: &'a Service,
    /// See [`Situation`].
    requested: Option<&'a str>,
    verdicts: BTreeMap<String, Result<(), String>>,
    /// The generation that this driver has rolled back, and why.
    failure: Option<(u64, String)>,
}

impl<'a> Driver<'a> {
    const fn new(context: &'a Context, service: &'a Service, requested: Option<&'a str>) -> Self {
        Self {
            context,
            service,
            requested,
            verdicts: BTreeMap::new(),
            failure: None,
        }
    }

    /// Returns the containers after the last step. The caller holds the lock of the service.
    async fn run(&mut self) -> ApiResult<Vec<Member>> {
        let mut failing_since = None;
        loop {
            let mut members = self.service.members(self.context).await?;
            self.fail_lost_move(&mut members, failing_since.unwrap_or_else(Instant::now));
            let situation = Situation {
                members: &members,
                requested: self.requested,
                verdicts: &self.verdicts.clone(),
            };
            let Some((member, action)) = situation.next_step() else {
                return Ok(members);
            };
            let since = failing_since.take();
            let is_failover = (members.iter()).any(|it| {
                (it.place, it.generation.order) == (Place::Next, Order::Failover)
                    && it.replica == member.replica
            });
            let engine = self.context.nodes().engine(member.node).cloned();
            let result = match engine.filter(|_| !member.is_lost) {
                Some(engine) => self.apply(&engine, member, action, &members).await,
                None if !is_failover
                    && can_return(
                        self.context,
                        member.node,
                        since.unwrap_or_else(Instant::now),
                    ) =>
                {
                    Err(self.unreachable(member))
                }
                None => {
                    self.give_up(member, action, &members).await?;
                    continue;
                }
            };
            if let Err(error) = result {
                if failing_since
                    .insert(since.unwrap_or_else(Instant::now))
                    .elapsed()
                    > RETRY_TIME
                {
                    return Err(error);
                }
                tracing::debug!(%error, container = member.name, ?action, "a step of a deploy has failed");
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    fn has_failed(&self, generation: u64) -> bool {
        self.failure.as_ref().is_some_and(|it| it.0 == generation)
    }

    /// Counts the successor of a move as failed if its node stays unreachable, so that its predecessor returns.
    fn fail_lost_move(&mut self, members: &mut [Member], since: Instant) {
        for member in members.iter_mut().filter(|it| it.is_lost) {
            let Generation { number, order } = member.generation;
            if member.place == Place::Next
                && [Order::MoveStartFirst, Order::MoveStopFirst].contains(&order)
                && self.context.cluster.has_quorum()
                && (self.has_failed(number) || !can_return(self.context, member.node, since))
            {
                let node = self.context.nodes().name(member.node);
                self.failure = Some((number, format!("{node} has become unreachable")));
                (member.place, member.is_running) = (Place::Failed, false);
            }
        }
    }

    async fn apply(
        &mut self,
        engine: &Engine,
        member: &Member,
        action: Action,
        members: &[Member],
    ) -> ApiResult<()> {
        match action {
            Action::Launch => {
                let verdict = self.launch(engine, member, members).await?;
                self.verdicts.insert(member.id.clone(), verdict);
                Ok(())
            }
            Action::Rename(place) => {
                if place == Place::Failed && !self.has_failed(member.generation.number) {
                    self.record_failure(engine, member).await;
                }
                rename(engine, member, place).await
            }
            Action::Retire => retirement::request(engine, &member.id).await,
            Action::Remove => remove(engine, member).await,
        }
    }

    async fn launch(
        &self,
        engine: &Engine,
        member: &Member,
        members: &[Member],
    ) -> ApiResult<Result<(), String>> {
        let former = addresses::of_replica(self.context, member, members);
        if !member.is_running {
            let request = ApiRequest::post(format!("/containers/{}/start", member.id));
            let inspected = engine.inspect(&member.id).await?;
            match containers::start(self.context, (engine, &inspected), &former, request).await {
                Err(error) if error.status == StatusCode::SERVICE_UNAVAILABLE => return Err(error),
                Err(error) => return Ok(Err(format!("could not start: {error}"))),
                Ok(_) => {}
            }
        }
        let is_latest = members.iter().all(|it| {
            it.replica != member.replica || it.generation.number <= member.generation.number
        });
        if member.generation.order == Order::Failover && is_latest {
            return Ok(Ok(()));
        }
        let earlier = members.iter().filter(|it| {
            it.place == Place::Current
                && it.is_running
                && it.generation.number < member.generation.number
        });
        let earlier = earlier.max_by_key(|it| (!it.is_lost, it.replica == member.replica));
        readiness::verify(self.context, engine, member, earlier, &former).await
    }

    async fn record_failure(&mut self, engine: &Engine, member: &Member) {
        let cause = match self.verdicts.get(&member.id) {
            Some(Err(cause)) => cause.clone(),
            _ => {
                let inspected = engine.inspect(&member.id).await.unwrap_or_default();
                readiness::failure(&inspected).unwrap_or_else(|| "has restarted".to_owned())
            }
        };
        // The output of a container can have secrets.
        tracing::warn!(service = %self.service, container = member.replica, "a new version has not become ready, and is rolled back");
        let log = readiness::last_lines(engine, &member.id).await;
        let cause = format!("{} on {} {cause}{log}", member.replica, engine.name);
        self.failure = Some((member.generation.number, cause));
    }

    /// Has a lost container removed when its node returns.
    ///
    /// The other side of a partition can be rolling back to a predecessor. So the majority decides for a move, and a client for a deploy.
    async fn give_up(&self, member: &Member, action: Action, members: &[Member]) -> ApiResult<()> {
        let mut later = members.iter().filter(|it| {
            it.replica == member.replica && it.generation.number > member.generation.number
        });
        let stays = match later.any(|it| it.generation.order.is_move() && it.place != Place::Failed)
        {
            true => !self.context.cluster.has_quorum(),
            false => member.place == Place::Old && self.requested.is_none(),
        };
        match action == Action::Launch || stays {
            true => Err(self.unreachable(member)),
            false => remove_later(self.context, member).await,
        }
    }

    fn unreachable(&self, member: &Member) -> ApiError {
        let (name, node) = (&member.replica, self.context.nodes().name(member.node));
        ApiError::unavailable(format!(
            "the deploy of {} has stopped at {name}, because {node} is unreachable",
            self.service
        ))
        .with_hint("run docker compose up again, which uses the other nodes")
    }
}

/// Returns when the inventories have the new name.
pub(super) async fn rename(engine: &Engine, member: &Member, place: Place) -> ApiResult<()> {
    let request = |action: &str| ApiRequest::post(format!("/containers/{}/{action}", member.id));
    let try_rename = || engine.json(request("rename").param("name", member.name_in(place)));
    if let Err(error) = try_rename().await {
        // Docker 20.10 cannot rename a container that waits for its restart: "sandbox … not found".
        if !error.is_not_found()
            || engine.inspect(&member.id).await?["State"]["Status"] != "restarting"
        {
            return Err(error);
        }
        engine.json(request("stop")).await?;
        let renamed = try_rename().await;
        let is_retired = [Place::Old, Place::Failed].contains(&place);
        if !is_retired {
            engine.json(request("start")).await?;
        }
        renamed?;
    }
    announce(engine, member).await;
    Ok(())
}

/// As in Compose, the anonymous volumes stay, because the successor can have them.
pub(super) async fn remove(engine: &Engine, member: &Member) -> ApiResult<()> {
    let request = engine.removal(&member.id);
    match engine.json(request.param("force", true)).await {
        Err(error) if !error.is_not_found() => return Err(error),
        _ => announce(engine, member).await,
    }
    Ok(())
}

pub(super) async fn remove_later(context: &Context, member: &Member) -> ApiResult<()> {
    let removal = Removal {
        node: member.node,
        placement: member.key.clone(),
        with_volumes: false,
        only_if_stopped: false,
    };
    change_removals(context, |all| all.extend([removal])).await
}

async fn announce(engine: &Engine, member: &Member) {
    let request = ApiRequest::post(REFRESH_PATH).param("container", &member.id);
    let _ = engine.json(request).await;
}
