//! Applies the [steps](crate::decisions::steps) of a replacement to a service, until it is settled or waits for a client.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::NodeAddr;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use super::members;
use super::readiness::{self, Verify};
use super::retirement::Retire;
use crate::decisions::steps::{Action, Situation};
use crate::docker::Container;
use crate::error::{Error, Fault, Result};
use crate::inventory::Inventories;
use crate::model::{AnyContainer, Defect, Generation, Member, Order, Place, ServiceId};
use crate::services::{addresses, start};
use crate::transport::{ClusterLock, Engine, Lease, RETRY_INTERVAL, Site, outlast_prunes};

/// Time for which a step that fails is repeated.
const RETRY_TIME: Duration = Duration::from_secs(15);

/// Starts an inspected successor, and returns when it has its name and the traffic. The last one of a service also ends the deploy.
///
/// # Errors
/// After a rollback, with the cause. [`Fault::Unavailable`] if its node stays unreachable.
pub(crate) async fn deploy(
    inventories: Arc<Inventories>,
    node: NodeAddr,
    successor: Container,
) -> Result<()> {
    let mut driver = Driver::lock(&inventories, successor.unit()).await?;
    let successors = [Member::live(node, &successor)];
    driver.roll_out(&successors).await.map(drop)
}

/// Returns the container with a key, if it has the name of its replica.
fn find_current<'a>(members: &'a [Member], key: &str) -> Option<&'a Member> {
    (members.iter()).find(|member| member.key == key && member.place == Place::Current)
}

/// A generation that has been rolled back.
struct Failure {
    generation: u64,
    cause: String,
}

/// Is called before each attempt of a step.
type Observer<'a> = &'a (dyn Fn(&Member, Action) + Sync);

/// The holder of the lock of a service.
pub(crate) struct Driver<'a> {
    inventories: &'a Inventories,
    site: &'a Site,
    service: ServiceId,
    lease: Lease,
    /// See [`Situation`].
    verdicts: BTreeMap<String, Result<(), String>>,
    failure: Option<Failure>,
    pub(crate) observer: Option<Observer<'a>>,
}

impl<'a> Driver<'a> {
    /// Waits until no other task of any node changes the service.
    pub(crate) async fn lock(inventories: &'a Inventories, service: ServiceId) -> Result<Self> {
        let site = &*inventories.site;
        let lease = site.lock(ClusterLock::Service(service.clone())).await?;
        Ok(Self {
            inventories,
            site,
            service,
            lease,
            verdicts: BTreeMap::new(),
            failure: None,
            observer: None,
        })
    }

    /// Another task can have changed the service while the lock was lost. So that is taken again before each list.
    pub(crate) async fn members(&mut self) -> Result<Vec<Member>> {
        self.lease.renew(self.site).await?;
        members::list(self.inventories, &self.service).await
    }

    /// Gives a successor with a temporary name the suffix `next`.
    pub(crate) async fn enlist(&self, engine: &Engine, id: &str) -> Result<Member> {
        let attempt = || async {
            let restored = self.inventories.substitute(id, false).await;
            let inspected = engine.inspect(restored.as_deref().unwrap_or(id)).await?;
            let successor = Member::live(engine.node, &inspected);
            members::rename(engine, &successor, Place::Next).await?;
            Ok(successor)
        };
        outlast_prunes(attempt).await
    }

    /// Ends the replacement that is under way, for a client that requests no start. A rollback is no error here.
    pub(crate) async fn settle(&mut self) -> Result<Vec<Member>> {
        let members = self.run(Some("")).await;
        self.failure = None;
        self.verdicts.clear();
        members
    }

    /// Lets the successors of a client's deploy replace their predecessors, and returns the containers after that.
    ///
    /// # Errors
    /// [`Fault::RolledBack`] with the cause. [`Fault::Unavailable`] if the node of a successor stays unreachable.
    pub(crate) async fn roll_out(&mut self, successors: &[Member]) -> Result<Vec<Member>> {
        let requested = successors.first().map_or("", |first| &first.key);
        let members = self.run(Some(requested)).await?;
        for successor in successors {
            match (&self.failure, find_current(&members, &successor.key)) {
                (None, Some(_)) => {}
                (Some(failure), Some(current))
                    if current.generation.number > failure.generation => {}
                (Some(failure), _) => return Err(self.rolled_back(failure, &members)),
                (None, None)
                    if members
                        .iter()
                        .any(|own| own.key == successor.key && own.is_lost) =>
                {
                    return Err(self.unreachable(successor));
                }
                (None, None) => {
                    let (service, name) = (&self.service, &successor.replica);
                    let message = format!(
                        "the deploy of {service} was rolled back or superseded before {name} had started"
                    );
                    return Err(Error::conflict(message).with_hint(successor.repetition()));
                }
            }
        }
        Ok(members)
    }

    fn rolled_back(&self, failure: &Failure, members: &[Member]) -> Error {
        let (service, cause) = (&self.service, &failure.cause);
        let is_remaining = |member: &&Member| member.generation.number == failure.generation;
        let remaining = members.iter().filter(is_remaining);
        let names = Vec::from_iter(remaining.map(|member| member.name.as_str())).join(", ");
        let exception = match names.is_empty() {
            true => names,
            false => format!(", except for {names}, whose predecessor could not return"),
        };
        let message = format!("the new version of {service} was rolled back{exception}: {cause}");
        Error::new(Fault::RolledBack, message)
    }

    /// Lets a successor that a move or a failover has created under a temporary name replace its predecessor.
    ///
    /// # Errors
    /// After a rollback, with the cause.
    pub(crate) async fn take_over(mut self, engine: &Engine, id: &str) -> Result<()> {
        let key = self.enlist(engine, id).await?.key;
        let members = self.run(Some(&key)).await?;
        match self.failure {
            _ if find_current(&members, &key).is_some() => Ok(()),
            Some(failure) => Err(Error::conflict(failure.cause)),
            None => Err(Error::conflict(
                "a client has stopped or replaced it meanwhile",
            )),
        }
    }

    /// Returns the containers after the last step. See [`Situation`] for `requested`.
    pub(super) async fn run(&mut self, requested: Option<&str>) -> Result<Vec<Member>> {
        let mut failing_since = None;
        loop {
            let mut members = self.members().await?;
            let earlier_failure = failing_since.take();
            let since = earlier_failure.unwrap_or_else(Instant::now);
            self.fail_lost_move(&mut members, since);
            let verdicts = &self.verdicts.clone();
            let situation = Situation {
                members: &members,
                requested,
                verdicts,
            };
            let Some((member, action)) = situation.next_step() else {
                return Ok(members);
            };
            // A failover has already waited for the node.
            let is_failover = |other: &Member| {
                other.replica == member.replica
                    && other.place == Place::Next
                    && other.generation.order == Order::Failover
            };
            let engine = self.site.nodes().engine(member.node).cloned();
            let result = match engine.filter(|_| !member.is_lost) {
                Some(engine) => self.apply(&engine, member, action, situation).await,
                None if !members.iter().any(is_failover)
                    && self.site.can_return(member.node, since) =>
                {
                    Err(self.unreachable(member))
                }
                None if action == Action::Launch || self.must_stay(member, &members, requested) => {
                    return Err(self.unreachable(member));
                }
                None => {
                    members::remove_later(self.inventories, member).await?;
                    continue;
                }
            };
            if let Err(error) = result {
                let since = failing_since.insert(earlier_failure.unwrap_or_else(Instant::now));
                if since.elapsed() > RETRY_TIME {
                    return Err(error);
                }
                tracing::debug!(%error, container = member.name, ?action, "a step of a deploy has failed");
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    fn has_failed(&self, generation: u64) -> bool {
        matches!(&self.failure, Some(failure) if failure.generation == generation)
    }

    /// Counts the successor of a move as failed if its node stays unreachable, so that its predecessor returns.
    fn fail_lost_move(&mut self, members: &mut [Member], since: Instant) {
        let is_lost_successor =
            |member: &&mut Member| member.is_lost && member.place == Place::Next;
        for member in members.iter_mut().filter(is_lost_successor) {
            let Generation { number, order } = member.generation;
            if [Order::MoveStartFirst, Order::MoveStopFirst].contains(&order)
                && self.site.cluster.has_quorum()
                && (self.has_failed(number) || !self.site.can_return(member.node, since))
            {
                let node = self.site.nodes().name(member.node);
                self.failure = Some(Failure {
                    generation: number,
                    cause: format!("{node} has become unreachable"),
                });
                (member.place, member.is_running) = (Place::Failed, false);
            }
        }
    }

    async fn apply(
        &mut self,
        engine: &Engine,
        member: &Member,
        action: Action,
        situation: Situation<'_>,
    ) -> Result<()> {
        if action == Action::Rename(Place::Failed) && !self.has_failed(member.generation.number) {
            self.record_failure(engine, member).await;
        }
        let (nodes, mut steps) = (self.site.nodes(), vec![(engine, member)]);
        for companion in situation.companions((member, action)) {
            steps.extend(nodes.engine(companion.node).zip(Some(companion)));
        }
        let attempts = steps
            .iter()
            .map(|(engine, own)| self.attempt(engine, own, action, situation.members));
        let results = join_all(Vec::from_iter(attempts)).await;
        let mut outcome = Ok(());
        for ((_, own), result) in steps.into_iter().zip(results) {
            match result {
                Ok(verdict) => self.verdicts.extend(verdict.map(|it| (own.id.clone(), it))),
                Err(error) => outcome = outcome.and(Err(error)),
            }
        }
        outcome
    }

    /// Takes a step with one container. Returns the verdict of a launch.
    async fn attempt(
        &self,
        engine: &Engine,
        member: &Member,
        action: Action,
        members: &[Member],
    ) -> Result<Option<Result<(), String>>> {
        self.observer.inspect(|observe| observe(member, action));
        match action {
            Action::Launch => return self.launch(engine, member, members).await.map(Some),
            Action::Rename(place) => members::rename(engine, member, place).await?,
            Action::Retire => engine.ask(Retire::with(&member.id)).await?,
            Action::Remove => members::remove(engine, &member.id).await?,
        }
        Ok(None)
    }

    /// The inner error is the end of a sentence about the container.
    async fn launch(
        &self,
        engine: &Engine,
        member: &Member,
        members: &[Member],
    ) -> Result<Result<(), String>> {
        let former = addresses::of_replica(self.site, member, members);
        let is_latest = !members.iter().any(|other| other.succeeds(member));
        let is_on_data = is_latest && member.generation.order == Order::DeployOnData;
        if !member.is_running {
            let inspected = engine.inspect(&member.id).await?;
            let stopped = start::Inspected::new(self.inventories, engine, &inspected);
            // After one replica has started on the data, no failure of another one can bring the predecessors back.
            let has_used_data = |other: &Member| {
                is_on_data && other.generation == member.generation && other.has_started
            };
            if let Err(error) = stopped.try_start(&former).await?
                && !members.iter().any(has_used_data)
            {
                return Ok(Err(format!("could not start: {error}")));
            }
        }
        if is_on_data || (is_latest && member.generation.order == Order::Failover) {
            return Ok(Ok(()));
        }
        let serving = members
            .iter()
            .filter(|other| other.place == Place::Current && other.is_running);
        let earlier = serving.filter(|other| other.generation.number < member.generation.number);
        let earlier = earlier.max_by_key(|other| (!other.is_lost, other.replica == member.replica));
        let ports = readiness::listeners_of(self.site, earlier).await;
        engine.ask(Verify::with(&member.id, ports, former)).await
    }

    async fn record_failure(&mut self, engine: &Engine, member: &Member) {
        let cause = match self.verdicts.get(&member.id) {
            Some(Err(cause)) => cause.clone(),
            _ => {
                let defect = members::find_defect(&self.site.nodes(), member).await;
                let inspected = engine.inspect(&member.id).await.unwrap_or_default();
                readiness::explain(defect.unwrap_or(Defect::Restarted), &inspected)
            }
        };
        // The output of a container can have secrets.
        tracing::warn!(service = %self.service, container = member.replica, "a new version has not become ready, and is rolled back");
        let log = readiness::last_lines(engine, &member.id).await;
        self.failure = Some(Failure {
            generation: member.generation.number,
            cause: format!("{} on {} {cause}{log}", member.replica, engine.name),
        });
    }

    /// Whether a lost container must not be given up, because the other side of a partition can be rolling back to it.
    ///
    /// The majority decides that for a move, and a client for a deploy.
    fn must_stay(&self, member: &Member, members: &[Member], requested: Option<&str>) -> bool {
        let mut later = members
            .iter()
            .filter(|other| other.succeeds(member) && other.place != Place::Failed);
        match later.any(|other| other.generation.order.is_move()) {
            true => !self.site.cluster.has_quorum(),
            false => member.place == Place::Old && requested.is_none(),
        }
    }

    fn unreachable(&self, member: &Member) -> Error {
        let (service, name) = (&self.service, &member.replica);
        let node = self.site.nodes().name(member.node);
        Error::unavailable(format!(
            "the deploy of {service} has stopped at {name}, because {node} is unreachable"
        ))
        .with_hint(format!(
            "{}, which uses the other nodes",
            member.repetition()
        ))
    }
}
