//! What one command of Compose has done to a project so far, and what follows from that. Without I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::NodeAddr;
use serde_json::json;
use tokio::time::Instant;

use super::failure::RequestedVersion;
use super::orphans::HeldReplica;
use crate::api::compose::Client;
use crate::api::compose::runs::Runs;
use crate::decisions::overlap::requested_order;
use crate::docker::{
    Container, ContainerId, ContainerIdBuf, ContainerKey, ContainerKeyBuf, ContainerName,
    ContainerNameBuf, Labels, Settings, Status, labels,
};
use crate::error::Error;
use crate::model::{
    AnyContainer, Caller, ContainerSummary, Defect, Generation, Place, ServiceId, means,
    split_temporary,
};
use crate::services::aside;
use crate::services::replacement::driver::Companions;
use crate::services::urls::routes::Routes;
use crate::transport::{Cancellation, Nodes, OpenCall, Ownership, RECONNECTION_TIME};

/// Compose polls a container twice a second. After this time without a request, it no longer waits for one.
pub(super) const QUIET_TIME: Duration = Duration::from_millis(1_500);
/// After this time without a request or a connection, a client has probably ended.
const ABSENCE_TIME: Duration = Duration::from_secs(5);

/// A container that the command has stopped or created.
#[derive(Debug, Clone)]
pub(super) struct Part {
    pub(super) node: NodeAddr,
    pub(super) id: ContainerIdBuf,
    pub(super) replica: ContainerNameBuf,
    pub(super) settings: Settings,
    /// `None` unless it is a sidecar.
    pub(super) owner: Option<Owner>,
}

#[derive(Debug, Clone)]
pub(super) struct Owner {
    pub(super) id: ContainerIdBuf,
    pub(super) replica: ContainerNameBuf,
    pub(super) service: String,
}

impl Part {
    pub(super) fn new(
        nodes: &Nodes,
        node: NodeAddr,
        id: &ContainerId,
        replica: &ContainerName,
        settings: Settings,
    ) -> Self {
        let owner = (settings.owner())
            .and_then(|owner| nodes.containers().find(|known| means(owner, *known)));
        Self {
            node,
            id: id.to_owned(),
            replica: replica.to_owned(),
            owner: owner.map(|known| Owner {
                id: known.id.clone(),
                replica: known.replica().to_owned(),
                service: known.labels().get(labels::SERVICE).to_owned(),
            }),
            settings,
        }
    }

    pub(super) fn of(nodes: &Nodes, node: NodeAddr, inspected: &Container) -> Self {
        let settings = inspected.settings();
        Self::new(nodes, node, inspected.id(), inspected.replica(), settings)
    }

    /// Describes a container by its labels alone.
    pub(super) fn of_summary(nodes: &Nodes, node: NodeAddr, known: &ContainerSummary) -> Self {
        let json = json!({"Labels": known.labels});
        Self::new(nodes, node, &known.id, known.replica(), Settings { json })
    }

    /// Returns its last known state.
    pub(super) fn summary<'a>(&self, nodes: &'a Nodes) -> Option<&'a ContainerSummary> {
        nodes.container(&self.id).map(|(_, known)| known)
    }

    pub(super) fn labels(&self) -> Labels<'_> {
        self.settings.labels()
    }

    pub(super) fn key(&self) -> &ContainerKey {
        self.labels().key_or(&self.id)
    }

    pub(super) fn service(&self) -> &str {
        self.labels().get(labels::SERVICE)
    }

    pub(super) fn has_owner(&self, is_meant: impl Fn(&Owner) -> bool) -> bool {
        self.owner.as_ref().is_some_and(is_meant)
    }

    pub(super) fn is_sidecar_of(&self, other: &Self) -> bool {
        self.has_owner(|owner| owner.id == other.id)
    }

    pub(super) fn depends_on(&self, services: &BTreeSet<String>) -> bool {
        self.labels()
            .dependencies()
            .any(|other| services.contains(other.service))
    }
}

/// Whether Compose stops a `dependent` container when it replaces the `other` one.
pub(super) fn restarts_with(dependent: Labels<'_>, other: Labels<'_>) -> bool {
    let mut dependencies = dependent.dependencies();
    dependencies.any(|item| item.restarts && item.service == other.get(labels::SERVICE))
}

/// A container that ran until the command stopped it.
#[derive(Debug, Clone)]
pub(super) struct Stopped {
    pub(super) part: Part,
    pub(super) has_data: bool,
    pub(super) is_aside: bool,
    /// Whether it is a sidecar that runs again, because its owner keeps serving.
    pub(super) is_resumed: bool,
}

impl Stopped {
    pub(super) fn new(part: Part, inspected: &Container) -> Self {
        Self {
            part,
            has_data: inspected.stores_data(),
            is_aside: false,
            is_resumed: false,
        }
    }

    /// Whether it may run beside its successor.
    pub(super) fn may_overlap(&self) -> bool {
        !self.has_data && requested_order(self.part.labels()) != Some(false)
    }
}

/// The time of an event. The default is the present.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Deref)]
pub(super) struct Timestamp(Instant);

impl Timestamp {
    pub(super) fn renew(&mut self) {
        self.0 = Instant::now();
    }
}

impl Default for Timestamp {
    fn default() -> Self {
        Self(Instant::now())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Progress {
    /// The client's request for the start waits for the result.
    Awaited,
    /// That request has got its response, so a later one must report a failure.
    Detached,
}

/// The result of a command that has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// An `up` has succeeded, and has created or started containers, or removed orphans.
    Deployed,
    /// An `up` has failed, or was interrupted.
    Failed,
    /// The command has deployed nothing, like `stop`, `down`, `rm` and `create`.
    Other,
}

#[derive(Debug, Default)]
pub(super) struct Journal {
    /// By the names of their replicas.
    pub(super) stopped: BTreeMap<ContainerNameBuf, Stopped>,
    /// In the order of their creation, so each follows its dependencies.
    pub(super) created: Vec<Part>,
    /// The replicas that can be [orphans](super::orphans).
    pub(super) held: Vec<HeldReplica>,
    /// The services that had never run before the command.
    pub(super) new_services: BTreeSet<ServiceId>,
    /// Whether it is an `up` that removes orphans, and creates nothing.
    pub(super) only_removes: bool,
    pub(super) begun: Timestamp,
    /// The ports at which the predecessors that stop first have listened, by the names of their replicas.
    pub(super) listeners: BTreeMap<ContainerNameBuf, BTreeSet<u16>>,
    /// The keys of the containers whose start has been requested.
    pub(super) requested: BTreeSet<ContainerKeyBuf>,
    /// The keys of those that have started without a deploy, or whose deploy has passed.
    pub(super) started: BTreeSet<ContainerKeyBuf>,
    /// The successors in each [batch](super::batch), by the key of the one whose deploy includes them.
    pub(super) batches: BTreeMap<ContainerKeyBuf, Companions>,
    /// Whether the client has left during the deploy of a batch, and no later `up` has continued.
    pub(super) has_left_batch: bool,
    /// The errors of the sidecars that could not start, by their keys.
    pub(super) refused: BTreeMap<ContainerKeyBuf, String>,
    /// The deploys that are under way, each with its service, by the keys of their containers.
    pub(super) deploys: BTreeMap<ContainerKeyBuf, (String, Progress)>,
    pub(super) first_deploy: Option<Instant>,
    /// The run of Compose that has requested the last start. It will also start all other containers that it has created.
    pub(super) starting_run: Option<Caller>,
    /// Whether the client needs a [deferred](super::deferral) member to run before it continues.
    pub(super) defers_nothing: bool,
    /// The keys of the sidecars that have become ready.
    pub(super) verified: BTreeSet<ContainerKeyBuf>,
    /// The started containers with URLs whose ports nothing has checked yet.
    pub(super) unconfirmed: Vec<Part>,
    /// The routes of the project before the first creation.
    pub(super) earlier_routes: Option<Routes>,
    /// The services for which the client still waited at its last look.
    pub(super) unmet: BTreeSet<String>,
    /// Describes the first of those that was broken, so that the client has a reason to give up.
    seen_defect: Option<String>,
    /// Whether the client has left while it waited for one of those.
    has_given_up: bool,
    /// Whether the client follows the events of the project, and has the option `--wait`.
    pub(super) waits_while_attached: bool,
    /// The run that has continued from its creations to its starts, as `up` does and `create` does not.
    pub(super) starter: Option<Caller>,
    /// Whether that run has succeeded, and has only left containers of an earlier run unstarted, as `up SERVICE` can.
    has_skipped_others: bool,
    /// Whether it continues an interrupted `up` of another command, and so can succeed without a start.
    pub(super) is_continuation: bool,
    /// Whether it deploys, and so has [claimed](super::claim) its project.
    pub(super) is_operation: bool,
    pub(super) ownership: Option<Ownership>,
    /// While the client hangs, the signal that another operation waits.
    pub(super) preemption: Option<Arc<Cancellation>>,
    pub(super) is_preempted: bool,
    /// The number of the project's current release at the claim.
    pub(super) release: Option<u64>,
    /// The number of replicas of each service at the claim.
    pub(super) earlier_replicas: BTreeMap<ServiceId, usize>,
    /// The version that the client has requested for each service.
    pub(super) versions: BTreeMap<ServiceId, RequestedVersion>,
    /// The services that it has changed without a creation, as by the removal of a replica.
    pub(super) further_services: BTreeSet<ServiceId>,
    /// The services from which the client has removed all replicas.
    pub(super) orphaned: BTreeSet<ServiceId>,
    /// The ids of the running commands in containers that can be `post_start` hooks.
    pub(super) hooks: BTreeSet<String>,
    /// The services whose new version has failed, or was undone.
    pub(super) failed: BTreeSet<String>,
    /// The first error.
    pub(super) failure: Option<Error>,
    pub(super) is_reported: bool,
    /// Whether something has failed since the last complete undo.
    pub(super) needs_undo: bool,
    /// The number of the client's requests that are under way, and of its hooks that run.
    pub(super) activities: usize,
    pub(super) last_activity: Timestamp,
    /// The clients that have taken a step. The nodes of their containers wait as long as these calls are open.
    pub(super) calls: BTreeMap<Client, OpenCall>,
    /// Lets the readers of the releases wait for the result.
    pub(super) project_call: Option<OpenCall>,
    /// The keys of the containers that had never run when the client requested their start.
    pub(super) first_starts: BTreeSet<ContainerKeyBuf>,
    pub(super) runs: Arc<Runs>,
    /// Whether its client has left without an error. The successors that have not started then stay.
    pub(super) is_interrupted: bool,
    pub(super) is_watched: bool,
    /// Whether it has failed, and a later command has begun before the end of its undo.
    pub(super) is_superseded: bool,
    pub(super) is_over: bool,
    /// Whether the steps at its end have begun.
    pub(super) is_finished: bool,
}

impl Journal {
    pub(super) fn new(runs: Arc<Runs>) -> Self {
        Self {
            runs,
            ..Self::default()
        }
    }

    /// Whether a client is a run of Compose that has taken a step of the command. Only its reads show how the command proceeds.
    pub(super) fn has_run(&self, client: Client) -> bool {
        client.is_compose() && self.calls.contains_key(&client)
    }

    /// Whether a client's stop or removal can be one of its steps. A deploy takes none from other clients.
    pub(super) fn admits(&self, client: Client) -> bool {
        !self.is_operation || self.calls.contains_key(&client)
    }

    /// Whether a client gets the command's failure. Other programs than Compose look alike, so only the first one does.
    pub(super) fn shares_failure(&self, client: Client) -> bool {
        self.has_run(client) || (client == Client::Other && !self.is_reported && self.has_client())
    }

    /// Whether the client has sent nothing for some time, and has no connection. A slow link or machine can delay it for long.
    /// A client that stays connected counts as silent only after an hour without a request.
    pub(super) fn is_silent_for(&self, time: Duration) -> bool {
        self.is_idle_for(time) && (!self.is_connected() || self.is_idle_for(aside::MAX_AGE))
    }

    pub(super) fn is_idle_for(&self, time: Duration) -> bool {
        self.activities == 0 && self.last_activity.elapsed() >= time
    }

    pub(super) fn is_connected(&self) -> bool {
        let mut clients = self.calls.keys();
        !self.is_preempted && clients.any(|client| self.runs.is_connected(*client))
    }

    /// Counts the command as failed if its client has left before its end. Returns whether the command has ended.
    pub(super) fn review(&mut self, nodes: &Nodes, project: &str) -> bool {
        let is_complete = self.is_complete(nodes);
        let has_left = match self.unmet.is_empty() {
            // `compose create` looks the same, and `compose start` can follow it.
            true => {
                !is_complete && !self.created.is_empty() && self.is_silent_for(RECONNECTION_TIME)
            }
            false => self.is_silent_for(QUIET_TIME),
        };
        if has_left && self.failure.is_none() {
            self.is_interrupted = self.seen_defect.is_none();
            self.has_given_up = !self.unmet.is_empty();
            self.has_skipped_others = self.unmet.is_empty() && self.has_started_own(nodes);
            let message = self.seen_defect.as_deref().unwrap_or(
                "the command counts as failed, because Compose stopped sending requests before all containers were ready",
            );
            self.note_failure(&Error::conflict(message).with_hint("run `docker compose up` again"));
        }
        if has_left {
            self.unmet.clear();
            self.is_reported = true;
        }
        let mut clients = self.calls.keys();
        let is_attached = clients.any(|client| self.runs.follows(project, *client));
        self.deploys.is_empty()
            && match self.failure {
                Some(_) if self.is_reported => self.is_silent_for(QUIET_TIME),
                Some(_) => self.is_silent_for(RECONNECTION_TIME),
                None if is_complete && is_attached && self.hooks.is_empty() => {
                    self.is_idle_for(QUIET_TIME)
                }
                None if is_complete => self.is_silent_for(QUIET_TIME),
                None => self.created.is_empty() && !self.has_client(),
            }
    }

    /// Whether the [starter](Self::starter) has requested the start of each container that it has created or stopped.
    fn has_started_own(&self, nodes: &Nodes) -> bool {
        let is_of_earlier_run = |part: &&Part| {
            self.created.iter().any(|new| new.id == part.id)
                && Caller::of(part.labels()) != self.starter
        };
        self.starter.is_some()
            && !self.has_left_batch
            && (self.has_started_any() || self.is_continuation)
            && self.waiting(nodes).iter().all(is_of_earlier_run)
    }

    /// Returns the result of the command at its end. An `up` that is interrupted before its first start looks like `compose create`.
    pub(super) fn outcome(&self, nodes: &Nodes) -> Outcome {
        match self.failure {
            Some(_) if self.has_skipped_others => Outcome::Deployed,
            Some(_) if self.has_started_any() || !self.is_interrupted => Outcome::Failed,
            None if self.is_complete(nodes) => Outcome::Deployed,
            None if self.has_started_any() => Outcome::Failed,
            _ => Outcome::Other,
        }
    }

    /// Whether it is a failed deploy, after which the project returns to its release.
    ///
    /// `compose create` is none, even if a later command starts only some of its containers.
    pub(super) fn is_failed_deploy(&self) -> bool {
        self.is_operation
            && self.failure.is_some()
            && !self.has_skipped_others
            && (!self.is_interrupted || self.has_given_up || self.starter.is_some())
    }

    /// Iterates over the held replicas whose removal the client has requested.
    pub(super) fn orphans(&self) -> impl Iterator<Item = &HeldReplica> {
        self.held.iter().filter(|held| held.is_removed)
    }

    /// Whether the command has orphans, and must remove them if it ends now. `compose create` ends without a start.
    pub(super) fn can_remove_orphans(&self, nodes: &Nodes) -> bool {
        !self.held.is_empty()
            && self.held.iter().all(|held| held.is_removed)
            && ((self.created.is_empty() && self.failure.is_none())
                || self.outcome(nodes) == Outcome::Deployed)
    }

    /// Whether a new container might replace an orphan: it belongs to a new service, and is no job.
    pub(super) fn takes_over(&self, new: &Part) -> bool {
        let service = ServiceId::of(&new.replica, new.labels());
        !self.held.is_empty()
            && self.new_services.contains(&service)
            && !self.jobs().contains(new.service())
    }

    /// Whether the client has missed its next poll of a container, but is still connected and can continue.
    pub(super) fn is_stalled(&self) -> bool {
        self.is_idle_for(QUIET_TIME) && self.is_connected()
    }

    pub(super) fn has_client(&self) -> bool {
        !self.is_over && !self.is_silent_for(ABSENCE_TIME)
    }

    /// Whether a stop or a creation must belong to a later command. Compose sends all of these before its first start.
    pub(super) fn is_past_creations(&self) -> bool {
        !self.requested.is_empty()
            || self.failure.is_some()
            || (self.created.is_empty() && !self.has_client())
    }

    /// Whether an id or a temporary name means one of its containers.
    pub(super) fn has(&self, reference: &str) -> bool {
        let replica = split_temporary(reference).map(|(_, replica)| replica);
        let stopped = self.stopped.values().map(|own| &own.part);
        let mut parts = self.created.iter().chain(stopped);
        parts.any(|part| part.id == reference || Some(part.replica.as_str()) == replica)
    }

    /// Whether a detached deploy is under way for the service of a new container.
    pub(super) fn is_detached(&self, id: &str) -> bool {
        let new = self.created.iter().find(|new| new.id == id);
        new.is_some_and(|new| {
            (self.deploys.values()).any(|(service, progress)| {
                service == new.service() && *progress == Progress::Detached
            })
        })
    }

    /// Returns the entry of a container that the command has stopped.
    pub(super) fn find_stopped(&self, container: &Container) -> Option<&Stopped> {
        let stopped = self.stopped.get(container.name());
        stopped.filter(|own| container.has_had_id(&own.part.id))
    }

    pub(super) fn successor_of(&self, old: &Part) -> Option<&Part> {
        self.created.iter().find(|new| new.replica == old.replica)
    }

    /// Iterates over the containers without a successor that the client has stopped for the replacement of a dependency.
    pub(super) fn stopped_dependents(&self) -> impl Iterator<Item = &Part> + Clone {
        let stopped = self.stopped.values().map(|own| &own.part);
        stopped.filter(|part| self.successor_of(part).is_none() && self.restarts(part))
    }

    /// Whether the client restarts a container, because it has replaced a dependency of that.
    pub(super) fn restarts(&self, part: &Part) -> bool {
        let mut created = self.created.iter();
        created.any(|new| restarts_with(part.labels(), new.labels()))
    }

    /// Returns the services for whose end one of its containers waits.
    pub(super) fn jobs(&self) -> BTreeSet<&str> {
        let parts = self.created.iter().chain(self.stopped_dependents());
        let dependencies = parts.flat_map(|part| part.labels().dependencies());
        dependencies
            .filter(|own| own.awaits_completion)
            .map(|own| own.service)
            .collect()
    }

    /// Returns the containers whose start the client has yet to request.
    pub(super) fn waiting(&self, nodes: &Nodes) -> Vec<&Part> {
        let all = self.created.iter().chain(self.stopped_dependents());
        let mut waiting = Vec::from_iter(all.filter(|part| !self.requested.contains(part.key())));
        waiting.retain(|part| {
            let mut own = nodes.containers_on(part.node);
            own.any(|known| known.key() == part.key() && !known.is_running)
        });
        waiting
    }

    pub(super) fn has_started_any(&self) -> bool {
        !self.requested.is_empty() || !self.started.is_empty()
    }

    /// Whether the client has started all containers, and waits for none.
    pub(super) fn is_complete(&self, nodes: &Nodes) -> bool {
        self.unmet.is_empty() && self.has_started_all(nodes)
    }

    /// Whether the client has requested its last start, and all have ended.
    pub(super) fn has_started_all(&self, nodes: &Nodes) -> bool {
        (self.only_removes || self.is_continuation || !self.requested.is_empty())
            && self.deploys.is_empty()
            && !self.has_left_batch
            && self.waiting(nodes).is_empty()
    }

    /// Whether the deploy of a container delays the start of another service.
    ///
    /// A dependent service that starts first does not count: it serves meanwhile, and should keep its version if the deploy fails.
    pub(super) fn is_in_the_way(&self, nodes: &Nodes, deployed: Labels<'_>) -> bool {
        let service = deployed.get(labels::SERVICE);
        let mut dependents = BTreeSet::from([service.to_owned()]);
        for part in &self.created {
            if part.depends_on(&dependents) {
                dependents.insert(part.service().to_owned());
            }
        }
        self.waiting(nodes).into_iter().any(|part| {
            // The owner of a sidecar waits for that in any case.
            let serves = Generation::of(part.labels()).is_some() && part.owner.is_none();
            let is_in_group = deployed.membership().is_some()
                && part.labels().membership() == deployed.membership();
            part.service() != service
                && !is_in_group
                && !(serves && dependents.contains(part.service()))
        })
    }

    /// Iterates over the new sidecars of a service.
    pub(super) fn sidecars_of<'a>(&'a self, service: &'a str) -> impl Iterator<Item = &'a Part> {
        let created = self.created.iter();
        created.filter(move |part| part.has_owner(|owner| owner.service == service))
    }

    /// Notes whether an inspection shows a container as the client wants it. With `can_wait_for_all`, that can be the option `--wait`.
    pub(super) fn note_inspection(
        &mut self,
        nodes: &Nodes,
        shown: &Container,
        can_wait_for_all: bool,
    ) {
        let service = shown.labels().get(labels::SERVICE).to_owned();
        let waiting = self.waiting(nodes);
        let dependencies = waiting.iter().flat_map(|part| part.labels().dependencies());
        let mut conditions = dependencies.filter(|other| other.service == service);
        let is_unmet = match waiting.is_empty() {
            true => can_wait_for_all && (is_broken(shown) || shown.has_health("starting")),
            false => conditions.any(|condition| {
                let has_completed = shown.status() == Status::Ended && shown.exit_code() == Some(0);
                (condition.awaits_health && !shown.has_health("healthy"))
                    || (condition.awaits_completion && !has_completed)
            }),
        };
        drop(conditions);
        self.last_activity.renew();
        if let Some(defect) = Defect::of(shown, false).filter(|_| is_unmet) {
            self.seen_defect
                .get_or_insert_with(|| format!("{} {defect}", shown.replica()));
        }
        match is_unmet && shown.status() != Status::Created {
            true => self.unmet.insert(service),
            false => self.unmet.remove(&service),
        };
    }

    /// Notes the request for a start. The client has then stopped waiting for the container's dependencies, which can be optional.
    pub(super) fn note_start(&mut self, container: &Container) {
        self.requested.insert(container.key().to_owned());
        if container.status() == Status::Created || container.place() == Place::Next {
            self.first_starts.insert(container.key().to_owned());
        }
        for dependency in container.labels().dependencies() {
            self.unmet.remove(dependency.service);
        }
    }

    pub(super) fn note_started(&mut self, container: &Container) {
        self.started.insert(container.key().to_owned());
    }

    pub(super) fn note_failure(&mut self, error: &Error) {
        self.failure.get_or_insert_with(|| error.clone());
        self.needs_undo = true;
    }
}

/// Whether an inspected container has failed by itself. One that its restart policy has brought back has not.
pub(super) fn is_broken(container: &Container) -> bool {
    Defect::of(container, false)
        .is_some_and(|defect| defect != Defect::Restarted && defect.blames_version())
}
