//! The one function that changes a desired state. Its rules are:
//!
//! 1. A command changes only the parts that it concerns, so it overwrites no other command of a partitioned cluster.
//! 2. A goal is no part of the history, so a deploy that has changed nothing wins nothing.
//! 3. An observation loses against each concurrent command, and deletes no replica of `apply`.
//! 4. A revision enters the history before it can start on data.

use std::collections::BTreeSet;

use arpanet_core::deployment::Revision;

use super::{
    DesiredState, Failure, Goal, MAX_NUMBER, OpenOperation, PendingRollout, ReleaseHeader,
    ReleaseKind, RemovedHistory, RunState, ServiceVersion, StoredRevision, Versions, name_pattern,
};
use crate::docker::labels;
use crate::model::{AnyContainer, Caller, CallerKind, ContainerSummary, Place};

/// The time in which an updater must start the successor of a removed container, in nanoseconds.
const UPDATE_TIME: u64 = 10 * 60 * 1_000_000_000;
/// With more replicas, the record of a service has no room for the changes of its revisions.
const MAX_REPLICAS_WITH_CHANGES: usize = 100;

/// A change that a command requests for a service.
#[derive(Clone, Copy, derive_more::Debug)]
pub enum Intent<'a> {
    /// Stores the goal of a rollout, so that another node can finish it.
    Begin(&'a PendingRollout),
    /// Makes the revision of a goal the current one, because it is about to start on data.
    StartOnData(&'a StoredRevision),
    /// Undoes [`StartOnData`](Self::StartOnData) for the revision with this id, because none of its containers has started.
    UndoStartOnData(&'a str),
    /// Notes that a client receives the result of its deploy of the revision with this id.
    Acknowledge(&'a str),
    /// Withdraws the goal of this caller.
    Withdraw(&'a Caller),
    /// Makes a revision the current one, with these running replicas.
    Deploy {
        revision: &'a StoredRevision,
        is_applied: bool,
        name_pattern: &'a str,
        numbers: &'a BTreeSet<u32>,
    },
    /// Makes a revision the current one of a stopped service of `apply`. Its replicas get these numbers, and stay stopped for the same cause.
    DeployStopped {
        revision: &'a StoredRevision,
        numbers: &'a BTreeSet<u32>,
    },
    /// Gives the current revision these running replicas.
    Scale(&'a BTreeSet<u32>),
    /// Starts or stops all replicas, and withdraws all goals.
    SetAll(RunState),
    /// Starts or stops the replica of a container.
    SetReplica(#[debug(skip)] &'a (dyn AnyContainer + Sync), RunState),
    /// Removes the replica of a container. If that is the last container of the last replica, also removes the service.
    RemoveReplica {
        #[debug(skip)]
        container: &'a (dyn AnyContainer + Sync),
        is_last_container: bool,
        /// Whether the client might be an updater, which creates a successor afterwards.
        may_be_update: bool,
    },
    /// Removes the service with its history.
    Remove,
    /// Adds the result of a command that has stored no goal, such as `compose up`.
    Record {
        /// The containers of further replicas.
        adopted: &'a [&'a ContainerSummary],
        /// The revision that runs, and the container from which it was read.
        revision: Option<(&'a StoredRevision, &'a ContainerSummary)>,
        /// The [generation](DesiredState::generation) of the state that lacks these. After a later change, the intent has no effect.
        based_on: u64,
    },
    /// Notes whether the deploy of the current revision has failed.
    SetFailed(bool),
    /// Notes whether the current revision [has missed a version](super::RevisionNotes::has_missed_version).
    SetMissedVersion(bool),
    /// Logs the service in a release of its project.
    Release {
        header: &'a ReleaseHeader,
        /// `None` if the release lacks the service.
        version: Option<&'a ServiceVersion>,
        /// If a rollback has changed the service, the ids of the revisions that it has rejected.
        rejected: Option<&'a BTreeSet<String>>,
    },
    /// Stores or ends the open operation of the project.
    SetOperation(Option<&'a OpenOperation>),
    /// Logs a failed deploy of the project.
    AddFailure(&'a Failure),
    /// Deletes the releases, because a command has removed the last service of the project.
    EndProject,
    Observe(Observation<'a>),
}

/// A fact that no command has caused.
#[derive(Debug, Clone, Copy)]
pub enum Observation<'a> {
    /// The replica with this number has exited with 0 by itself.
    Completed(u32),
    /// The completed replica with this number runs again.
    Resumed(u32),
    /// These are all containers of the service in the cluster.
    Containers(&'a [&'a ContainerSummary]),
    /// This node has published an earlier copy, whose revision might have lost against the other side of a partition.
    EarlierCopy(&'a DesiredState),
    /// Containers can have changed without this state, so that only its history holds.
    Bypassed,
    /// The revision with this id has completed as a job, after it has entered a release.
    Job(&'a str),
    /// Whether the project of the service exists.
    HasProject(bool),
}

impl DesiredState {
    /// Returns the state after an intent. `now` is the time in nanoseconds since 1970.
    ///
    /// If the result equals this state, nothing needs to be stored.
    #[must_use]
    pub fn next(&self, intent: Intent<'_>, now: u64) -> Self {
        let mut next = Draft {
            state: self.clone(),
            generation: self.next_generation(now),
        };
        next.apply(intent);
        next.state.drop_cancelled();
        next.trim_history();
        next.limit_changes();
        next.state
    }
}

/// A state during one intent. All its changes get the same generation.
struct Draft {
    state: DesiredState,
    generation: u64,
}

impl Draft {
    fn apply(&mut self, intent: Intent<'_>) {
        match intent {
            Intent::Begin(goal) => self.add_goal(goal.without_changes()),
            Intent::StartOnData(revision) => self.start_on_data(revision),
            Intent::UndoStartOnData(id) => {
                if matches!(self.state.history(), [current, _, ..] if current.id == id) {
                    self.versions().history.remove(0);
                }
            }
            Intent::Acknowledge(id) => {
                self.annotate(|index, revision| {
                    revision.is_interrupted &= index > 0 || revision.id != id
                });
            }
            Intent::SetFailed(has_failed) => self.annotate(|index, revision| {
                if index == 0 {
                    revision.notes.has_failed = has_failed;
                }
            }),
            Intent::SetMissedVersion(has_missed_version) => {
                self.annotate(|index, revision| {
                    revision.notes.has_missed_version = has_missed_version && index == 0
                });
            }
            Intent::Release {
                header,
                version,
                rejected,
            } => self
                .state
                .releases
                .add(header, version, rejected, self.generation),
            Intent::SetOperation(operation) => self.state.releases.set_operation(operation),
            Intent::AddFailure(failure) => self.state.releases.add_failure(failure),
            Intent::EndProject if !self.state.releases.is_complete => {}
            Intent::EndProject => self.state.releases.clear(self.generation),
            Intent::Withdraw(caller) => self.withdraw(|goal| goal.caller == *caller),
            Intent::Deploy {
                revision,
                is_applied,
                name_pattern,
                numbers,
            } => {
                self.assign_manager(is_applied, name_pattern);
                self.push_revision(StoredRevision {
                    generation: self.generation,
                    ..revision.clone()
                });
                self.reset_replicas(numbers);
            }
            Intent::DeployStopped { revision, numbers } => self.deploy_stopped(revision, numbers),
            Intent::Scale(numbers) => self.scale(numbers),
            Intent::SetAll(state) => {
                self.withdraw(|_| true);
                for number in Vec::from_iter(self.state.numbers()) {
                    self.set_run_state(number, state);
                }
            }
            Intent::SetReplica(container, state) => self.set_replica(container, state),
            Intent::RemoveReplica {
                container,
                is_last_container,
                may_be_update,
            } => self.remove_replica(container, is_last_container, may_be_update),
            Intent::Remove => self.remove(),
            Intent::Record {
                adopted,
                revision,
                based_on,
            } if based_on == self.state.generation() => self.record(adopted, revision),
            Intent::Record { .. } => {}
            Intent::Observe(observation) => self.observe(observation),
        }
    }

    /// Returns the versions for a change. They then win against all earlier ones.
    const fn versions(&mut self) -> &mut Versions {
        self.state.versions.generation = self.generation;
        &mut self.state.versions
    }

    /// Calls a function with the index of each revision in the history. Its changes are no deploy, so they must not win against one.
    fn annotate(&mut self, change: impl Fn(usize, &mut StoredRevision)) {
        let versions = &mut self.state.versions;
        let before = versions.history.clone();
        for (index, revision) in versions.history.iter_mut().enumerate() {
            change(index, revision);
        }
        // If this intent has already set the generation, a higher one would cancel the goal that it has stored.
        let is_unchanged = versions.history == before;
        versions.generation += u64::from(!is_unchanged && versions.generation != self.generation);
    }

    fn limit_changes(&mut self) {
        if self.state.replicas.len() > MAX_REPLICAS_WITH_CHANGES {
            self.annotate(|_, revision| revision.notes.changes = None);
        }
    }

    fn add_goal(&mut self, goal: PendingRollout) {
        let goal = Goal::Pending(Box::new(goal));
        self.state.goals.insert(self.generation, goal);
    }

    fn withdraw(&mut self, is_meant: impl Fn(&PendingRollout) -> bool) {
        for goal in self.state.goals.values_mut() {
            if matches!(goal, Goal::Pending(rollout) if is_meant(rollout)) {
                (*goal, self.state.withdrawn_at) = (Goal::Withdrawn, self.generation);
            }
        }
        if self.state.versions.pending.as_ref().is_some_and(is_meant) {
            self.versions().pending = None;
        }
    }

    /// Begins a new history, unless the service exists with this manager.
    fn assign_manager(&mut self, is_applied: bool, name_pattern: &str) {
        if self.state.is_deployed() && self.state.is_applied() == is_applied {
            return;
        }
        if !self.state.releases.is_complete {
            self.state.releases.clear(self.generation);
            self.state.releases.is_complete = true;
        }
        let existing = BTreeSet::from_iter(self.state.numbers());
        for (number, (_, state)) in &mut self.state.replicas {
            if !existing.contains(number) {
                *state = RunState::Removed;
            }
        }
        let removed_at = match self.state.versions.history.is_empty() {
            true => self.state.removed_at(),
            false => self.generation,
        };
        let (generation, is_suspended) = (self.generation, self.state.is_suspended());
        self.state.versions = Versions {
            generation,
            removed_at,
            is_applied,
            name_pattern: name_pattern.to_owned(),
            is_suspended,
            ..Versions::default()
        };
    }

    /// Keeps all earlier revisions, because the deploy can still be undone.
    fn start_on_data(&mut self, revision: &StoredRevision) {
        let Some(current) = self.state.current().filter(|own| !own.is_same(revision)) else {
            return;
        };
        let revision = StoredRevision {
            number: current.number + 1,
            generation: self.generation,
            is_interrupted: true,
            ..revision.clone()
        };
        // The change of the history would cancel the goal.
        if let Some(Goal::Pending(goal)) = self.state.goals.values().next_back() {
            self.add_goal(PendingRollout::clone(goal));
        }
        self.versions().images_on_data = self.state.images_on_data();
        let history = &mut self.versions().history;
        *history = distinct(history);
        history.insert(0, revision);
    }

    /// Ends what [`start_on_data`](Self::start_on_data) has kept, as soon as its goal is gone.
    fn trim_history(&mut self) {
        let trimmed = distinct(&self.state.versions.history);
        if trimmed != self.state.versions.history && self.state.pending().is_none() {
            self.versions().history = trimmed;
        }
    }

    /// Makes a revision the current one. If it is that already, it keeps its number and its time.
    fn push_revision(&mut self, mut revision: StoredRevision) {
        // A restored service continues the numbers that its releases show.
        let released = self.state.releases.revisions();
        let released = released.map(|earlier| earlier.number).max();
        let last_number = revision.notes.rollback_to.and(released).unwrap_or_default();
        self.versions().images_on_data = self.state.images_on_data();
        let history = &mut self.versions().history;
        match history.first() {
            Some(current) if current.is_same(&revision) => {
                (revision.number, revision.deployed_at, revision.node) =
                    (current.number, current.deployed_at, current.node);
                revision.is_interrupted = current.is_interrupted;
                revision.notes.clone_from(&current.notes);
            }
            current => revision.number = current.map_or(last_number, |current| current.number) + 1,
        }
        revision.notes.has_missed_version = false;
        history.insert(0, revision);
        *history = distinct(history);
    }

    fn deploy_stopped(&mut self, revision: &StoredRevision, numbers: &BTreeSet<u32>) {
        let first = self.state.numbers().next();
        let state = first.and_then(|number| self.state.run_state(number));
        let mut earlier = self.state.history().iter();
        let has_run = earlier.any(|own| own.is_same(revision) && !own.notes.is_untried);
        self.push_revision(StoredRevision {
            generation: self.generation,
            ..revision.clone()
        });
        self.reset_replicas(numbers);
        // Untried revisions replace each other. They would otherwise push the last working one out of the history.
        let history = &mut self.versions().history;
        history.retain(|own| !own.notes.is_untried);
        history[0].notes.is_untried = !has_run;
        self.apply(Intent::SetAll(state.unwrap_or(RunState::Stopped(0))));
    }

    fn scale(&mut self, numbers: &BTreeSet<u32>) {
        let state = &self.state;
        let is_met = state.numbers().eq(numbers.iter().copied())
            && numbers.iter().all(|number| state.should_run(*number));
        if !is_met || state.pending().is_some() {
            self.reset_replicas(numbers);
        }
    }

    /// Replaces all replicas by running ones with these numbers. That ends each goal and a suspension.
    fn reset_replicas(&mut self, numbers: &BTreeSet<u32>) {
        let running = (self.generation, RunState::Running);
        let numbers = numbers.range(..=MAX_NUMBER);
        self.state.replicas = numbers.map(|number| (*number, running)).collect();
        self.state.reset_at = self.generation;
        self.annotate(|index, revision| revision.notes.is_untried &= index > 0);
        if self.state.versions.pending.is_some() || self.state.is_suspended() {
            let versions = self.versions();
            (versions.pending, versions.is_suspended) = (None, false);
        }
    }

    /// Leaves only a tombstone, so that no earlier copy brings the service back.
    fn remove(&mut self) {
        self.reset_replicas(&BTreeSet::new());
        self.state.versions = Versions {
            generation: self.generation,
            removed_at: self.generation,
            ..Versions::default()
        };
    }

    /// Changes a replica that should exist. Does nothing for another one.
    fn set_run_state(&mut self, number: u32, state: RunState) {
        // A repeated stop must also win against an earlier start on the other side of a partition.
        let is_due = |own| own != state || state == RunState::Stopped(0);
        if self.state.run_state(number).is_some_and(is_due) {
            self.state.replicas.insert(number, (self.generation, state));
        }
    }

    fn set_replica(&mut self, container: &dyn AnyContainer, state: RunState) {
        if state != RunState::Running {
            // Another node would otherwise finish an interrupted rollout, and so start the replica again.
            self.withdraw(|_| true);
        }
        // A replica that a deploy adds can still be rolled back. The others must all be adopted at once.
        let is_established =
            container.place() == Place::Current && Caller::of(container.labels()).is_some();
        match is_established
            && !self.state.is_suspended()
            && !container.labels().is_applied()
            && self.state.can_adopt(container)
        {
            true => self.adopt(container, state),
            false => self.set_run_state(container.number(), state),
        }
    }

    /// Also removes a replica that was not adopted yet.
    fn remove_replica(
        &mut self,
        container: &dyn AnyContainer,
        is_last_container: bool,
        may_be_update: bool,
    ) {
        let history = self.state.history().to_vec();
        self.generation = self.generation.max(container.placed_at().saturating_add(1));
        self.withdraw(|_| true);
        if container.number() <= MAX_NUMBER {
            let removed = (self.generation, RunState::Removed);
            self.state.replicas.insert(container.number(), removed);
        }
        if is_last_container && self.state.numbers().next().is_none() {
            self.remove();
            if may_be_update && !history.is_empty() && !container.labels().is_applied() {
                let config_hash = container.labels().get(labels::CONFIG_HASH).to_owned();
                self.versions().removed = Some(RemovedHistory {
                    config_hash,
                    history,
                });
            }
        }
    }

    /// Adds the replica of a container that the state [can adopt](DesiredState::can_adopt).
    fn adopt(&mut self, container: &dyn AnyContainer, state: RunState) {
        // The generation is as low as possible, so that a removal at the same time wins.
        let number = container.number();
        let earlier = self.state.replicas.get(&number);
        let after_removal = earlier.map_or(0, |(removed_at, _)| removed_at.saturating_add(1));
        let generation = container.placed_at().max(self.state.reset_at);
        let removed = self.state.versions.removed.take();
        self.assign_manager(
            container.labels().is_applied(),
            &name_pattern(container.replica(), number),
        );
        if let Some(removed) = removed
            && removed.config_hash == container.labels().get(labels::CONFIG_HASH)
            && Caller::of(container.labels())
                .is_some_and(|caller| caller.kind == CallerKind::Anonymous)
        {
            self.versions().history = removed.history;
        }
        let entry = (generation.max(after_removal), state);
        self.state.replicas.insert(number, entry);
    }

    fn record(
        &mut self,
        adopted: &[&ContainerSummary],
        revision: Option<(&StoredRevision, &ContainerSummary)>,
    ) {
        for known in adopted {
            match known.is_stopped_by_command() {
                true => self.adopt(*known, RunState::Stopped(0)),
                false => self.adopt(*known, RunState::Running),
            }
        }
        if let Some((revision, source)) = revision {
            let pattern = name_pattern(source.replica(), source.number());
            self.assign_manager(source.labels().is_applied(), &pattern);
            let current = self.state.current();
            if current.is_some_and(|own| own.is_same(revision)) {
                // `compose scale` only gives the revision a later template, so it must not win against a deploy.
                self.generation = self.state.versions.generation + 1;
            }
            self.versions().name_pattern = pattern;
            self.push_revision(revision.clone());
        }
        if self.state.is_suspended() {
            self.versions().is_suspended = false;
        }
    }

    fn observe(&mut self, observation: Observation<'_>) {
        match observation {
            Observation::Completed(number) => {
                self.replace_run_state(number, RunState::Running, RunState::Completed);
            }
            Observation::Resumed(number) => {
                self.replace_run_state(number, RunState::Completed, RunState::Running);
            }
            Observation::Containers(containers) => self.drop_pruned_replicas(containers),
            Observation::EarlierCopy(earlier) => self.note_overruled(earlier),
            Observation::Job(id) => {
                let log = &mut self.state.releases;
                for entry in &mut log.entries {
                    let revision = &mut entry.version.revision;
                    if revision.id == id && !revision.notes.is_job {
                        (revision.notes.is_job, log.generation) = (true, log.generation + 1);
                    }
                }
            }
            Observation::HasProject(true) => self.add_first_release(),
            Observation::HasProject(false) if self.state.releases.is_complete => {
                self.state.releases.clear(0)
            }
            Observation::HasProject(false) => {}
            Observation::Bypassed if self.state.is_suspended() => {}
            Observation::Bypassed => {
                let history = self.state.history().to_vec();
                self.reset_replicas(&BTreeSet::new());
                let versions = self.versions();
                (versions.history, versions.is_suspended) = (history, true);
            }
        }
    }

    /// Makes the version that runs the first release, if the service has no log of releases.
    fn add_first_release(&mut self) {
        if !self.state.releases.is_complete
            && let Some(version) = self.state.version()
        {
            let header = ReleaseHeader {
                number: 1,
                deployed_at: version.revision.deployed_at,
                node: version.revision.node,
                kind: ReleaseKind::Deploy(None),
            };
            self.state.releases.add(&header, Some(&version), None, 0);
        }
    }

    /// Uses the lowest possible generation, so that each concurrent command wins.
    fn replace_run_state(&mut self, number: u32, old: RunState, new: RunState) {
        if let Some((generation, state)) = self.state.replicas.get_mut(&number)
            && *state == old
        {
            (*generation, *state) = (generation.saturating_add(1), new);
        }
    }

    /// Drops the replicas of Compose that have ended and have no container, so that the projects of CI jobs do not pile up.
    fn drop_pruned_replicas(&mut self, containers: &[&ContainerSummary]) {
        let state = &mut self.state;
        if self.generation > state.removed_at().saturating_add(UPDATE_TIME)
            && state.versions.removed.take().is_some()
        {
            state.versions.generation += 1;
        }
        if !state.exists() || state.pending().is_some() {
            return;
        }
        let absent = state.absent(containers.iter().map(|known| known.number()));
        for number in Vec::from_iter(absent.filter(|_| !state.is_applied())) {
            if let Some((_, run_state)) = state.replicas.get_mut(&number)
                && *run_state != RunState::Running
            {
                *run_state = RunState::Removed;
            }
        }
        if containers.is_empty() && state.numbers().next().is_none() {
            self.generation = state.next_generation(0);
            self.remove();
        }
    }

    /// Notes the current revision of an `earlier` copy as overruled, if the winner has not known it.
    fn note_overruled(&mut self, earlier: &DesiredState) {
        let state = &mut self.state;
        let (Some(lost), Some(current)) = (earlier.current(), state.current()) else {
            return;
        };
        let has_its_number =
            |other: &StoredRevision| other.number == lost.number && !other.is_same(lost);
        let was_unknown =
            current.number < lost.number || state.history().iter().any(has_its_number);
        // An interrupted revision also leaves the history if it has not started.
        if was_unknown
            && !current.is_same(lost)
            && !lost.is_interrupted
            && earlier.versions.generation > state.removed_at()
        {
            state.overruled = Some((state.versions.generation, lost.clone()));
        }
    }
}

/// Returns the latest revisions of a history, each of them once.
fn distinct(history: &[StoredRevision]) -> Vec<StoredRevision> {
    let mut ids = BTreeSet::new();
    let first = history
        .iter()
        .filter(|revision| ids.insert((&revision.id, revision.variant)));
    first.take(Revision::MAX_KEPT).cloned().collect()
}
