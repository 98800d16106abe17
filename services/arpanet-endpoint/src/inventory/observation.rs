//! Describes a container of the local engine for the other nodes. Without I/O.

use std::collections::BTreeSet;
use std::sync::Arc;

use arpanet_core::application::{Cause, ServingState};
use arpanet_core::health::ContainerHealth;
use arpanet_core::{NodeAddr, label};
use serde_json::Value;
use time::OffsetDateTime;

use super::downtime::Downtime;
use crate::docker::{Container, Labels, is_user_network, labels};
use crate::model::{
    AnyContainer, Condition, ContainerSummary, Data, Defect, Details, Generation, Order, Place,
};
use crate::model::{
    CopiedFiles, NetworkNames, OriginalRequest, Runs, UrlClaim, networks_of_labels,
};

/// The limits of a summary, so that it fits into a record.
const MAX_LABEL_BYTES: usize = 600;
const MAX_ALL_LABEL_BYTES: usize = 8_000;
const MAX_NETWORKS: usize = 32;
const MAX_DATA_BYTES: usize = 2_000;
/// The labels that a summary leaves out, because they are long, can be secret, or are added in a normal form.
#[rustfmt::skip]
const OMITTED_LABELS: [&str; 18] = [
    label::PLACEMENT, label::SERVICE, label::FORMER_ADDRESSES, labels::GENERATION, labels::SPEC, labels::FILES, labels::REQUEST, labels::SIDECARS, labels::CRASH,
    label::URL, label::URLS, label::CADDY, label::PROTOCOL, label::STICKY, label::BACKUP_PAUSE, label::BACKUP_DUMP, label::BACKUP_LOAD, label::BACKUP_EXCLUDE,
];
/// The labels that only volumes have.
const VOLUME_LABELS: [&str; 2] = [labels::VOLUME, labels::TRANSFER];

/// What the publisher knows about a container.
#[derive(Debug)]
pub(super) struct Observation<'a> {
    pub(super) node: NodeAddr,
    pub(super) listed: &'a Container,
    /// `None` unless it [needs one](needs_inspection).
    pub(super) inspected: Option<&'a Container>,
    pub(super) aliases: NetworkNames,
    pub(super) health: Option<&'a ContainerHealth>,
    /// Whether a deploy has found it ready. After a renaming, `health` is that of another container for a moment.
    pub(super) is_marked_ready: bool,
    pub(super) is_drained: bool,
    /// Whether it gets an address in the cluster.
    pub(super) has_address: bool,
    /// The time of the last command that has stopped it, in nanoseconds since 1970.
    pub(super) stopped_at: Option<i64>,
    /// Whether a client has just stopped it, although it was not running. Engines send no event for that.
    pub(super) is_dismissed: bool,
    /// Whether no command will request its first start any more.
    pub(super) is_abandoned: bool,
    /// See [`Details::has_exited`].
    pub(super) has_exited: bool,
    pub(super) is_crash_loop: bool,
    pub(super) runs: Runs,
    pub(super) previous: Option<&'a ContainerSummary>,
    /// Whether its events can have been missed.
    pub(super) is_first_list: bool,
    pub(super) downtime: Option<&'a Downtime>,
}

/// Whether the list lacks something that decides the state of a container.
pub(super) fn needs_inspection(
    listed: &Container,
    previous: Option<&ContainerSummary>,
    follows_downtime: bool,
) -> bool {
    // Most servers exit with 0 when their engine stops them.
    let can_be_interrupted = previous.is_some_and(ContainerSummary::is_interrupted)
        || (follows_downtime && previous.is_none_or(|old| old.state() != ServingState::Stopped));
    !listed.is_running()
        && (listed.exit_code() != Some(0) || can_be_interrupted)
        && (listed.service().is_some() || listed.labels().job().is_some())
}

impl Observation<'_> {
    /// `cluster_networks` are the names of the engine's networks that have the driver of arpanet2.
    pub(super) fn summarize(&self, cluster_networks: &BTreeSet<String>) -> ContainerSummary {
        let (listed, mut data) = (self.listed, self.listed.data());
        let (first, mut bytes) = (data.first().map(Data::to_string), 0);
        data.retain(|data| {
            bytes += data.name.len() + 32;
            bytes <= MAX_DATA_BYTES
        });
        let networks = (listed.networks()).filter_map(|name| cluster_networks.get(name).cloned());
        let networks = networks.chain(networks_of_labels(listed.labels()).take(MAX_NETWORKS));
        let created = listed.json["Created"].as_i64().unwrap_or_default();
        let condition = self.condition();
        // The events of a stop can precede this agent. A job then counts as stopped unless it has exited with 0.
        let has_stop = self.stopped_at.is_some()
            || self.is_dismissed
            || listed.exit_code().is_some_and(|code| code != 0);
        let was_stopped_by_command = (self.previous).is_some_and(|old| old.is_stopped_by_command());
        let is_stopped_by_command = condition.state == ServingState::Stopped
            && ((has_stop && !self.has_exited) || was_stopped_by_command);
        let same_run = (self.previous)
            .filter(|old| listed.is_running() && old.runs().started_at() == self.runs.started_at());
        ContainerSummary {
            id: listed.id().to_owned(),
            name: listed.name().to_owned(),
            image: OriginalRequest::of(listed.labels())
                .image
                .filter(|name| name.len() <= MAX_LABEL_BYTES)
                .unwrap_or_else(|| listed.image_name().to_owned()),
            created,
            is_running: listed.is_running(),
            labels: summary_labels(listed.labels()).into(),
            details: Some(Details {
                condition,
                is_stopped_by_command,
                is_drained: self.is_drained,
                is_local: self.is_local(),
                routing: listed.routing_version(),
                urls: UrlClaim::of(listed.labels())
                    .filter(|_| listed.is_placed())
                    .map(Arc::new),
                closed_port: same_run.and_then(|old| old.closed_port().cloned()),
                is_restoring: !listed.is_running()
                    && self.previous.is_some_and(ContainerSummary::is_restoring),
                finished: self.finished(),
                has_exited: self.has_exited,
                runs: self.runs,
                networks: networks.filter(|_| first.is_some()).collect(),
                aliases: self.aliases.clone(),
                file_source: CopiedFiles::source_of(listed, self.node),
                copy_failure: self.previous.and_then(|old| old.copy_failure().cloned()),
                data,
                has_host_data: first.is_none() && listed.stores_data(),
                rank: created.saturating_mul(1000),
                protection: self.previous.and_then(|old| old.protection().cloned()),
                gaps: self.previous.map(|old| old.gaps()).unwrap_or_default(),
            }),
            data: first,
        }
    }

    fn is_local(&self) -> bool {
        let (listed, mut networks) = (self.listed, self.listed.networks());
        !listed.is_placed()
            && !self.has_address
            && listed.unit().project().is_some()
            && networks.any(|name| is_user_network(name))
    }

    /// A failed start does not change the time of the last end, so it gets a mark.
    fn finished(&self) -> String {
        match self.inspected {
            Some(end) if end.start_error().is_empty() => end.finished_at().to_owned(),
            Some(end) => format!("{} failed", end.finished_at()),
            None => String::new(),
        }
    }

    fn condition(&self) -> Condition {
        let previous = self.previous.and_then(|old| old.details.as_ref());
        let had_crashed = previous.is_some_and(|old| old.condition.state == ServingState::Crashed);
        // A condition holds until the container has run again.
        let unchanged = previous.filter(|old| old.finished == self.finished());
        let unchanged = unchanged.map(|old| &old.condition);
        let is_stopped =
            self.is_dismissed || unchanged.is_some_and(|old| old.state == ServingState::Stopped);
        let Some(inspected) = self.inspected.filter(|_| !is_stopped) else {
            return self.condition_in_list();
        };
        let is_interrupted = unchanged == Some(&Condition::interrupted())
            || (self.downtime).is_some_and(|time| time.has_interrupted(inspected));
        match Defect::of(inspected, false) {
            Some(Defect::Exited(_)) if is_interrupted => Condition::interrupted(),
            Some(defect) if !self.has_ended_on_purpose(inspected, defect) => defect.condition(),
            // It has started since the list, and its event is on the way.
            None if inspected.is_running() => Condition::new(ServingState::Created),
            None if let Some(crash) = self.earlier_crash() => crash,
            None if !self.has_moved_stopped() => match self.is_abandoned || had_crashed {
                true => Condition::caused(ServingState::Crashed, Cause::Interrupted),
                false => Condition::new(ServingState::Created),
            },
            _ => Condition::new(ServingState::Stopped),
        }
    }

    fn condition_in_list(&self) -> Condition {
        let fails_check = matches!(self.health, Some(ContainerHealth::Failing { .. }));
        let has_passed = self.is_marked_ready || self.health == Some(&ContainerHealth::Passing);
        // After a reboot, the engine does not know that the checks of the label have yet to pass.
        let was_starting = (self.previous).is_some_and(|old| old.state() == ServingState::Starting);
        // A member must not count as ready early, because another member would then stop.
        let awaits_checks = self.has_address
            && (was_starting || self.listed.labels().membership().is_some())
            && match self.health {
                None => self.listed.labels().is_set(label::CHECK),
                Some(health) => matches!(health, ContainerHealth::Starting { .. }),
            };
        match Defect::of(self.listed, fails_check) {
            _ if !self.listed.is_running() => Condition::new(ServingState::Stopped),
            Some(defect) => defect.condition(),
            None if self.is_crash_loop => Defect::Restarting(0).condition(),
            None if (self.listed.has_health("starting") || awaits_checks) && !has_passed => {
                Condition::new(ServingState::Starting)
            }
            None => Condition::new(ServingState::Running),
        }
    }

    fn earlier_crash(&self) -> Option<Condition> {
        let crash = self.listed.labels().decode(labels::CRASH);
        crash.filter(|_| self.listed.is_placed() && self.listed.place() == Place::Current)
    }

    fn has_moved_stopped(&self) -> bool {
        let order = self.listed.generation().map(|generation| generation.order);
        order == Some(Order::MoveStopped) && self.listed.place() == Place::Current
    }

    /// Engines do not report whether a command has stopped a container, except by an event.
    fn has_ended_on_purpose(&self, inspected: &Container, defect: Defect) -> bool {
        let started = inspected.started_at();
        let started = started.map_or(0, OffsetDateTime::unix_timestamp_nanos);
        // For a container that ended before any agent followed it, the exit code must do.
        let is_unknown = |old: &ContainerSummary| old.details.is_none() && !old.is_running;
        let is_unobserved = self.is_first_list && self.previous.is_none_or(is_unknown);
        let is_by_command = (is_unobserved && defect.can_be_stop())
            || self.stopped_at.is_some_and(|at| i128::from(at) >= started)
            // The engine would otherwise have started it again.
            || inspected.settings().restarts_always();
        let has_ended = !inspected.is_running() && defect != Defect::NotStarted;
        has_ended && (is_by_command || inspected.exit_code() == Some(0))
    }
}

/// Selects the labels that Compose and the endpoint need. Others can be large or secret, and an image can add any number of them.
pub(super) fn summary_labels(labels: Labels<'_>) -> Value {
    let mut bytes = 0;
    let names = labels::READ.iter().chain(&VOLUME_LABELS).copied();
    let names = names.filter(|name| labels.has(name) && !OMITTED_LABELS.contains(name));
    let selected = names.filter_map(|name| {
        let value = &labels.0[name];
        let size = Some(name.len() + value.to_string().len());
        bytes += size.filter(|size| *size <= MAX_LABEL_BYTES)?;
        (bytes <= MAX_ALL_LABEL_BYTES).then(|| (name, value.clone()))
    });
    let service = labels.service().map(|name| (label::SERVICE, name.into()));
    let generation = Generation::of(labels).map(|own| (labels::GENERATION, own.to_label().into()));
    selected.chain(service).chain(generation).collect()
}
