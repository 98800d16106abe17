//! Finds the *orphans* of an `up --remove-orphans`: the containers of services that have left the compose file, as after a renaming.
//!
//! Compose 2 stops and removes them before its first creation, and Compose 5 at the same time. It sends the same requests for surplus
//! replicas, and also stops the dependents of a recreated service. So the endpoint *holds* each such stop until later requests show its purpose.
//! Orphans then stay for the [takeover](super::takeover).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep};

use super::journal::{Journal, Part};
use super::{Command, Commands, POLL_INTERVAL, Step, undo};
use crate::api::compose::Client;
use crate::decisions::request::ContainerRequest;
use crate::docker::{
    Container, ContainerId, ContainerIdBuf, ContainerName, ContainerNameBuf, labels,
};
use crate::error::Result;
use crate::inventory::{Deferred, Found, Inventories};
use crate::model::{AnyContainer, Member, Place, Removal, RunState, ServiceId};
use crate::services::replacement::ending::{self, End};
use crate::services::replacement::members;
use crate::services::start::Inspected;
use crate::transport::{Engine, Nodes, Parameters, RemovalOptions, Verb};

/// The end of the name of an orphan whose `container_name` a new service has taken.
pub(super) const SUFFIX: &str = ".orphan";
/// The time in which the requests arrive that Compose 5 sends at once.
const ARRIVAL_TIME: Duration = Duration::from_millis(500);
/// How long a creation waits for the removal of a container that might be an orphan.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);

/// A replica whose stop the client has requested.
#[derive(Debug, Clone)]
pub(super) struct HeldReplica {
    /// The container that has the name of the replica.
    pub(super) part: Part,
    pub(super) inspected: Container,
    /// The id in the client's requests. It can be that of a successor from a failed `up`.
    requested: ContainerIdBuf,
    parameters: Parameters,
    /// Whether it was stopped as a dependent.
    is_released: bool,
    /// Whether the client has also requested its removal.
    pub(super) is_removed: bool,
}

impl HeldReplica {
    pub(super) fn orphan(part: Part, inspected: Container) -> Self {
        Self {
            part,
            requested: inspected.id().to_owned(),
            inspected,
            parameters: Parameters::default(),
            is_released: false,
            is_removed: true,
        }
    }

    pub(super) fn original_name(&self) -> &ContainerName {
        ContainerName::new(self.part.replica.trim_end_matches(SUFFIX))
    }

    /// Gives an orphan its name back, unless another replica has that.
    pub(super) async fn restore_name(&self, nodes: &Nodes) -> Result<()> {
        let name = self.original_name();
        match nodes.containers().any(|known| known.replica() == name) {
            true => Ok(()),
            false => self.rename(nodes, name).await,
        }
    }

    async fn rename(&self, nodes: &Nodes, name: &ContainerName) -> Result<()> {
        match undo::find(nodes, &self.part).await? {
            Some((engine, current)) if current.name() != name => {
                let mut member = Member::live(engine.node, &current);
                name.clone_into(&mut member.replica);
                members::rename(&engine, &member, Place::Current).await
            }
            _ => Ok(()),
        }
    }

    /// Stops the container after its last request. Its desired state stays the same.
    pub(super) async fn stop(&self, inventories: &Inventories) -> Result<()> {
        let found = undo::find(&inventories.site.nodes(), &self.part).await?;
        if let Some((engine, current)) = found.filter(|(_, current)| current.is_running()) {
            let live = Inspected::new(inventories, &engine, &current);
            live.end_run(Verb::Stop, &self.parameters).await?;
        }
        Ok(())
    }
}

/// Stops and removes the replica of a container, and stores that in the desired state.
pub(super) async fn remove(inventories: &Inventories, part: &Part) -> Result<()> {
    let nodes = inventories.site.nodes();
    let mut on_node = nodes.containers_on(part.node);
    let known = on_node.find(|known| known.key() == part.key());
    let id = known.map_or(&part.id, |known| &known.id);
    match inventories.find(id).await {
        Ok(Found::Live(engine, current)) => {
            let live = Inspected::new(inventories, &engine, &current);
            let removal = Box::pin(async {
                if current.is_running() {
                    live.end_run(Verb::Stop, &Parameters::default()).await?;
                }
                ending::prepare(live, &End::Removal { is_forced: true }).await?;
                engine.remove(current.id(), RemovalOptions::FORCED).await
            });
            inventories
                .with_removal(&current, true, false, removal)
                .await
        }
        Ok(Found::Lost(lost)) => {
            let mut deferred = Deferred::default();
            deferred.remove(&lost, Removal::new(part.node, part.key()));
            inventories.store_removal(&lost.summary, deferred).await
        }
        Err(error) if error.is_not_found() => Ok(()),
        Err(error) => Err(error),
    }
}

impl Journal {
    /// Whether the client has requested the removal of a container, and that is still due.
    pub(super) fn holds_removal(&self, id: &ContainerId) -> bool {
        self.failure.is_none() && self.orphans().any(|held| held.requested == id)
    }

    /// Returns the services that the client has removed with all their replicas.
    fn orphaned_services(&self, inventories: &Inventories) -> BTreeSet<ServiceId> {
        let nodes = inventories.site.nodes();
        let mut services = BTreeSet::from_iter(self.orphans().map(|held| held.inspected.unit()));
        services.retain(|service| {
            let own = || {
                self.orphans()
                    .filter(|held| held.inspected.is_in_unit(service))
            };
            let mut replicas = inventories.replicas_of(&nodes, service).into_iter();
            replicas.all(|known| own().any(|held| held.inspected.number() == known.number()))
        });
        services
    }
}

impl Step {
    /// Holds the stop of a container that can be an orphan. Returns whether the container keeps running.
    pub(in crate::api) async fn hold_stop(
        &self,
        engine: &Engine,
        container: &Container,
        parameters: &Parameters,
    ) -> bool {
        let (command, nodes) = (self.command(), self.command().nodes());
        let can_return = container.managed_service().is_some()
            && !container.labels().is_applied()
            && !container.workload().has_derived();
        if !(self.is_converging() && can_return) {
            return false;
        }
        let (mut node, mut current) = (engine.node, container.clone());
        if container.place() != Place::Current
            && let Ok(Found::Live(host, found)) =
                command.inventories.find(container.replica()).await
        {
            (node, current) = (host.node, found);
        }
        let mut held = HeldReplica::orphan(Part::of(&nodes, node, &current), current);
        let mut journal = command.journal.lock();
        if journal.successor_of(&held.part).is_some() {
            return false;
        }
        let is_dependent = journal.restarts(&held.part);
        (held.requested, held.parameters) = (container.id().to_owned(), parameters.clone());
        (held.is_released, held.is_removed) = (is_dependent, false);
        journal.held.retain(|other| other.part.id != held.part.id);
        journal.held.push(held);
        !is_dependent
    }

    /// Holds the removal of a container whose stop was held. Returns whether the container stays.
    pub(in crate::api) async fn hold_removal(&self, container: &Container) -> Result<bool> {
        let is_converging = self.is_converging();
        let was_taken_for_dependent = {
            let mut journal = self.command().journal.lock();
            let mut all = journal.held.iter_mut();
            let Some(held) = all.find(|held| held.requested == container.id() && is_converging)
            else {
                return Ok(false);
            };
            held.is_removed = true;
            journal.further_services.insert(container.unit());
            let orphaned = journal.orphaned_services(&self.command().inventories);
            journal.orphaned.extend(orphaned);
            journal.stopped.remove(container.name()).is_some()
        };
        if was_taken_for_dependent {
            (self.command().inventories)
                .store_run_state(container, RunState::Running, Deferred::default())
                .await?;
        }
        Ok(true)
    }

    fn is_converging(&self) -> bool {
        let command = self.command();
        (command.journal.lock().runs).is_converging(&command.project, self.client)
    }

    /// Applies the held requests for the selected replicas.
    pub(super) async fn release(&self, is_due: impl Fn(&HeldReplica) -> bool) -> Result<()> {
        let (inventories, mut due) = (&self.command().inventories, Vec::new());
        self.command().journal.lock().held.retain_mut(|held| {
            let is_due = (held.is_removed || !held.is_released) && is_due(held);
            due.extend(is_due.then(|| held.clone()));
            held.is_released |= is_due;
            !(is_due && held.is_removed)
        });
        let stops = due.iter().map(|held| async {
            let (engine, container) = match inventories.find(&held.requested).await {
                Ok(Found::Live(engine, container)) => (engine, container),
                // The client has already got the response to its removal.
                Ok(Found::Lost(_)) if held.is_removed => {
                    return remove(inventories, &held.part).await;
                }
                _ => return Ok(()),
            };
            let live = Inspected::new(inventories, &engine, &container);
            let stop = Box::pin(async {
                if ending::prepare(live, &End::Stop(held.parameters.clone())).await?
                    && (held.is_removed || self.note_stop(&engine, &container))
                {
                    live.end_run(Verb::Stop, &held.parameters).await?;
                }
                Ok(())
            });
            let state = RunState::Stopped(self.caller.digest());
            inventories.with_run_state(&container, state, stop).await?;
            if held.is_removed {
                let part = Part::of(&inventories.site.nodes(), engine.node, &container);
                remove(inventories, &part).await?;
            }
            Result::Ok(())
        });
        try_join_all(Vec::from_iter(stops)).await.map(drop)
    }

    /// Adds the orphaned services to the request for a container, and frees its name if an orphan has that.
    pub(in crate::api) async fn add_orphans(&self, request: &mut ContainerRequest) -> Result<()> {
        if !self.is_converging() {
            return Ok(());
        }
        let (command, inventories) = (self.command(), &self.command().inventories);
        let service = ServiceId::of(&request.name, request.labels());
        let is_new = command.is_new(&service);
        let deadline = Instant::now() + REMOVAL_TIMEOUT;
        while self.expects_removal(request, &service, is_new) && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
        let namesake = {
            let mut journal = command.journal.lock();
            request.replaces = Vec::from_iter(journal.orphaned_services(inventories));
            request.is_of_new_service = is_new;
            journal.new_services.extend(is_new.then_some(service));
            let mut orphans = journal.orphans();
            orphans
                .find(|held| held.part.replica == request.name)
                .cloned()
        };
        if let Some(orphan) = namesake {
            let name = ContainerNameBuf(format!("{}{SUFFIX}", request.name));
            orphan.rename(&inventories.site.nodes(), &name).await?;
        }
        Ok(())
    }

    /// Whether the client's requests for an orphan might be on their way, and would change the plan for a container.
    fn expects_removal(
        &self,
        request: &ContainerRequest,
        service: &ServiceId,
        is_new: bool,
    ) -> bool {
        let (inventories, journal) = (&self.command().inventories, self.command().journal.lock());
        let nodes = inventories.site.nodes();
        let orphaned = journal.orphaned_services(inventories);
        let mut ports = request.ports.fixed();
        for known in inventories.replicas_of(&nodes, service) {
            ports.retain(|port| !known.is_running || !known.labels().all_ports().contains(port));
        }
        let is_undecided = journal.begun.elapsed() < ARRIVAL_TIME
            || (journal.held.iter()).any(|held| !held.is_removed && !held.is_released);
        let mut candidates = nodes.containers().filter(|known| {
            known.labels().get(labels::PROJECT) == request.project
                && known.is_serving()
                && !known.labels().is_applied()
                && !orphaned.contains(&known.unit())
                && (journal.created.iter()).all(|new| new.replica != known.name)
        });
        candidates.any(|known| {
            (is_new && is_undecided)
                || known.name == request.name
                || !known.labels().all_ports().is_disjoint(&ports)
        })
    }
}

impl Commands {
    /// Begins a step for a run of Compose whose command holds a replica.
    async fn step_with_held(&self, client: Client) -> Result<Option<Step>> {
        let command = self.select(|journal| {
            journal.has_run(client) && !journal.held.is_empty() && journal.failure.is_none()
        });
        match command {
            Some(command) => command.begin_step(client).await.map(Some),
            None => Ok(None),
        }
    }

    /// Applies all held requests of a client, because it is about to replace a network or a volume that the containers might use.
    pub(in crate::api) async fn release_all(&self, client: Client) -> Result<()> {
        match self.step_with_held(client).await? {
            Some(step) => step.release(|_| true).await,
            None => Ok(()),
        }
    }

    /// Applies a client's held requests before its first start, except for the orphans and replicas that a new container might replace.
    pub(in crate::api) async fn end_creations(&self, client: Client) -> Result<()> {
        self.runs.end_convergence(client);
        self.apply_held(client).await
    }

    /// Applies the held requests that concern no orphan, and returns their command.
    pub(super) async fn release_surplus(&self, client: Client) -> Result<Option<Arc<Command>>> {
        let Some(step) = self.step_with_held(client).await? else {
            return Ok(None);
        };
        let command = Arc::clone(step.command());
        let (journal, inventories) = (&command.journal, &command.inventories);
        let orphaned = journal.lock().orphaned_services(inventories);
        let needed = journal.lock().needed_services(inventories, &orphaned);
        let released = async {
            let needed = needed?;
            let is_due = |held: &HeldReplica| {
                let service = held.inspected.unit();
                !(orphaned.contains(&service) || (held.is_removed && needed.contains(&service)))
            };
            step.release(is_due).await
        };
        let released = released.await;
        drop(step);
        if let Err(error) = released {
            return Err(command.fail(&error).await);
        }
        Ok(Some(command))
    }

    /// Same as [`end_creations`](Self::end_creations), but further stops of the client are held, too.
    pub(super) async fn apply_held(&self, client: Client) -> Result<()> {
        let Some(command) = self.release_surplus(client).await? else {
            return Ok(());
        };
        let journal = &command.journal;
        journal.lock().held.retain(|held| held.is_removed);
        command.adopt_new_services().await;
        let only_removes = {
            let mut journal = journal.lock();
            journal.only_removes = journal.created.is_empty() && !journal.held.is_empty();
            journal.only_removes
        };
        match only_removes {
            true => command.complete_takeover_if_ready().await,
            false => Ok(()),
        }
    }
}
