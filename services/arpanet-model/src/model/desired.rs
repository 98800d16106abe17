//! The desired state of a service: which revision should run, and in which replicas.
//!
//! No leader orders the changes. Each part has a *generation*, and the highest one wins, so all nodes reach the same state in any order.
//! A generation is a time in nanoseconds, and higher than all that its writer has known for the service.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::NodeAddr;
use arpanet_core::application::ServingState;
use arpanet_core::deployment::Revision;
use serde::{Deserialize, Serialize};

use super::inventory::is_default;
use super::{AnyContainer, Caller, CallerKind, ContainerSummary, Place, ServiceId};
use crate::docker::{ContainerNameBuf, labels};

/// Replicas with higher numbers have no desired state, because that of a service must fit into one record.
const MAX_NUMBER: u32 = 256;
/// Stands for the number of a replica in a [name pattern](Versions::name_pattern).
pub const NUMBER_MARK: &str = "#";

/// The desired states by the names of their services.
pub type DesiredStates = BTreeMap<String, DesiredState>;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DesiredState {
    /// `PROJECT/SERVICE`.
    pub name: String,
    pub versions: Versions,
    /// The generation of the last change of all replicas. It cancels their earlier run states.
    reset_at: u64,
    /// The generation and the run state of each replica, by its number. Clients can change these at the same time.
    #[serde(skip_serializing_if = "is_default")]
    replicas: BTreeMap<u32, (u64, RunState)>,
    /// A revision that has lost against the other side of a partition, after the generation of the winner.
    #[serde(skip_serializing_if = "is_default")]
    overruled: Option<(u64, StoredRevision)>,
}

/// What a client has last requested for a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RunState {
    Running,
    /// It has exited with 0 by itself, as a job does.
    Completed,
    /// The value is the [digest](Caller::digest) of the command, or 0.
    Stopped(u32),
    Removed,
}

/// The part of a desired state that a deploy changes as a whole.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Versions {
    pub generation: u64,
    /// The generation at which the history has last begun anew.
    pub removed_at: u64,
    /// Whether `apply` manages the service, and not Compose.
    #[serde(skip_serializing_if = "is_default")]
    pub is_applied: bool,
    /// The name of each replica, with [`NUMBER_MARK`] for its number.
    #[serde(skip_serializing_if = "is_default")]
    pub name_pattern: String,
    /// The current revision is first.
    #[serde(skip_serializing_if = "is_default")]
    pub history: Vec<StoredRevision>,
    #[serde(skip_serializing_if = "is_default")]
    pub pending: Option<PendingRollout>,
    /// Whether a node of an earlier release can have changed the service. Its containers then define its state again.
    #[serde(skip_serializing_if = "is_default")]
    pub is_suspended: bool,
}

/// A revision, without its template, which has secrets.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StoredRevision {
    /// See [`AnyContainer::revision`].
    pub id: String,
    /// See [`Revision::number`]. It is 0 until the revision enters the history.
    pub number: u64,
    /// The digest of its template.
    pub template: String,
    /// The generation of its template. A later container of a client can have other files.
    pub generation: u64,
    pub image: String,
    pub image_id: String,
    /// In seconds since 1970.
    pub deployed_at: u64,
    /// The entry node of its deploy.
    pub node: NodeAddr,
    pub has_data: bool,
    /// The node that must create its containers, because they use files of that host.
    #[serde(default, skip_serializing_if = "is_default")]
    pub creator: Option<NodeAddr>,
    /// Up to two nodes that had its image at the deploy.
    #[serde(default, skip_serializing_if = "is_default")]
    pub image_nodes: Vec<NodeAddr>,
}

/// The goal of an `apply` or a rollback that has not ended. Another node can finish it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PendingRollout {
    pub revision: StoredRevision,
    pub replicas: usize,
    pub caller: Caller,
}

/// A difference between a service and its desired state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Difference<'a> {
    /// The replica with this number should run, and has no container.
    Missing(u32),
    /// It is down, although no client of the cluster has stopped it, and its engine will not start it.
    Stopped(&'a ContainerSummary),
    /// It has another revision. This and the further variants concern only services of `apply`.
    Outdated(&'a ContainerSummary),
    /// Another container has the name of its replica, too.
    Duplicate(&'a ContainerSummary),
    /// Its replica should not exist.
    Surplus(&'a ContainerSummary),
}

impl ContainerSummary {
    /// Whether it has the name of its replica, and neither a suffix nor a temporary name.
    pub(crate) fn has_replica_name(&self) -> bool {
        self.place() == Place::Current && self.predecessor().is_none()
    }
}

impl StoredRevision {
    pub fn describe(&self) -> Revision {
        let (image, image_id) = (self.image.clone(), self.image_id.clone());
        Revision::new(
            self.number,
            image,
            image_id,
            self.deployed_at,
            self.node,
            self.has_data,
        )
    }
}

impl DesiredState {
    /// Creates the state of a service that has never existed.
    pub fn new(service: &ServiceId) -> Self {
        Self {
            name: service.to_string(),
            ..Self::default()
        }
    }

    pub fn service(&self) -> ServiceId {
        ServiceId::from_name(&self.name)
    }

    /// Adds the changes of another copy. The order of the copies does not matter.
    pub fn merge(&mut self, other: &Self) {
        if self.versions < other.versions {
            self.versions.clone_from(&other.versions);
        }
        for (number, theirs) in &other.replicas {
            let own = self.replicas.entry(*number).or_insert(*theirs);
            *own = (*own).max(*theirs);
        }
        self.reset_at = self.reset_at.max(other.reset_at);
        self.replicas
            .retain(|_, (generation, _)| *generation >= self.reset_at);
        self.overruled = self.overruled.take().max(other.overruled.clone());
        self.overruled
            .take_if(|(winner, _)| *winner < self.versions.generation);
    }

    /// Whether it has all changes of another copy.
    pub fn includes(&self, other: &Self) -> bool {
        let mut merged = self.clone();
        merged.merge(other);
        merged == *self
    }

    /// Returns the generation for the next change.
    pub fn next_generation(&self) -> u64 {
        let replicas = self.replicas.values().map(|(generation, _)| *generation);
        let latest = replicas.fold(self.versions.generation.max(self.reset_at), u64::max);
        labels::now().max(latest.saturating_add(1))
    }

    /// Whether the service has a replica, or is about to get one.
    pub fn exists(&self) -> bool {
        self.numbers().next().is_some()
            || self.versions.pending.is_some()
            || self.versions.is_suspended
    }

    /// Iterates over the numbers of the replicas that should exist.
    pub fn numbers(&self) -> impl Iterator<Item = u32> {
        let all = self.replicas.iter();
        all.filter(|(_, (_, state))| *state != RunState::Removed)
            .map(|(number, _)| *number)
    }

    /// Returns `None` for a replica that should not exist.
    pub fn run_state(&self, number: u32) -> Option<RunState> {
        Some(self.replicas.get(&number)?.1).filter(|state| *state != RunState::Removed)
    }

    pub fn should_run(&self, number: u32) -> bool {
        self.run_state(number) == Some(RunState::Running)
    }

    /// Iterates over the numbers of the replicas that should run, except for the `present` ones.
    pub fn missing(&self, present: impl Iterator<Item = u32>) -> impl Iterator<Item = u32> {
        let present = BTreeSet::from_iter(present);
        self.numbers()
            .filter(move |number| self.should_run(*number) && !present.contains(number))
    }

    /// Returns the revisions of an existing service, with the current one first.
    pub fn history(&self) -> &[StoredRevision] {
        match self.exists() {
            true => &self.versions.history,
            false => &[],
        }
    }

    pub fn current(&self) -> Option<&StoredRevision> {
        self.history().first()
    }

    /// Iterates over the revisions whose templates and images the cluster must keep.
    pub fn kept_revisions(&self) -> impl Iterator<Item = &StoredRevision> {
        let pending = self.versions.pending.iter();
        self.history()
            .iter()
            .chain(pending.map(|goal| &goal.revision))
    }

    pub fn overruled(&self) -> Option<&StoredRevision> {
        let (winner, revision) = self.overruled.as_ref()?;
        (*winner == self.versions.generation).then_some(revision)
    }

    /// Notes the current revision of an `earlier` copy as overruled, if the winner has not known it.
    pub fn note_overruled(&mut self, earlier: &Self) {
        let (Some(lost), Some(current)) = (earlier.current(), self.current()) else {
            return;
        };
        let has_its_number =
            |other: &StoredRevision| other.number == lost.number && other.id != lost.id;
        let was_unknown = current.number < lost.number || self.history().iter().any(has_its_number);
        if was_unknown
            && current.id != lost.id
            && earlier.versions.generation > self.versions.removed_at
        {
            self.overruled = Some((self.versions.generation, lost.clone()));
        }
    }

    /// Changes the versions under a new generation.
    pub fn change_versions(&mut self, change: impl FnOnce(&mut Versions)) {
        let generation = self.next_generation();
        change(&mut self.versions);
        (self.versions.generation, self.overruled) = (generation, None);
    }

    /// Begins a new history, unless the service exists with this manager.
    pub fn assign_manager(&mut self, is_applied: bool, name_pattern: &str) {
        if !self.exists() || self.versions.is_applied != is_applied {
            let removed_at = match self.versions.history.is_empty() {
                true => self.versions.removed_at,
                false => self.next_generation(),
            };
            self.change_versions(|versions| {
                let (name_pattern, is_suspended) = (name_pattern.to_owned(), versions.is_suspended);
                *versions = Versions {
                    removed_at,
                    is_applied,
                    name_pattern,
                    is_suspended,
                    ..Versions::default()
                };
            });
        }
    }

    /// Makes a revision the current one. If it is that already, it keeps its number and its time.
    pub fn push_revision(&mut self, mut revision: StoredRevision) {
        self.change_versions(|Versions { history, .. }| {
            match history.first() {
                Some(current) if current.id == revision.id => {
                    (revision.number, revision.deployed_at, revision.node) =
                        (current.number, current.deployed_at, current.node);
                }
                current => revision.number = current.map_or(1, |current| current.number + 1),
            }
            history.retain(|earlier| earlier.id != revision.id);
            history.insert(0, revision);
            history.truncate(Revision::MAX_KEPT);
        });
    }

    /// Withdraws the goal of this caller. Does nothing if another one has replaced it.
    pub fn withdraw_pending(&mut self, caller: &Caller) {
        let pending = self.versions.pending.as_ref();
        if pending.is_some_and(|goal| goal.caller == *caller) {
            self.change_versions(|versions| versions.pending = None);
        }
    }

    /// Replaces all replicas by running ones with these numbers. Without any, the service no longer exists.
    pub fn reset_replicas(&mut self, numbers: impl IntoIterator<Item = u32>) {
        self.reset_at = self.next_generation();
        let numbers = numbers.into_iter().filter(|number| *number <= MAX_NUMBER);
        self.replicas = numbers
            .map(|number| (number, (self.reset_at, RunState::Running)))
            .collect();
    }

    /// Leaves only a tombstone, so that no earlier copy brings the service back.
    pub fn remove(&mut self) {
        self.reset_replicas([]);
        let removed_at = self.reset_at;
        self.change_versions(|versions| {
            *versions = Versions {
                removed_at,
                ..Versions::default()
            }
        });
    }

    /// Gives up all but the history, because a node of an earlier release changes containers without this state.
    pub fn suspend(&mut self) {
        if !self.versions.is_suspended {
            let history = self.history().to_vec();
            self.reset_replicas([]);
            self.change_versions(|versions| {
                (versions.history, versions.pending, versions.is_suspended) = (history, None, true)
            });
        }
    }

    /// Changes a replica that should exist. Does nothing for another one.
    pub fn set_run_state(&mut self, number: u32, state: RunState) {
        if self.run_state(number).is_some_and(|own| own != state) {
            let generation = self.next_generation();
            self.replicas.insert(number, (generation, state));
        }
    }

    /// Records that a client has removed the last container of a replica, also if that was not [adopted](Self::adopt) yet.
    pub fn remove_replica(&mut self, container: &dyn AnyContainer) {
        let after_creation = container.placed_at().saturating_add(1);
        let generation = self.next_generation().max(after_creation);
        if container.number() <= MAX_NUMBER {
            self.replicas
                .insert(container.number(), (generation, RunState::Removed));
        }
    }

    /// Whether an `apply` has created a container after the last change of this state, which can be from a restored disk.
    pub fn predates(&self, container: &dyn AnyContainer) -> bool {
        let is_of_call =
            Caller::of(container.labels()).is_some_and(|caller| caller.kind == CallerKind::Api);
        is_of_call
            && self.versions.pending.is_none()
            && container.placed_at() > self.versions.generation
    }

    /// Whether a container is a further replica that a client has created, and not one that was removed.
    pub fn can_adopt(&self, container: &dyn AnyContainer) -> bool {
        let (number, versions) = (container.number(), &self.versions);
        let removed_at = self
            .replicas
            .get(&number)
            .map_or(self.reset_at, |(generation, _)| *generation);
        let is_first_state =
            self.reset_at == 0 && versions.history.is_empty() && versions.pending.is_none();
        // The service API stores its replicas itself.
        let is_eligible = is_first_state
            || !container.labels().is_applied()
            || container.is_from_client()
            || self.predates(container);
        let is_new = versions.is_suspended || (is_eligible && container.placed_at() >= removed_at);
        (1..=MAX_NUMBER).contains(&number) && self.run_state(number).is_none() && is_new
    }

    /// Adds the replica of a container that it [can adopt](Self::can_adopt).
    pub fn adopt(&mut self, container: &dyn AnyContainer, state: RunState) {
        // The generation is as low as possible, so that a removal at the same time wins.
        let (number, generation) = (container.number(), container.placed_at().max(self.reset_at));
        let after_removal = self
            .replicas
            .get(&number)
            .map_or(0, |(removed_at, _)| removed_at.saturating_add(1));
        self.assign_manager(
            container.labels().is_applied(),
            &name_pattern(container.replica(), number),
        );
        self.replicas
            .insert(number, (generation.max(after_removal), state));
    }

    /// Compares the service with all its containers. A replica that is being replaced has no difference.
    pub fn compare<'a>(&self, containers: &[&'a ContainerSummary]) -> Vec<Difference<'a>> {
        let numbers = containers.iter().map(|known| known.number());
        let mut differences = Vec::from_iter(self.missing(numbers).map(Difference::Missing));
        let has_goal = self.versions.pending.is_none()
            && (self.reset_at > 0 || self.current().is_some())
            && !containers.iter().any(|known| self.predates(*known));
        for &known in containers {
            let number = known.number();
            let of_replica = containers.iter().filter(|other| other.number() == number);
            if !of_replica.clone().all(|other| other.has_replica_name()) {
                continue;
            }
            let is_managed =
                has_goal && known.labels().is_applied() && (1..=MAX_NUMBER).contains(&number);
            differences.extend(match self.run_state(number) {
                None => {
                    (is_managed && !self.can_adopt(known)).then_some(Difference::Surplus(known))
                }
                Some(RunState::Running) if of_replica.count() > 1 => {
                    is_managed.then_some(Difference::Duplicate(known))
                }
                Some(RunState::Running)
                    if is_managed
                        && self.current().is_some_and(|own| own.id != known.revision()) =>
                {
                    Some(Difference::Outdated(known))
                }
                Some(RunState::Running) => {
                    let has_crashed =
                        known.state() == ServingState::Crashed && !known.is_abandoned();
                    (known.is_stopped_by_command() || has_crashed)
                        .then_some(Difference::Stopped(known))
                }
                Some(_) => None,
            });
        }
        differences
    }
}

/// Returns the [pattern](Versions::name_pattern) for the replica with this name and number.
pub fn name_pattern(name: &str, number: u32) -> String {
    let start = name
        .strip_suffix(&number.to_string())
        .filter(|start| start.ends_with(['-', '_']));
    start.map_or_else(|| name.to_owned(), |start| format!("{start}{NUMBER_MARK}"))
}

/// Returns the name that a [pattern](Versions::name_pattern) gives the replica with this number.
pub fn replica_name(pattern: &str, number: u32) -> ContainerNameBuf {
    ContainerNameBuf(pattern.replace(NUMBER_MARK, &number.to_string()))
}

/// Merges copies of desired states.
pub fn merge_states<'a>(copies: impl IntoIterator<Item = &'a DesiredState>) -> DesiredStates {
    let mut merged = DesiredStates::new();
    for copy in copies {
        match merged.get_mut(&copy.name) {
            Some(state) => state.merge(copy),
            None => drop(merged.insert(copy.name.clone(), copy.clone())),
        }
    }
    merged
}

/// Groups the containers that belong to a desired state by the names of their services.
pub fn by_service<'a>(
    containers: impl Iterator<Item = &'a ContainerSummary>,
) -> BTreeMap<String, Vec<&'a ContainerSummary>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for container in containers {
        if let Some(service) = container.managed_service() {
            groups
                .entry(service.to_string())
                .or_default()
                .push(container);
        }
    }
    groups
}

#[cfg(test)]
mod tests;
