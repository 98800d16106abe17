//! Whose log a log is, and whether it has ended with its project.

use std::time::{Duration, SystemTime};

use arpanet_core::NodeAddr;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::docker::labels;
use crate::inventory::desired::copies::removal_mark;
use crate::model::job::COMPOSE_REVISION;
use crate::model::{
    AnyContainer, ContainerSummary, DesiredState, DesiredStates, Place, ServiceId,
    split_temporary_of,
};

/// The log of one container, without its lines.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Log {
    /// The id of its container, or that of an [excerpt](super::excerpts).
    pub(crate) id: String,
    /// `PROJECT/SERVICE`.
    pub(crate) service: String,
    pub(crate) replica: String,
    /// The node on which the container ran.
    pub(crate) node: NodeAddr,
    /// See [`AnyContainer::revision`].
    pub(crate) revision: String,
    /// The number of that revision. A history has only the latest ones.
    pub(crate) number: Option<u64>,
    /// See [`AnyContainer::placed_at`]. With the replica, it identifies a container and its excerpts.
    pub(crate) placed_at: u64,
    pub(crate) is_applied: bool,
    /// Whether it belongs to the service API, and a node of version 0.1.6 can remove its project without a [`removal_mark`].
    pub(crate) ends_with_service: bool,
    pub(crate) is_command: bool,
    /// Whether it is the run of a job, which has the revision that is current at its start.
    pub(crate) is_job: bool,
    /// Whether the container was rolled back. For an excerpt, it can also have crashed.
    pub(crate) has_failed: bool,
    pub(crate) is_excerpt: bool,
    /// No line is earlier.
    pub(crate) first: SystemTime,
    /// No line is later. `None` while the container exists, or its log is being copied.
    pub(crate) last: Option<SystemTime>,
    /// The lines of an excerpt that a node of version 0.1.6 has sent.
    #[serde(skip)]
    pub(crate) lines: Option<Bytes>,
}

impl Log {
    /// Returns `None` for a container outside of a project.
    pub(super) fn of(
        container: &dyn AnyContainer,
        node: NodeAddr,
        created: SystemTime,
    ) -> Option<Self> {
        let (name, all_labels) = (container.name(), container.labels());
        let service = match all_labels.is_command() {
            true => ServiceId::declared(all_labels)?,
            false => ServiceId::of(name, all_labels),
        };
        service.project().filter(|project| !project.is_empty())?;
        let replica = split_temporary_of(name, all_labels)
            .map_or(container.replica().as_str(), |(_, replica)| replica);
        let is_move = container
            .generation()
            .is_some_and(|own| own.order.is_move());
        Some(Self {
            id: container.id().to_string(),
            service: service.to_string(),
            replica: replica.trim_end_matches(labels::ASIDE_SUFFIX).to_owned(),
            node,
            revision: container.revision(),
            number: None,
            placed_at: container.placed_at(),
            is_applied: all_labels.is_applied()
                && all_labels.get(labels::CONFIG_HASH) != COMPOSE_REVISION,
            ends_with_service: all_labels.is_applied(),
            is_command: all_labels.is_command(),
            is_job: all_labels.job().is_some(),
            has_failed: container.place() == Place::Failed && !is_move,
            is_excerpt: false,
            first: created,
            last: None,
            lines: None,
        })
    }

    /// Same as [`of`](Self::of), for a container of an inventory.
    pub(crate) fn of_summary(known: &ContainerSummary, node: NodeAddr) -> Option<Self> {
        let created = Duration::from_secs(known.created.try_into().unwrap_or_default());
        Self::of(known, node, SystemTime::UNIX_EPOCH + created)
    }

    pub(super) fn project(&self) -> &str {
        self.service.split('/').next().unwrap_or_default()
    }

    /// Sets the number of its revision, unless it has one, or the history of its service lacks that revision.
    /// A container that was rolled back gets none, even if the same deploy succeeds later.
    pub(crate) fn find_number(&mut self, states: &DesiredStates) {
        if self.has_failed && !self.is_excerpt {
            return;
        }
        let history = states.get(&self.service).into_iter();
        let mut history = history.flat_map(DesiredState::history);
        let found = history.find(|revision| match self.is_job {
            true => revision.generation <= self.placed_at,
            false => revision.id == self.revision,
        });
        self.number = self.number.or(found.map(|revision| revision.number));
    }

    /// Whether its container has this name. The name of a command also counts without its random end.
    pub(crate) fn is_named(&self, name: &str) -> bool {
        let start = self.replica.rsplit_once('-').map(|(start, _)| start);
        self.replica == name || (self.is_command && start == Some(name))
    }

    /// Whether it can have a line between two times.
    pub(crate) fn overlaps(&self, since: Option<SystemTime>, until: Option<SystemTime>) -> bool {
        until.is_none_or(|until| self.first <= until)
            && self.last.is_none_or(|last| Some(last) >= since)
    }

    /// See [`is_removed`].
    pub(crate) fn is_removed(&self, states: &DesiredStates) -> bool {
        let created = self.first.duration_since(SystemTime::UNIX_EPOCH);
        let time = match self.placed_at {
            0 => created.unwrap_or_default().as_nanos().try_into(),
            time => Ok(time),
        };
        // A failed first `up` leaves logs without any tombstone. They are not for a customer who gets that name.
        let services = || {
            states
                .values()
                .filter(|own| own.project() == self.project() && own.keeps_project())
        };
        let has_other_manager = !self.is_applied
            && services().next().is_some()
            && services().all(DesiredState::is_applied);
        has_other_manager
            || is_removed(
                states,
                &self.service,
                time.unwrap_or(0),
                self.ends_with_service,
            )
    }
}

/// A project, or one of its services.
#[derive(Debug, Clone, derive_more::Display)]
pub(crate) struct Scope(pub(crate) String);

impl Scope {
    pub(crate) fn project(&self) -> &str {
        self.0.split('/').next().unwrap_or_default()
    }

    pub(crate) fn service(&self) -> Option<ServiceId> {
        self.0.contains('/').then(|| ServiceId::from_name(&self.0))
    }

    pub(crate) fn has(&self, service: &str) -> bool {
        service == self.0 || service.split('/').next() == Some(&self.0)
    }
}

/// Whether what a service has produced at a time, in nanoseconds since 1970, has ended with its project, or by the call `remove`.
///
/// This follows from tombstones. So it also holds on a node that was down at the removal, and after another customer has got the name.
/// Compose and rollbacks also remove services, so a service's own tombstone counts only if nothing of its project has lasted, or with `ends_with_service`.
pub(crate) fn is_removed(
    states: &DesiredStates,
    service: &str,
    time: u64,
    ends_with_service: bool,
) -> bool {
    let (project, name) = service.split_once('/').unwrap_or_default();
    let is_later = |name: &str| states.get(name).is_some_and(|own| own.removed_at() > time);
    let has_lasted = |own: &DesiredState| {
        // An updater has removed the last container, and the history has returned with the next one.
        let has_returned =
            (own.history().last()).is_some_and(|first| first.generation < own.removed_at());
        let is_continuous = !own.exists() || own.removed_at() <= time || has_returned;
        own.project() == project && own.keeps_project() && is_continuous
    };
    let marks = ["", name].map(|name| removal_mark(project, name).to_string());
    marks.iter().any(|mark| is_later(mark))
        || (is_later(service) && (ends_with_service || !states.values().any(has_lasted)))
}
