//! Compares the containers of a service with its desired state.

use arpanet_core::application::ServingState;

use super::{DesiredState, MAX_NUMBER, RunState, StoredRevision};
use crate::model::{AnyContainer, Caller, CallerKind, ContainerSummary, Place};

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
    /// It runs, although a command has stopped its replica.
    Running(&'a ContainerSummary),
    /// Its replica should not exist.
    Surplus(&'a ContainerSummary),
}

impl ContainerSummary {
    /// Whether it has the name of its replica, and neither a suffix nor a temporary name.
    pub(crate) fn has_replica_name(&self) -> bool {
        self.place() == Place::Current && self.predecessor().is_none()
    }
}

impl DesiredState {
    /// Whether an `apply` has created a container after the last change of this state, which can be from a restored disk.
    pub fn predates(&self, container: &dyn AnyContainer) -> bool {
        let is_of_call =
            Caller::of(container.labels()).is_some_and(|caller| caller.kind == CallerKind::Api);
        is_of_call && self.pending().is_none() && container.placed_at() > self.generation()
    }

    /// Whether a container is a further replica that a client has created, and not one that was removed.
    pub fn can_adopt(&self, container: &dyn AnyContainer) -> bool {
        let (number, versions) = (container.number(), &self.versions);
        let removed_at = self
            .replicas
            .get(&number)
            .map_or(self.reset_at, |(generation, _)| *generation);
        let is_first_state =
            self.reset_at == 0 && versions.history.is_empty() && self.pending().is_none();
        // The service API stores its replicas itself.
        let is_eligible = is_first_state
            || !container.labels().is_applied()
            || container.is_from_client()
            || self.predates(container);
        let is_new = versions.is_suspended || (is_eligible && container.placed_at() >= removed_at);
        (1..=MAX_NUMBER).contains(&number) && self.run_state(number).is_none() && is_new
    }

    /// Returns the current revision and an earlier one on the same data, if a spec with this revision id or image means the earlier one.
    ///
    /// The image counts, too, because a PaaS often changes a variable in each spec.
    pub fn find_earlier_on_data(
        &self,
        id: Option<&str>,
        image_id: &str,
    ) -> Option<(&StoredRevision, &StoredRevision)> {
        let (current, all_earlier) = self.history().split_first()?;
        let is_meant = |earlier: &&StoredRevision| {
            earlier.id != current.id
                && (Some(&*earlier.id) == id
                    || (earlier.image_id == image_id && image_id != current.image_id))
        };
        let earlier = all_earlier.iter().find(is_meant)?;
        (current.has_data && earlier.has_data).then_some((current, earlier))
    }

    /// Compares the service with all its containers. A replica that is being replaced has no difference.
    pub fn compare<'a>(&self, containers: &[&'a ContainerSummary]) -> Vec<Difference<'a>> {
        let numbers = containers.iter().map(|known| known.number());
        let mut differences = Vec::from_iter(self.missing(numbers).map(Difference::Missing));
        let has_goal = self.pending().is_none()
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
                Some(RunState::Stopped(_)) if is_managed && known.is_running => {
                    Some(Difference::Running(known))
                }
                Some(_) => None,
            });
        }
        differences
    }
}

impl StoredRevision {
    /// Whether a container has started another revision on its data since this one was deployed.
    pub fn is_superseded_on_data(&self, container: &ContainerSummary) -> bool {
        container.data.is_some()
            && container.revision() != self.id
            && container.placed_at() > self.generation
            && container.place() != Place::Failed
            && !container.is_unstarted()
    }
}
