//! Gives a service the replicas of one revision. An `apply`, a rollback and a repair all end here.
//!
//! The goal is stored first, and all new containers are created under temporary names. So an error up to there changes nothing that
//! runs. They then get the suffix `next`. If this node dies at any point, another one finishes the rollout.
//! [`intents`](super::intents) has the changes of the desired state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arpanet_core::application::ServingState;
use arpanet_core::deployment::{
    Applied, ApplyEvent, ApplyStage, ChangeKind, Deployment, PlannedChange, Update,
};
use arpanet_core::{Error, ErrorKind, NodeAddr, Result, label};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::successors::Neighbours;
use super::turn::{SILENT_TIME, Turn};
use super::{Events, check_not_composed, provisions, run_state, state};
use crate::decisions::creation::Plan;
use crate::decisions::replicas::{Differences, Goal};
use crate::decisions::steps::{Action, Situation};
use crate::files::FileBundle;
use crate::images::ClusterImage;
use crate::inventory::Inventories;
use crate::model::{DesiredState, Member, Order, Place, RunState, ServiceId, StoredRevision};
use crate::services::creation::{self, Created};
use crate::services::replacement::driver::Driver;
use crate::services::replacement::{listing, members, monitor, readiness, sidecars};
use crate::services::revisions::{Template, recorder};
use crate::services::{Services, ports, start, workloads};
use crate::transport::{Engine, Lease, OpenCall, RETRY_INTERVAL};

/// What a rollout changes in the desired state.
#[derive(Debug, Clone, Copy)]
pub(super) enum Scope {
    /// The revision becomes the current one, with this number of replicas.
    Deploy {
        replicas: usize,
        /// Whether it may start on data that a later revision might have converted.
        confirm_data: bool,
    },
    /// The current revision gets this number of replicas.
    Scale(usize),
    /// Nothing. The rollout replaces the replicas that differ from the desired state.
    Repair,
    /// Nothing. The rollout creates the replica with this number, if that is a missing member of a group that works.
    Member(u32),
}

impl Scope {
    pub(super) const fn replicas(self) -> Option<usize> {
        match self {
            Self::Deploy { replicas, .. } | Self::Scale(replicas) => Some(replicas),
            Self::Repair | Self::Member(_) => None,
        }
    }
}

pub(super) struct Rollout {
    pub(super) services: Arc<Services>,
    pub(super) service: ServiceId,
    pub(super) template: Template,
    pub(super) revision: StoredRevision,
    /// The name of each replica, with [`NUMBER_MARK`](crate::model::NUMBER_MARK) for its number.
    pub(super) name_pattern: String,
    pub(super) image: ClusterImage,
    /// The name by which all nodes can get the image. It differs from that of the template if that has moved to another image.
    pub(super) image_name: String,
    pub(super) scope: Scope,
    pub(super) call: OpenCall,
    pub(super) neighbours: Neighbours,
    /// The files of an unreachable host, for which this node [stands in](super::creator).
    pub(super) last_copies: Option<FileBundle>,
    pub(super) events: Option<Events<ApplyEvent, Applied>>,
}

impl Rollout {
    pub(super) async fn run(&self, turn: &Turn) -> Result<Applied> {
        let mut applied = empty_result(&self.service);
        let before = self.desired();
        let result = Box::pin(self.change(turn, &mut applied)).await;
        self.store_result(&before, result.is_err()).await;
        match state::get(&self.services.inventories, &self.service) {
            Some(deployment) => applied.deployment = deployment,
            None if self.is_applied() => {
                let project = self.service.project().unwrap_or_default();
                provisions::release_network(&self.services, project).await;
            }
            None => {}
        }
        result.map(|()| applied)
    }

    /// Returns the changes of [`run`](Self::run), without making them.
    pub(super) async fn preview(&self) -> Result<Applied> {
        let (services, mut applied) = (&*self.services, empty_result(&self.service));
        let members = listing::list(&services.inventories, &self.service).await?;
        self.check_changeable(&members)?;
        self.check_revision()?;
        let (differences, mut earlier) = (self.compare(&members), Vec::new());
        let new_network = provisions::own_network(&self.template.settings)
            .filter(|name| !services.site.is_cluster_network(name));
        for mut replica in self.requests(&differences).await? {
            // For the placement, this label with any subnet has the same effect as the network that a real call would create.
            if new_network.is_some() {
                replica
                    .request
                    .settings
                    .set_label(label::NET, "10.0.0.0/24");
            }
            let copies = self.last_copies.as_ref();
            let plan = creation::preview(services, replica.request, copies, &mut earlier).await?;
            ports::check_planned(&services.site, &plan).await?;
            record_creation(&mut applied, &plan, &differences);
        }
        record_others(&mut applied, &differences);
        applied.deployment =
            state::get(&services.inventories, &self.service).unwrap_or(applied.deployment);
        Ok(applied)
    }

    /// Gives a stopped service the revision, and changes no container. A dry run has no `turn`.
    pub(super) async fn keep_stopped(&self, turn: Option<&Turn>) -> Result<Applied> {
        let (mut applied, service) = (self.preview().await?, &self.service);
        applied.changes.clear();
        applied.warnings.push(format!(
            "{service} stays stopped, and runs this spec after its next start"
        ));
        if let Some(turn) = turn {
            turn.check()?;
            self.commit_stopped().await?;
            applied.deployment =
                state::get(&self.services.inventories, service).unwrap_or(applied.deployment);
        }
        Ok(applied)
    }

    /// Stops the service, and gives it the revision for its next start. A dry run has no `turn`.
    pub(super) async fn scale_to_zero(&self, turn: Option<&Turn>) -> Result<Applied> {
        let (services, service) = (&*self.services, &self.service);
        self.check_revision()?;
        let mut applied = match (turn, self.events.clone()) {
            (Some(turn), Some(events)) => {
                turn.check()?;
                run_state::stop_in_turn(services, service, RunState::SCALED_TO_ZERO, events).await?
            }
            _ => run_state::preview_stop(services, service).await?,
        };
        if self.desired().current().is_none() {
            let warning = format!("{service} is not created, because it has 0 replicas");
            applied.warnings.push(warning);
        } else if turn.is_some() {
            self.commit_stopped().await?;
        }
        applied.deployment =
            state::get(&services.inventories, service).unwrap_or(applied.deployment);
        Ok(applied)
    }

    pub(super) fn is_applied(&self) -> bool {
        self.template.settings.labels().is_applied()
    }

    pub(super) fn desired(&self) -> DesiredState {
        self.services.inventories.desired(&self.service)
    }

    pub(super) fn compare<'m>(&self, members: &'m [Member]) -> Differences<'m> {
        let revision = &self.revision.id;
        match self.scope {
            Scope::Deploy { replicas, .. } | Scope::Scale(replicas) => Goal {
                revision,
                replicas,
                other_variant_until: self.desired().other_variant_until(&self.revision),
                keeps_first_replicas: matches!(self.scope, Scope::Deploy { .. })
                    && !self.is_applied(),
            }
            .compare(members),
            Scope::Repair => Differences::for_repair(&self.desired(), revision, members),
            Scope::Member(number) => {
                let (desired, present) =
                    (self.desired(), members.iter().map(|member| member.number));
                Differences {
                    added: desired
                        .missing(present)
                        .filter(|own| *own == number)
                        .collect(),
                    ..Differences::default()
                }
            }
        }
    }

    pub(super) fn report(&self, stage: ApplyStage, subject: &str, node: NodeAddr) {
        if let Some(events) = &self.events {
            send_event(events, stage, subject, node);
        }
    }

    fn report_step(&self, member: &Member, action: Action) {
        let stage = match action {
            Action::Launch => ApplyStage::Starting,
            Action::Rename(Place::Current) => ApplyStage::Serving,
            Action::Rename(Place::Old) => ApplyStage::Stopping,
            Action::Rename(Place::Failed) => ApplyStage::Failed,
            Action::Remove => ApplyStage::Removing,
            Action::Rename(_) | Action::Retire => return,
        };
        self.report(stage, &member.replica, member.node);
    }

    async fn change(&self, turn: &Turn, applied: &mut Applied) -> Result<()> {
        let inventories = &self.services.inventories;
        let observer = |member: &Member, action| self.report_step(member, action);
        let (group_turn, mut driver) = turn.prepare(self.lock()).await?;
        driver.observer = Some(&observer);
        driver.cancellation = Arc::clone(&turn.cancellation);
        let mut members = self.settle(&mut driver).await?;
        turn.check()?;
        recorder::catch_up(&self.services, &self.service).await;
        self.check_revision()?;
        let keeps_revision = self.keeps_revision();
        if group_turn.is_some() {
            let steps =
                self.replace_all_but_last(turn, &mut driver, members, keeps_revision, applied);
            members = Box::pin(steps).await?;
        }
        let differences = self.compare_rest(&members, applied);
        let (created, members) = self
            .hand_over(turn, &mut driver, &differences, keeps_revision, applied)
            .await?;
        let is_replica = |member: &&Member| {
            let mut removed = differences.surplus.iter().chain(&differences.duplicates);
            member.place == Place::Current && removed.all(|other| other.key != member.key)
        };
        let replicas = Vec::from_iter(members.iter().filter(is_replica));
        self.commit(&replicas, keeps_revision).await?;
        // The deploy has not waited for the replicas that it could not have rolled back.
        let is_unconfirmed = |member: &&Member| {
            let is_new = created.iter().any(|new| new.plan.placed.key == member.key);
            let is_kept = differences.kept.iter().any(|other| other.key == member.key);
            (is_new && member.generation.order == Order::DeployOnData)
                || (is_kept && !self.is_well(member))
        };
        // A failover must not wait for these.
        drop(driver);
        let unconfirmed = members.iter().filter(is_unconfirmed);
        let confirmations = Vec::from_iter(unconfirmed.map(|member| self.confirm(member)));
        let has_confirmations = !confirmations.is_empty();
        let confirm_all = async {
            Result::<()>::from_iter(join_all(confirmations).await)?;
            let on_data = created.iter().filter(|new| new.plan.order().is_on_data());
            let keys = Vec::from_iter(on_data.map(|new| &*new.plan.placed.key));
            monitor::watch(&self.services.site, &keys)
                .await
                .map_err(|crash| {
                    Error::new(ErrorKind::NotReady, crash.description).with_hint(monitor::DATA_HINT)
                })
        };
        // A deploy that is complete must not fail for a late cancellation.
        let confirmed = match has_confirmations {
            true => turn.confirm(confirm_all).await,
            false => confirm_all.await,
        };
        self.acknowledge(&confirmed).await;
        confirmed?;
        let completed = Box::pin(workloads::complete_service(inventories, &self.service)).await;
        Ok(completed
            .map_err(|error| error.with_hint("correct the cause, or deploy another version"))?)
    }

    /// Stores the goal, and applies some differences. Returns the new containers, and all containers after the handover.
    pub(super) async fn hand_over(
        &self,
        turn: &Turn,
        driver: &mut Driver<'_>,
        differences: &Differences<'_>,
        keeps_revision: bool,
        applied: &mut Applied,
    ) -> Result<(Vec<Created>, Vec<Member>)> {
        let prepare = async {
            let requests = self.requests(differences).await?;
            if differences.has_changes() {
                self.store_goal(keeps_revision).await?;
            }
            let created = self.create_all(requests, turn).await?;
            Ok((self.announce_start_on_data(&created).await?, created))
        };
        let (is_in_history, created) = match prepare.await {
            Ok(prepared) => prepared,
            Err(error) => return Err(self.give_up(error).await),
        };
        created
            .iter()
            .for_each(|new| record_creation(applied, &new.plan, differences));
        record_others(applied, differences);
        match self.replace(driver, &created, differences).await {
            Ok(members) => Ok((created, members)),
            // Some replicas can have the new revision, so the goal stays until the others have it, too.
            Err(error) if error.kind() == ErrorKind::Unavailable => Err(error),
            Err(error) => {
                if is_in_history && error.kind() == ErrorKind::RolledBack {
                    self.undo_start_on_data(&created).await;
                    self.acknowledge(&Ok(())).await;
                }
                Err(self.give_up(error).await)
            }
        }
    }

    /// Lets the new containers take over, and removes the surplus ones. Returns the containers after the handover.
    async fn replace(
        &self,
        driver: &mut Driver<'_>,
        created: &[Created],
        differences: &Differences<'_>,
    ) -> Result<Vec<Member>> {
        self.dismiss(&differences.duplicates).await?;
        let stops_first = created.iter().any(|new| new.plan.order().stops_first());
        if stops_first {
            for service in self.neighbours.replaced() {
                run_state::stop(&self.services, &service).await?;
            }
            self.dismiss(&differences.surplus).await?;
        }
        let mut with_sidecars = BTreeSet::new();
        for new in created
            .iter()
            .filter(|new| new.plan.settings.labels().sidecars().next().is_some())
        {
            with_sidecars.extend(sidecars::enlist(&new.engine, new.container.id()).await?);
        }
        let enlistments = created
            .iter()
            .map(|new| driver.enlist(&new.engine, new.container.id()));
        let successors =
            crate::error::Result::from_iter(join_all(Vec::from_iter(enlistments)).await);
        if successors
            .as_ref()
            .is_err_and(|error| !error.is_unavailable())
        {
            // Any node would start those that have their suffix.
            let removals = created
                .iter()
                .map(|new| members::remove(&new.engine, new.container.id()));
            join_all(Vec::from_iter(removals)).await;
        }
        let successors: Vec<Member> = successors?;
        let (members, ()) = tokio::join!(
            driver.roll_out(&successors),
            sidecars::settle(&self.services.inventories, with_sidecars)
        );
        let members = members?;
        if !stops_first {
            self.dismiss(&differences.surplus).await?;
        }
        Ok(members)
    }

    /// Waits for the other members of its group, and for a move or a failover of its own. Reports a long wait.
    async fn lock(&self) -> Result<(Option<Lease>, Driver<'_>)> {
        let mut locks = Box::pin(async {
            let group_turn = self.take_turn_in_group().await?;
            Ok((
                group_turn,
                Driver::lock(&self.services.inventories, self.service.clone()).await?,
            ))
        });
        if let Ok(locks) = timeout(SILENT_TIME, &mut locks).await {
            return locks;
        }
        self.report(
            ApplyStage::Waiting,
            &self.service.to_string(),
            self.services.site.local.node,
        );
        locks.await
    }

    /// Ends the deploy that an earlier call has left, and returns the containers of the service.
    async fn settle(&self, driver: &mut Driver<'_>) -> Result<Vec<Member>> {
        let (site, inventories) = (&self.services.site, &self.services.inventories);
        let (since, mut members) = (Instant::now(), driver.members().await?);
        // The replicas of an agent that restarts would otherwise be replaced.
        while (members.iter()).any(|member| member.is_lost && site.can_return(member.node, since)) {
            sleep(RETRY_INTERVAL).await;
            members = driver.members().await?;
        }
        self.check_changeable(&members)?;
        let situation = Situation {
            members: &members,
            requested: &[],
            verdicts: &BTreeMap::new(),
        };
        if situation.is_settled() {
            return Ok(members);
        }
        for member in &members {
            let waits_for_client = !member.is_complete() && !member.has_started;
            if member.place == Place::Temporary
                || (member.place == Place::Next && (member.is_lost || waits_for_client))
            {
                members::dismiss(inventories, member).await?;
            }
        }
        Ok(driver.settle().await?)
    }

    /// Fails if a change could split or abandon the data of the service, or run a job twice.
    fn check_changeable(&self, members: &[Member]) -> Result<()> {
        let (site, inventories) = (&self.services.site, &self.services.inventories);
        let service = &self.service;
        if self.is_applied() {
            check_not_composed(service, members)?;
        }
        for member in members {
            inventories.check_not_moving(&service.to_string(), |moving| {
                moving.has_container(&member.key)
            })?;
            start::check_unique(site, member.node, &member.name)?;
            let nodes = site.nodes();
            let node = nodes.get(member.node).filter(|_| member.is_lost);
            for lost in node.into_iter().flat_map(|node| inventories.lost_on(node)) {
                let must_stay = !lost.is_replaceable() || lost.is_on_hidden_node();
                if lost.summary.id == member.id && must_stay {
                    return Err(lost.unreachable().into());
                }
            }
        }
        Ok(())
    }

    async fn dismiss(&self, replicas: &[&Member]) -> Result<()> {
        let dismissals = replicas.iter().map(|member| {
            self.report(ApplyStage::Removing, &member.replica, member.node);
            members::dismiss(&self.services.inventories, member)
        });
        let results = join_all(Vec::from_iter(dismissals)).await;
        Ok(results.into_iter().collect::<crate::error::Result<()>>()?)
    }

    fn is_well(&self, member: &Member) -> bool {
        let nodes = self.services.site.nodes();
        let state = nodes.container(&member.id).map(|(_, known)| known.state());
        member.serves_unseen || (member.is_running && state == Some(ServingState::Running))
    }

    /// Starts a replica unless it runs, and waits until it is ready.
    pub(super) async fn confirm(&self, member: &Member) -> Result<()> {
        let (inventories, nodes) = (&self.services.inventories, self.services.site.nodes());
        let engine = nodes.live_engine(member.node)?;
        if !member.is_running {
            self.report(ApplyStage::Starting, &member.replica, member.node);
        }
        require_ready(inventories, engine, member, monitor::DATA_HINT).await
    }
}

/// Starts a replica unless it runs, and fails with this hint if it does not become ready.
pub(super) async fn require_ready(
    inventories: &Inventories,
    engine: &Engine,
    member: &Member,
    hint: &str,
) -> Result<()> {
    let verdict = readiness::start_and_wait(inventories, engine, &member.id).await?;
    let _ = engine.announce(&[&member.id]).await;
    verdict.map_err(|cause| {
        let message = format!("{} on {} {cause}", member.replica, engine.name);
        Error::new(ErrorKind::NotReady, message).with_hint(hint)
    })
}

/// Skips the event if the queue is full, because a caller that does not read its events must not delay the deploy.
pub(super) fn send_event<T>(
    events: &Events<ApplyEvent, T>,
    stage: ApplyStage,
    subject: &str,
    node: NodeAddr,
) {
    let _ = events.try_send(Update::Event(ApplyEvent::now(stage, subject, node)));
}

pub(super) fn empty_result(service: &ServiceId) -> Applied {
    let absent = Deployment::absent(service.to_string());
    Applied::new(absent, Vec::new(), Vec::new())
}

fn record_creation(applied: &mut Applied, plan: &Plan, differences: &Differences<'_>) {
    let replica = plan.replica().to_owned();
    let mut predecessors = differences.outdated.iter();
    let kind = match plan.order().stops_first() {
        _ if predecessors.all(|old| old.replica.0 != replica) => ChangeKind::Create,
        true => ChangeKind::Recreate,
        false => ChangeKind::Replace,
    };
    applied
        .changes
        .push(PlannedChange::new(replica, kind, plan.placed.node));
    applied.warnings.extend(plan.warnings.clone());
}

/// Records the changes that need no new container.
fn record_others(applied: &mut Applied, differences: &Differences<'_>) {
    let stopped = differences.kept.iter().filter(|member| !member.is_running);
    let removed = differences.duplicates.iter().chain(&differences.surplus);
    let starts = stopped.map(|member| (member, ChangeKind::Start));
    for (member, kind) in starts.chain(removed.map(|member| (member, ChangeKind::Remove))) {
        let change = PlannedChange::new(member.replica.to_string(), kind, member.node);
        applied.changes.push(change);
    }
}
