//! Stops and restarts the replicas of a service, without a change of its revision.

use std::sync::Arc;

use arpanet_core::Result;
use arpanet_core::deployment::{
    Applied, ApplyEvent, ApplyStage, ChangeKind, Operation, PlannedChange,
};
use futures_util::future::join_all;
use tokio::sync::mpsc;

use super::rollout::{empty_result, require_ready, send_event};
use super::turn::{self, Turn};
use super::{Events, composed, history, spawn_operation, state};
use crate::inventory::Deferred;
use crate::model::{Intent, Member, Place, RunState, ServiceId};
use crate::services::relocation::failover;
use crate::services::replacement::driver::Driver;
use crate::services::replacement::ending::End;
use crate::services::replacement::rolling_restart::is_working;
use crate::services::replacement::{groups, listing};
use crate::services::start::Inspected;
use crate::services::{Services, workloads};
use crate::transport::{Engine, Lease, Parameters, Verb};

/// Cancels the deploys of a service, and gives it a stopped `state`. Returns when it is this call's turn, or when it has to wait.
pub(super) async fn begin_stop(
    services: Arc<Services>,
    service: ServiceId,
    state: RunState,
) -> Result<Operation<ApplyEvent, Applied>> {
    let site = Arc::clone(&services.site);
    let desired = services.inventories.desired(&service);
    // Only `scale` also changes the services of Compose.
    let is_scale = state == RunState::SCALED_TO_ZERO;
    if desired.current().is_some() && !desired.is_applied() && !is_scale {
        return Err(composed(&service).into());
    }
    let name = service.to_string();
    let wait = turn::preempt(Arc::clone(&site), service.clone());
    let shared = Arc::clone(&services);
    let begin = async move |(lease, had_deploy): (Lease, bool)| {
        // The cancellation of a first deploy leaves no service.
        if had_deploy && !services.inventories.desired(&service).exists() {
            return Ok(Operation::ended(Ok(empty_result(&service))));
        }
        if is_scale {
            history::read(&services, &service).await?;
        } else {
            history::read_applied(&services, &service).await?;
        }
        Ok(spawn_operation(
            &Arc::clone(&services.site),
            |events| async move {
                let _lease = lease;
                stop_in_turn(&services, &service, state, events).await
            },
        ))
    };
    turn::after(shared, name, wait, begin).await
}

/// Stops a service whose lock the caller has.
pub(super) async fn stop_in_turn(
    services: &Services,
    service: &ServiceId,
    state: RunState,
    events: Events<ApplyEvent, Applied>,
) -> Result<Applied> {
    let call = Call::new(services, service, events);
    turn::roll_back_abandoned(services, service).await?;
    Ok(call.with_state(call.stop_all(state).await?))
}

/// Returns the changes of a stop, without making them.
pub(super) async fn preview_stop(services: &Services, service: &ServiceId) -> Result<Applied> {
    let mut members = listing::list(&services.inventories, service).await?;
    let mut applied = empty_result(service);
    members.retain(|member| member.place == Place::Current && member.is_running);
    members.sort_by_key(|member| member.number);
    applied.changes.extend(
        members
            .iter()
            .map(|member| change(member, ChangeKind::Stop)),
    );
    Ok(applied)
}

/// Restarts the replicas of a service. Returns when it is this call's turn, or when it has to wait.
pub(super) async fn begin_restart(
    services: Arc<Services>,
    service: ServiceId,
) -> Result<Operation<ApplyEvent, Applied>> {
    let shared = Arc::clone(&services);
    let name = service.to_string();
    let wait = Turn::take(Arc::clone(&services), service.clone(), false);
    let begin = async move |turn: Turn| {
        history::read_applied(&services, &service).await?;
        Ok(spawn_operation(
            &Arc::clone(&services.site),
            |events| async move {
                let call = Call::new(&services, &service, events);
                Ok(call.with_state(call.restart_all(&turn).await?))
            },
        ))
    };
    turn::after(shared, name, wait, begin).await
}

/// Stops a service, also one of Compose, as a step of another call.
pub(super) async fn stop(services: &Services, service: &ServiceId) -> Result<()> {
    let call = Call::new(services, service, mpsc::channel(1).0);
    call.stop_all(RunState::Stopped(0)).await.map(drop)
}

/// Stops those replicas of a service that have these numbers, and are reachable.
pub(super) async fn stop_replicas(
    services: &Services,
    service: &ServiceId,
    numbers: &[u32],
) -> Result<()> {
    let call = Call::new(services, service, mpsc::channel(1).0);
    for member in call.settle().await? {
        let nodes = services.site.nodes();
        if numbers.contains(&member.number)
            && let Some(engine) = nodes.engine(member.node)
        {
            let container = engine.inspect(&member.id).await?;
            (services.inventories)
                .store_run_state(&container, RunState::Stopped(0), Deferred::default())
                .await?;
            call.stop(engine, &member).await?;
        }
    }
    Ok(())
}

/// Stops a service that has exceeded its disk limit. The caller has its lock.
pub(super) async fn stop_above_disk_limit(services: &Services, service: &ServiceId) -> Result<()> {
    let call = Call::new(services, service, mpsc::channel(1).0);
    call.stop_all(RunState::ABOVE_DISK_LIMIT).await.map(drop)
}

#[derive(derive_more::Constructor)]
struct Call<'a> {
    services: &'a Services,
    service: &'a ServiceId,
    events: Events<ApplyEvent, Applied>,
}

fn change(member: &Member, kind: ChangeKind) -> PlannedChange {
    PlannedChange::new(member.replica.to_string(), kind, member.node)
}

impl Call<'_> {
    fn report(&self, stage: ApplyStage, member: &Member) {
        send_event(&self.events, stage, &member.replica, member.node);
    }

    fn with_state(&self, mut applied: Applied) -> Applied {
        let current = state::get(&self.services.inventories, self.service);
        applied.deployment = current.unwrap_or(applied.deployment);
        applied
    }

    /// Ends the deploy that an earlier call has left, and returns the replicas in the order of their numbers.
    async fn settle(&self) -> Result<Vec<Member>> {
        let mut driver = Driver::lock(&self.services.inventories, self.service.clone()).await?;
        let mut replicas = driver.settle().await?;
        replicas.retain(|member| member.place == Place::Current);
        replicas.sort_by_key(|member| member.number);
        Ok(replicas)
    }

    async fn stop_all(&self, state: RunState) -> Result<Applied> {
        let (replicas, mut applied) = (self.settle().await?, empty_result(self.service));
        let (inventories, nodes) = (&self.services.inventories, self.services.site.nodes());
        let (mut deferred, mut live, mut lost) = (Deferred::default(), Vec::new(), Vec::new());
        for member in &replicas {
            if member.is_running {
                applied.changes.push(change(member, ChangeKind::Stop));
            }
            if let Some(engine) = nodes.engine(member.node).filter(|_| !member.is_lost) {
                live.push(self.stop(engine, member));
                continue;
            }
            deferred.stop(member.node, &member.key);
            lost.extend(nodes.container(&member.id).map(|(_, known)| known));
            if member.is_running {
                let (name, node) = (&member.replica, nodes.name(member.node));
                applied.warnings.push(format!(
                    "{name} can still run, and stops when {node} returns"
                ));
            }
        }
        // This comes first, so that no node repairs what the further steps stop.
        let intent = Intent::SetAll(state);
        inventories
            .store_command(Some((self.service, intent)), deferred)
            .await?;
        for known in lost {
            failover::cancel(&nodes, known).await?;
        }
        Result::<()>::from_iter(join_all(live).await).map(|()| applied)
    }

    async fn stop(&self, engine: &Engine, member: &Member) -> Result<()> {
        let inventories = &self.services.inventories;
        if member.is_running {
            self.report(ApplyStage::Stopping, member);
        }
        let container = engine.inspect(&member.id).await?;
        let end = End::Stop(Parameters::default());
        let _copies = workloads::before_end(inventories, &container, &end, false).await?;
        let replica = Inspected::new(inventories, engine, &container);
        replica.end_run(Verb::Stop, &Parameters::default()).await?;
        Ok(engine.announce(&[&member.id]).await?)
    }

    async fn restart_all(&self, turn: &Turn) -> Result<Applied> {
        let (mut replicas, mut applied) = (self.settle().await?, empty_result(self.service));
        let (site, inventories) = (&self.services.site, &self.services.inventories);
        while !replicas.is_empty() {
            let nodes = site.nodes();
            // A broken replica is first, so that a repeated call does not break a further one.
            replicas.sort_by_cached_key(|member| {
                let standing = groups::standing(site, |known| known.id == member.id);
                (
                    is_working(&nodes, &member.id),
                    standing == groups::Standing::Leading,
                )
            });
            let member = &replicas.remove(0);
            let engine = nodes.live_engine(member.node)?;
            let container = engine.inspect(&member.id).await?;
            let group_turn = async { Ok(groups::take_turn_of(inventories, &container).await?) };
            let _group_turn = turn.prepare(group_turn).await?;
            let restart = async {
                self.report(ApplyStage::Starting, member);
                if container.is_running() {
                    let replica = Inspected::new(inventories, engine, &container);
                    replica
                        .end_run(Verb::Restart, &Parameters::default())
                        .await?;
                }
                Ok(())
            };
            inventories
                .with_run_state(&container, RunState::Running, Box::pin(restart))
                .await?;
            let hint = "the further replicas were not restarted; correct the cause, or apply another version";
            turn.confirm(require_ready(inventories, engine, member, hint))
                .await?;
            self.report(ApplyStage::Serving, member);
            let kind = if container.is_running() {
                ChangeKind::Restart
            } else {
                ChangeKind::Start
            };
            applied.changes.push(change(member, kind));
        }
        // A repair creates the replicas whose stopped containers were pruned.
        let intent = Intent::SetAll(RunState::Running);
        inventories.store_intent(self.service, intent).await?;
        Ok(applied)
    }
}
