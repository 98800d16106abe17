//! The desired state of a service: which revision should run, and in which replicas.
//!
//! No leader orders the changes. Each part has a *generation*, and the highest one wins, so all nodes reach the same state in any order.
//! A generation is a time in nanoseconds, and higher than all that its writer has known for the service.
//!
//! All fields are private, so each change comes from [`DesiredState::next`]. A [merge](DesiredState::merge) only combines such changes.
//!
//! A stop or removal for an unreachable node also names the container, and is stored in the same write as the intent. Containers outside of a
//! project have only this record.

mod comparison;
mod intent;
mod operations;
mod releases;
mod revision;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::deployment::Revision;
use serde::{Deserialize, Serialize};

pub use self::comparison::Difference;
pub use self::intent::{Intent, Observation};
pub use self::operations::{Failure, OpenOperation, OperationKind, failed_deploys};
pub use self::releases::{
    Project, ReleaseHeader, ReleaseKind, ReleaseLog, ServiceVersion, rolled_back,
};
pub use self::revision::{PendingRollout, RevisionNotes, StoredRevision};
use super::inventory::is_default;
use super::{AnyContainer, ContainerSummary, ServiceId};
use crate::docker::ContainerNameBuf;

/// Replicas with higher numbers have no desired state, because that of a service must fit into one record.
const MAX_NUMBER: u32 = 256;
/// Only the latest goals are kept, for the same reason.
const MAX_GOALS: usize = 3;
/// Stands for the number of a replica in a [name pattern](DesiredState::name_pattern).
pub const NUMBER_MARK: &str = "#";

/// The desired states by the names of their services.
pub type DesiredStates = BTreeMap<String, DesiredState>;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DesiredState {
    name: String,
    versions: Versions,
    /// The generation of the last change of all replicas. It cancels their earlier run states.
    reset_at: u64,
    /// The generation and the run state of each replica, by its number. Clients can change these at the same time.
    #[serde(skip_serializing_if = "is_default")]
    replicas: BTreeMap<u32, (u64, RunState)>,
    /// A revision that has lost against the other side of a partition, after the generation of the winner.
    #[serde(skip_serializing_if = "is_default")]
    overruled: Option<(u64, StoredRevision)>,
    /// The goals of rollouts, by their generations. They are apart from the history, so that a failed deploy overwrites nothing.
    ///
    /// A later change of the history or of a replica cancels a goal.
    #[serde(skip_serializing_if = "is_default")]
    goals: BTreeMap<u64, Goal>,
    /// The generation at which a goal was last withdrawn. The containers of that rollout are older.
    #[serde(skip_serializing_if = "is_default")]
    withdrawn_at: u64,
    #[serde(skip_serializing_if = "is_default")]
    releases: ReleaseLog,
}

/// What a client has last requested for a replica. At the same generation, a later variant wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RunState {
    Running,
    /// It has exited with 0 by itself, as a job does.
    Completed,
    /// The value is the [digest](super::Caller::digest) of the command, or 0.
    Stopped(u32),
    Removed,
}

impl RunState {
    /// A node has stopped the replica, because its service has exceeded its disk limit.
    pub const ABOVE_DISK_LIMIT: Self = Self::Stopped(1);
    /// A client has requested 0 replicas. Version 0.1.6 reads this as an ordinary stop.
    pub const SCALED_TO_ZERO: Self = Self::Stopped(2);
}

/// The state of a rollout that has not succeeded. The later variant wins.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Goal {
    Pending(Box<PendingRollout>),
    Withdrawn,
}

/// The part of a desired state that a deploy changes as a whole.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
struct Versions {
    generation: u64,
    removed_at: u64,
    #[serde(skip_serializing_if = "is_default")]
    is_applied: bool,
    #[serde(skip_serializing_if = "is_default")]
    name_pattern: String,
    /// The current revision is first. During a deploy on data, it has one more revision, and can have one twice.
    #[serde(skip_serializing_if = "is_default")]
    history: Vec<StoredRevision>,
    /// A goal in an [old format](crate::old_formats). It is only read and ended.
    #[serde(skip_serializing_if = "is_default")]
    pending: Option<PendingRollout>,
    #[serde(skip_serializing_if = "is_default")]
    is_suspended: bool,
    #[serde(skip_serializing_if = "is_default")]
    removed: Option<RemovedHistory>,
    /// The [images on data](DesiredState::images_on_data) before the last deploy. The history is too short for them.
    #[serde(skip_serializing_if = "is_default")]
    images_on_data: Vec<String>,
}

/// The history of a service that has just lost its last container. Updaters such as Watchtower create the successor only then.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct RemovedHistory {
    /// The label that an updater copies to the successor.
    config_hash: String,
    history: Vec<StoredRevision>,
}

impl DesiredState {
    /// Creates the state of a service that has never existed.
    pub fn new(service: &ServiceId) -> Self {
        Self {
            name: service.to_string(),
            ..Self::default()
        }
    }

    /// Returns `PROJECT/SERVICE`.
    pub const fn name(&self) -> &String {
        &self.name
    }

    pub fn service(&self) -> ServiceId {
        ServiceId::from_name(&self.name)
    }

    pub fn project(&self) -> &str {
        self.name.split('/').next().unwrap_or_default()
    }

    /// Adds the changes of another copy. The order of the copies does not matter.
    pub fn merge(&mut self, other: &Self) {
        if self.versions < other.versions {
            self.versions.clone_from(&other.versions);
        }
        if self.releases < other.releases {
            self.releases.clone_from(&other.releases);
        }
        merge_entries(&mut self.replicas, &other.replicas);
        merge_entries(&mut self.goals, &other.goals);
        self.reset_at = self.reset_at.max(other.reset_at);
        self.withdrawn_at = self.withdrawn_at.max(other.withdrawn_at);
        self.overruled = self.overruled.take().max(other.overruled.clone());
        self.drop_cancelled();
    }

    /// Drops the parts that a later change has cancelled.
    fn drop_cancelled(&mut self) {
        self.replicas
            .retain(|_, (generation, _)| *generation >= self.reset_at);
        self.overruled
            .take_if(|(winner, _)| *winner < self.versions.generation);
        self.goals = self.goals.split_off(&self.changed_at());
        while self.goals.len() > MAX_GOALS {
            self.goals.pop_first();
        }
    }

    /// Whether it has all changes of another copy.
    pub fn includes(&self, other: &Self) -> bool {
        let mut merged = self.clone();
        merged.merge(other);
        merged == *self
    }

    /// Returns the generation of the last change of the history or of a replica.
    fn changed_at(&self) -> u64 {
        let replicas = self.replicas.values().map(|(generation, _)| *generation);
        replicas.fold(self.versions.generation.max(self.reset_at), u64::max)
    }

    /// Returns the generation of the last change of any part.
    pub fn generation(&self) -> u64 {
        let goals = self.goals.keys().copied();
        goals.fold(self.changed_at().max(self.withdrawn_at), u64::max)
    }

    /// Returns the generation for a change at this time, in nanoseconds since 1970.
    pub fn next_generation(&self, now: u64) -> u64 {
        now.max(self.generation().saturating_add(1))
    }

    /// Returns the generation at which the history has last begun anew.
    pub const fn removed_at(&self) -> u64 {
        self.versions.removed_at
    }

    /// Whether `apply` manages the service, and not Compose.
    pub const fn is_applied(&self) -> bool {
        self.versions.is_applied
    }

    /// Whether the state was [bypassed](Observation::Bypassed). Its containers then define its state again.
    pub const fn is_suspended(&self) -> bool {
        self.versions.is_suspended
    }

    /// Whether the cluster can change the service's containers without a client.
    pub fn is_enforced(&self) -> bool {
        self.is_applied() || !self.exists() || self.pending().is_some()
    }

    /// Returns the name of each replica, with [`NUMBER_MARK`] for its number.
    pub fn name_pattern(&self) -> &str {
        match self.pending() {
            Some(goal) if !goal.name_pattern.is_empty() => &goal.name_pattern,
            _ => &self.versions.name_pattern,
        }
    }

    /// Returns the latest goal that has been neither reached nor withdrawn.
    pub fn pending(&self) -> Option<&PendingRollout> {
        self.pending_goals().next_back()
    }

    fn pending_goals(&self) -> impl DoubleEndedIterator<Item = &PendingRollout> {
        let goals = self.goals.values().filter_map(|goal| match goal {
            Goal::Pending(rollout) => Some(&**rollout),
            Goal::Withdrawn => None,
        });
        self.versions.pending.iter().chain(goals)
    }

    /// Whether the service has a replica, or is about to get one.
    pub fn exists(&self) -> bool {
        self.is_deployed() || self.pending().is_some()
    }

    /// Whether the service exists, or an updater might be replacing its last container. A project ends with the last such service.
    pub fn keeps_project(&self) -> bool {
        self.exists() || self.versions.removed.is_some()
    }

    /// Whether it only cancels earlier copies.
    pub fn is_tombstone(&self) -> bool {
        !self.keeps_project() && self.releases.entries.is_empty()
    }

    fn is_deployed(&self) -> bool {
        self.numbers().next().is_some() || self.is_suspended()
    }

    /// Iterates over the numbers of the replicas that should exist.
    pub fn numbers(&self) -> impl Iterator<Item = u32> {
        let all = self.replicas.keys().copied();
        all.filter(|number| self.run_state(*number).is_some())
    }

    /// Returns `None` for a replica that should not exist.
    pub fn run_state(&self, number: u32) -> Option<RunState> {
        // Only a deploy brings a removed service back. A stop or a `scale` on the other side of a partition has no revision.
        let is_removed = self.removed_at() > 0 && self.versions.name_pattern.is_empty();
        let (_, state) = self.replicas.get(&number).filter(|_| !is_removed)?;
        Some(*state).filter(|state| *state != RunState::Removed)
    }

    /// Whether a replica has the state [`RunState::ABOVE_DISK_LIMIT`].
    pub fn is_above_disk_limit(&self, number: u32) -> bool {
        self.is_applied() && self.run_state(number) == Some(RunState::ABOVE_DISK_LIMIT)
    }

    /// Whether all replicas have the state [`RunState::SCALED_TO_ZERO`].
    pub fn is_scaled_to_zero(&self) -> bool {
        self.numbers()
            .all(|number| self.run_state(number) == Some(RunState::SCALED_TO_ZERO))
    }

    pub fn should_run(&self, number: u32) -> bool {
        self.run_state(number) == Some(RunState::Running)
    }

    /// Iterates over the numbers of the replicas that should exist, except for the `present` ones.
    pub fn absent(&self, present: impl Iterator<Item = u32>) -> impl Iterator<Item = u32> {
        let present = BTreeSet::from_iter(present);
        self.numbers()
            .filter(move |number| !present.contains(number))
    }

    /// Iterates over the [absent](Self::absent) replicas that should run.
    pub fn missing(&self, present: impl Iterator<Item = u32>) -> impl Iterator<Item = u32> {
        self.absent(present)
            .filter(|number| self.should_run(*number))
    }

    fn whole_history(&self) -> &[StoredRevision] {
        match self.is_deployed() {
            true => &self.versions.history,
            false => &[],
        }
    }

    /// Returns the revisions of an existing service, with the current one first.
    pub fn history(&self) -> &[StoredRevision] {
        let all = self.whole_history();
        &all[..all.len().min(Revision::MAX_KEPT)]
    }

    pub fn current(&self) -> Option<&StoredRevision> {
        self.history().first()
    }

    /// Whether its current revision has [jobs](super::job).
    pub fn has_jobs(&self) -> bool {
        self.current().is_some_and(|current| current.notes.has_jobs)
    }

    /// Iterates over the revisions to which a rollback can return, with the latest one first. It can yield a revision twice.
    pub fn deployed_revisions(&self) -> impl Iterator<Item = &StoredRevision> {
        let removed = self.versions.removed.iter().flat_map(|own| &own.history);
        self.whole_history()
            .iter()
            .chain(removed)
            .chain(self.releases.revisions())
    }

    /// Iterates over the revisions whose templates and images the cluster must keep.
    pub fn kept_revisions(&self) -> impl Iterator<Item = &StoredRevision> {
        let goals = self.pending_goals().map(|goal| &goal.revision);
        self.deployed_revisions().chain(goals)
    }

    pub fn overruled(&self) -> Option<&StoredRevision> {
        let (winner, revision) = self.overruled.as_ref()?;
        (*winner == self.versions.generation).then_some(revision)
    }
}

/// Keeps the higher value of each key.
fn merge_entries<K: Ord + Copy, V: Ord + Clone>(own: &mut BTreeMap<K, V>, other: &BTreeMap<K, V>) {
    for (key, theirs) in other {
        if own.get(key) < Some(theirs) {
            own.insert(*key, theirs.clone());
        }
    }
}

/// Returns the [pattern](DesiredState::name_pattern) for the replica with this name and number.
pub fn name_pattern(name: &str, number: u32) -> String {
    let start = name
        .strip_suffix(&number.to_string())
        .filter(|start| start.ends_with(['-', '_']));
    start.map_or_else(|| name.to_owned(), |start| format!("{start}{NUMBER_MARK}"))
}

/// Returns the name that a [pattern](DesiredState::name_pattern) gives the replica with this number.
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
