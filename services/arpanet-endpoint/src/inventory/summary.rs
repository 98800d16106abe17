//! Describes a container of the local engine for the other nodes. Without I/O.

use std::collections::BTreeSet;

use arpanet_core::application::{ServingState, reason};
use arpanet_core::health::ContainerHealth;
use arpanet_core::label;
use arpanet_core::runtime::NetRequest;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::data::{Data, DataKind, data_of};
use crate::json::Json;
use crate::relocation::Protection;
use crate::removals::is_running;
use crate::replacement::{Generation, Order, Place};
use crate::{labels, mounts};

/// The limits of a summary, so that it fits into a record.
const MAX_LABELS: usize = 23;
const MAX_LABEL_BYTES: usize = 600;
const MAX_DATA_BYTES: usize = 2_000;
/// The exit codes after SIGINT, SIGKILL and SIGTERM.
const SIGNAL_EXIT_CODES: [i64; 3] = [130, 137, 143];

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ContainerSummary {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) image: String,
    /// Seconds since 1970.
    pub(crate) created: i64,
    /// As in an inspection, this includes paused and restarting containers.
    pub(crate) is_running: bool,
    pub(crate) labels: Value,
    /// A description of its first data. `None` for a stateless container.
    pub(crate) data: Option<String>,
    /// `None` from a node of version 0.1.2.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) details: Option<Details>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Details {
    pub(crate) state: ServingState,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) reason: Option<String>,
    /// Identifies the end of the run to which the state refers.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) finished: String,
    /// Of a very long list, only the start.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) data: Vec<Data>,
    /// Its cluster networks, if it has data.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) networks: BTreeSet<String>,
    /// Among duplicates, the container with the lowest [rank](crate::duplicates::Ranking::rank) is established.
    #[serde(rename = "since")]
    pub(crate) rank: i64,
    /// `None` unless failover was requested for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) protection: Option<Protection>,
}

/// What the publisher knows about a container.
#[derive(Debug)]
pub(super) struct Observation<'a> {
    pub(super) listed: &'a Value,
    /// Null unless [`needs_inspection`].
    pub(super) inspected: &'a Value,
    pub(super) health: Option<&'a ContainerHealth>,
    /// The time of the last command that has stopped it, in nanoseconds since 1970.
    pub(super) stopped_at: Option<i64>,
    /// Whether a client has just stopped it, although it was not running. Engines send no event for that.
    pub(super) is_dismissed: bool,
    /// Whether it has had enough time for its first start.
    pub(super) is_overdue: bool,
    pub(super) previous: Option<&'a ContainerSummary>,
    /// Whether its events can have been missed.
    pub(super) is_first_list: bool,
}

/// Whether the list lacks something that decides the state of a container.
pub(super) fn needs_inspection(listed: &Value) -> bool {
    !is_running(listed)
        && !listed["Status"].text().starts_with("Exited (0)")
        && labels::service("", &listed["Labels"]).is_some()
}

impl Observation<'_> {
    /// `cluster_networks` are the names of the engine's networks that have the driver of arpanet2.
    pub(super) fn summarize(&self, cluster_networks: &BTreeSet<String>) -> ContainerSummary {
        let (listed, all_labels) = (self.listed, &self.listed["Labels"]);
        let mut data = data_of(&mounts::listed(listed), all_labels);
        let (first, mut bytes) = (data.first().map(Data::to_string), 0);
        data.retain(|it| {
            bytes += it.name.len() + 32;
            bytes <= MAX_DATA_BYTES
        });
        let networks = listed["NetworkSettings"]["Networks"].entries();
        let networks = networks.filter_map(|it| cluster_networks.get(it.0).cloned());
        let networks = networks.chain(networks_of_labels(all_labels));
        let (state, reason) = self.state();
        let created = listed["Created"].as_i64().unwrap_or_default();
        ContainerSummary {
            id: listed["Id"].text().to_owned(),
            name: labels::container_name(listed).to_owned(),
            image: listed["Image"].text().to_owned(),
            created,
            is_running: is_running(listed),
            labels: summary_labels(all_labels),
            details: Some(Details {
                state,
                reason,
                finished: self.finished(),
                networks: networks.filter(|_| first.is_some()).collect(),
                data,
                rank: created.saturating_mul(1000),
                protection: self
                    .previous
                    .and_then(ContainerSummary::protection)
                    .cloned(),
            }),
            data: first,
        }
    }

    /// A failed start does not change the time of the last end.
    fn finished(&self) -> String {
        let end = &self.inspected["State"];
        let failure = if end["Error"].text().is_empty() {
            ""
        } else {
            " failed"
        };
        format!("{}{failure}", end["FinishedAt"].text())
    }

    fn state(&self) -> (ServingState, Option<String>) {
        let (status, end) = (self.listed["Status"].text(), &self.inspected["State"]);
        let failure = |state, reason: &str| (state, Some(reason.to_owned()));
        let previous = self.previous.and_then(|it| it.details.as_ref());
        let was_stopped = previous
            .is_some_and(|it| it.state == ServingState::Stopped && it.finished == self.finished());
        match (self.listed["State"].text(), self.health) {
            ("paused", _) => failure(ServingState::Failing, reason::PAUSED),
            ("restarting", _) => failure(ServingState::Restarting, "restarts repeatedly"),
            ("running", health)
                if status.ends_with("(unhealthy)")
                    || matches!(health, Some(ContainerHealth::Failing { .. })) =>
            {
                failure(ServingState::Failing, reason::UNHEALTHY)
            }
            ("running", _) if is_disconnected(self.listed) => {
                failure(ServingState::Failing, reason::DISCONNECTED)
            }
            ("running", Some(ContainerHealth::Passing)) => (ServingState::Running, None),
            ("running", _) if status.ends_with("starting)") => (ServingState::Starting, None),
            ("running", _) => (ServingState::Running, None),
            _ if end.is_null() || was_stopped || self.is_dismissed => (ServingState::Stopped, None),
            // The text of the error can contain arguments, which can be secrets.
            ("created" | "exited", _)
                if end["ExitCode"] != 0 && !end["Error"].text().is_empty() =>
            {
                failure(ServingState::Crashed, "could not start")
            }
            ("created", _) if self.has_moved_stopped() => (ServingState::Stopped, None),
            ("created", _)
                if self.is_overdue
                    || previous.is_some_and(|it| it.state == ServingState::Crashed) =>
            {
                failure(ServingState::Crashed, "has not been started")
            }
            ("created", _) => (ServingState::Created, None),
            ("exited", _) if !self.has_ended_on_purpose() => match end["OOMKilled"] == true {
                true => failure(ServingState::Crashed, "has run out of memory"),
                false => {
                    let reason = format!("has exited with code {}", end["ExitCode"]);
                    (ServingState::Crashed, Some(reason))
                }
            },
            _ => (ServingState::Stopped, None),
        }
    }

    fn has_moved_stopped(&self) -> bool {
        let generation = Generation::of(&self.listed["Labels"]);
        generation.is_some_and(|it| it.order == Order::MoveStopped)
            && Place::of_live(self.listed).1 == Place::Current
    }

    /// Engines do not report whether a command has stopped a container, except by an event.
    fn has_ended_on_purpose(&self) -> bool {
        let (end, settings) = (&self.inspected["State"], &self.inspected["HostConfig"]);
        let code = end["ExitCode"].as_i64().unwrap_or_default();
        let started = OffsetDateTime::parse(end["StartedAt"].text(), &Rfc3339);
        let started = started.map_or(0, OffsetDateTime::unix_timestamp_nanos);
        // For a container that ended before any agent followed it, the exit code must do.
        let is_unobserved = self.is_first_list
            && self
                .previous
                .is_none_or(|it| it.details.is_none() && !it.is_running);
        code == 0
            || (is_unobserved && SIGNAL_EXIT_CODES.contains(&code) && end["OOMKilled"] != true)
            || self.stopped_at.is_some_and(|at| i128::from(at) >= started)
            // The engine would have started it again.
            || ["always", "unless-stopped"].contains(&settings["RestartPolicy"]["Name"].text())
    }
}

/// Whether a container was created in a network, and is now in none, as after `arpanet2 reset`.
fn is_disconnected(listed: &Value) -> bool {
    let mode = listed["HostConfig"]["NetworkMode"].text();
    let is_built_in = [
        "",
        "default",
        "bridge",
        "host",
        "none",
        "pasta",
        "slirp4netns",
    ]
    .contains(&mode)
        || mode.contains(':');
    !is_built_in
        && listed["NetworkSettings"]["Networks"]
            .as_object()
            .is_some_and(|it| it.is_empty())
}

fn networks_of_labels(labels: &Value) -> impl Iterator<Item = String> {
    let settings = [label::NET, label::IP].into_iter();
    let settings = settings.filter_map(|it| Some((it.to_owned(), labels[it].as_str()?.to_owned())));
    let requests = label::parse(&settings.collect(), None).nets.into_iter();
    requests.filter_map(|request| match request {
        NetRequest::Addr(addr) => Some(addr.net()?.to_string()),
        other => Some(other.to_string()),
    })
}

/// Selects the labels that Compose and the endpoint need. Others can be large or secret.
pub(super) fn summary_labels(labels: &Value) -> Value {
    let selected = labels.entries().filter(|(name, value)| {
        (name.starts_with("com.docker.compose.") || name.starts_with("arpanet."))
            && ![
                label::PLACEMENT,
                label::CHECK,
                label::FORMER_ADDRESSES,
                labels::GENERATION,
                labels::SPEC,
                labels::FILES,
                labels::REQUEST,
            ]
            .contains(&name.as_str())
            && name.len() + value.to_string().len() <= MAX_LABEL_BYTES
    });
    let mut selected: Vec<_> = selected.collect();
    selected.sort_by_key(|(name, _)| {
        let is_needed = name.starts_with(label::PLACEMENT)
            || [
                label::SERVICE,
                label::INGRESS,
                label::HOME,
                label::FAILOVER,
                label::NODE,
            ]
            .contains(&name.as_str());
        (!is_needed, name.starts_with('a'))
    });
    let selected = selected.into_iter().take(MAX_LABELS);
    let selected = selected.map(|(name, value)| (name.as_str(), value.clone()));
    let service = labels::service_of_spec(labels).map(|name| (label::SERVICE, name.into()));
    let generation = Generation::of(labels).map(|it| (labels::GENERATION, it.to_label().into()));
    selected.chain(service).chain(generation).collect()
}

impl ContainerSummary {
    /// Returns the text by which a [`Removal`](super::Removal) refers to it.
    pub(crate) fn key(&self) -> &str {
        labels::key(&self.labels, &self.id)
    }

    /// See [`Details::rank`].
    pub(crate) fn rank(&self) -> i64 {
        self.details
            .as_ref()
            .map_or(self.created.saturating_mul(1000), |it| it.rank)
    }

    pub(super) fn set_rank(&mut self, rank: i64) {
        if let Some(details) = &mut self.details {
            details.rank = rank;
        }
    }

    /// Whether it should run.
    pub(crate) fn is_expected(&self) -> bool {
        (self.details.as_ref()).map_or(self.is_running, |it| it.state.is_expected())
    }

    pub(crate) fn service(&self) -> Option<(String, Option<String>)> {
        labels::service(&self.name, &self.labels)
    }

    /// Returns the name of its replica, and its relation to that.
    pub(crate) fn place(&self) -> (&str, Place) {
        Place::of(&self.name, &self.labels, self.is_running)
    }

    pub(crate) fn protection(&self) -> Option<&Protection> {
        self.details.as_ref()?.protection.as_ref()
    }

    /// Whether an endpoint has created it.
    pub(crate) fn is_placed(&self) -> bool {
        self.labels[labels::ID].is_string()
    }

    /// Whether other nodes need to know it.
    pub(super) fn is_published(&self) -> bool {
        self.is_in_cluster() || self.service().is_some()
    }

    /// Whether an endpoint has created it, or it has data and a cluster network.
    pub(super) fn is_in_cluster(&self) -> bool {
        self.is_placed() || self.details.iter().any(|it| !it.networks.is_empty())
    }

    pub(crate) fn all_data(&self) -> &[Data] {
        self.details.as_ref().map_or(&[], |it| &it.data)
    }

    pub(crate) fn has_data(&self, kind: DataKind, name: &str) -> bool {
        (self.all_data().iter()).any(|it| it.kind == kind && it.name == name)
    }

    /// Whether `arpanet.disposable` would make it stateless.
    pub(crate) fn has_only_anonymous_volumes(&self) -> bool {
        (self.all_data().first()).is_some_and(|it| it.kind == DataKind::Anonymous)
    }

    /// Whether Compose has created this container to replace the other one.
    pub(crate) fn replaces(&self, other: &Self) -> bool {
        labels::predecessor(&self.name).is_some_and(|id| other.id.starts_with(id))
    }
}
