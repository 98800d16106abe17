//! The operations of a project that have added no release: an open one, and the failed ones.
//!
//! As with the [releases](super::releases), each service stores its own part.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::deployment::{FailedDeploy, Release};
use serde::{Deserialize, Serialize};

use super::{DesiredState, DesiredStates, Project, ReleaseKind, ReleaseLog};
use crate::model::inventory::is_default;
use crate::model::{Caller, ServiceId};

/// An operation that has not ended. If its caller ends first, another node ends it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OpenOperation {
    pub caller: Caller,
    pub kind: OperationKind,
    /// The number of replicas that the service had before a `compose up`. It is 0 if that is unknown.
    #[serde(default, skip_serializing_if = "is_default")]
    pub replicas: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OperationKind {
    /// A `compose up` that has begun to start its containers.
    Up,
    /// The return to the current release, after a failure.
    Undo,
    /// The rollback of the project to the release with the number `to`.
    Rollback {
        to: u64,
        confirm_data: bool,
        image_only: bool,
    },
}

/// A failed deploy, with the change of one service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Failure {
    /// The time in nanoseconds since 1970. All services of one deploy have the same value.
    pub id: u64,
    /// The number of the release that was current when the deploy began.
    pub release: u64,
    /// Whether it is an `apply`, which concerns no other service.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_apply: bool,
    /// The name that an `apply` has given its release.
    #[serde(default, skip_serializing_if = "is_default")]
    pub release_name: Option<String>,
    pub deploy: FailedDeploy,
}

impl ReleaseLog {
    pub const fn operation(&self) -> Option<&OpenOperation> {
        self.operation.as_ref()
    }

    pub(super) fn set_operation(&mut self, operation: Option<&OpenOperation>) {
        if self.operation() != operation {
            self.operation = operation.cloned();
            self.note_change();
        }
    }

    pub(super) fn add_failure(&mut self, failure: &Failure) {
        self.failures.insert(0, failure.clone());
        self.failures.truncate(Release::MAX_KEPT);
        self.note_change();
    }

    /// Raises the generation as little as possible, so that a release on the other side of a partition wins.
    const fn note_change(&mut self) {
        self.generation += 1;
        self.is_complete = true;
    }
}

/// Returns the latest failed deploy of each project that has got no release since.
pub fn failed_deploys(states: &DesiredStates) -> BTreeMap<String, FailedDeploy> {
    let with_failures = (states.values()).filter(|state| !state.releases.failures.is_empty());
    let names = BTreeSet::from_iter(with_failures.map(DesiredState::project));
    let of_project = |name: &str| {
        let own = states.iter().filter(|(_, state)| state.project() == name);
        let own = own.map(|(service, state)| (service.clone(), state.clone()));
        Some((name.to_owned(), Project(own.collect()).last_failure()?))
    };
    names.into_iter().filter_map(of_project).collect()
}

impl Project {
    /// Returns the latest failure, unless a deploy has succeeded since. That can also continue the current release.
    fn last_failure(&self) -> Option<FailedDeploy> {
        let (current, latest) = (
            *self.headers().first()?,
            self.failures().into_iter().next()?,
        );
        let is_last = Some(latest.release) == self.current_release()
            && (latest.release_name.is_none() || latest.deploy.failed_at >= current.deployed_at);
        is_last.then_some(latest.deploy)
    }

    /// Returns the number of the current release, or `None` if the project has none, or has ended.
    pub fn current_release(&self) -> Option<u64> {
        let exists = self.values().any(DesiredState::exists);
        Some(self.headers().first().filter(|_| exists)?.number)
    }

    /// Iterates over the services that an open operation concerns.
    pub fn operations(&self) -> impl Iterator<Item = (&DesiredState, &OpenOperation)> {
        self.values()
            .filter_map(|state| Some((state, state.releases.operation()?)))
    }

    /// Returns the last failures with all their services. The latest one is first.
    fn failures(&self) -> Vec<Failure> {
        let mut by_id = BTreeMap::<u64, Failure>::new();
        for part in self.values().flat_map(|state| &state.releases.failures) {
            by_id
                .entry(part.id)
                .and_modify(|whole| whole.deploy.services.extend(part.deploy.services.clone()))
                .or_insert_with(|| part.clone());
        }
        by_id.into_values().rev().take(Release::MAX_KEPT).collect()
    }

    pub(super) fn failed_deploys_after(&self, release: u64) -> Vec<FailedDeploy> {
        let failures = self.failures().into_iter();
        failures
            .filter(|failure| failure.release == release)
            .map(|failure| failure.deploy)
            .collect()
    }

    /// Whether a deploy has failed since the current release. An `apply` that would have continued this release does not count.
    pub fn has_failed_deploy(&self) -> bool {
        let Some(&current) = self.headers().first() else {
            return false;
        };
        self.failures().into_iter().any(|failure| {
            let would_continue = failure.release_name.is_some()
                && current.kind == ReleaseKind::Deploy(failure.release_name);
            failure.release == current.number && !would_continue
        })
    }

    /// Whether the last deploy that could have changed a service has failed.
    pub fn has_failed_deploy_of(&self, service: &ServiceId) -> bool {
        let Some(state) = self.get(&service.to_string()) else {
            return false;
        };
        if state.is_applied() {
            let deployed_at = state.current().map_or(0, |current| current.generation);
            let mut failures = state.releases.failures.iter();
            return failures.any(|failure| failure.id > deployed_at);
        }
        let current = self.current_release();
        let mut failures = self.failures().into_iter();
        failures.any(|failure| !failure.is_apply && Some(failure.release) == current)
    }
}

impl DesiredState {
    /// Whether the current revision [has missed a version](super::RevisionNotes::has_missed_version).
    pub fn has_missed_version(&self) -> bool {
        self.current()
            .is_some_and(|own| own.notes.has_missed_version)
    }

    /// Whether the service should run a revision whose deploy has failed, and which no release has.
    pub fn keeps_failed_revision(&self) -> bool {
        self.version().is_some_and(|version| {
            version.revision.notes.has_failed
                && !self.releases.is_latest(Some(&version))
                && !self.is_job(&version.revision)
                && !self.is_stopped()
        })
    }
}
