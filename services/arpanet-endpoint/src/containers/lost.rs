//! The containers of unreachable nodes. Such a container can still run, because its host can be only cut off.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use hyper::StatusCode;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::context::Context;
use crate::data::DISPOSABLE_HINT;
use crate::error::{ApiError, ApiResult};
use crate::inventory::vanished::{self, Vanished};
use crate::inventory::{ContainerSummary, Removal, change_removals};
use crate::labels;
use crate::nodes::Node;
use crate::query::Filters;
use crate::relocation::cancel_failover;
use crate::removals::Removals;
use crate::replacement::Place;
use crate::request::ApiRequest;
use crate::response::{self, Response, full_body};

/// The exit code that an engine reports for a container that ended with its host.
pub(crate) const LOST_EXIT_CODE: u8 = 255;

/// How long a stop permits a removal. The node can have returned meanwhile.
const STOP_LIFETIME: Duration = Duration::from_secs(300);

/// The lost containers that clients of this endpoint have stopped. This only permits their removal, which Compose requests next.
#[derive(Debug, Default)]
pub(crate) struct StoppedContainers(Mutex<BTreeMap<String, Instant>>);

impl StoppedContainers {
    pub(super) fn insert(&self, id: &str) {
        let mut stopped = self.0.lock();
        stopped.retain(|_, time| time.elapsed() < STOP_LIFETIME);
        stopped.insert(id.to_owned(), Instant::now());
    }

    pub(super) fn remove(&self, id: &str) {
        self.0.lock().remove(id);
    }

    fn contains(&self, id: &str) -> bool {
        (self.0.lock().get(id)).is_some_and(|time| time.elapsed() < STOP_LIFETIME)
    }
}

/// The last known state of a container whose engine is unreachable.
#[derive(Debug, Clone)]
pub(crate) struct LostContainer {
    pub(crate) node: Node,
    pub(crate) summary: ContainerSummary,
    /// See [`StoppedContainers`].
    is_stopped: bool,
}

/// Returns the last known containers of a node, except those that were removed since.
pub(crate) fn lost_on(context: &Context, node: &Node) -> Vec<LostContainer> {
    let (removals, stopped) = (Removals::of(context), &context.stopped_containers);
    let containers = node.inventory.iter().flat_map(|it| it.containers.values());
    let remaining = containers.filter(|it| !removals.covers(it.key(), it.is_running));
    let lost = remaining.map(|summary| LostContainer {
        node: node.clone(),
        summary: summary.clone(),
        is_stopped: stopped.contains(&summary.id),
    });
    lost.collect()
}

/// The effect of a request for a lost container.
#[derive(Debug, PartialEq, Eq)]
enum Effect {
    Inspect,
    ReportExit,
    ReportLoss,
    MarkStopped,
    Remove(Removal),
}

impl LostContainer {
    /// Returns a stopped container without data in place of a vanished one, so that Compose replaces or removes it.
    pub(super) fn standing_for(vanished: &Vanished) -> Self {
        Self {
            node: Node {
                address: vanished.node,
                name: vanished.node_name.clone(),
                inventory: None,
                engine: None,
            },
            summary: ContainerSummary {
                is_running: false,
                data: None,
                ..vanished.container.clone()
            },
            is_stopped: true,
        }
    }

    const fn can_run(&self) -> bool {
        self.summary.is_running && !self.is_stopped
    }

    /// With `restarting`, clients neither clean the container up as exited, nor count it as serving.
    const fn state(&self) -> &'static str {
        if self.can_run() {
            "restarting"
        } else {
            "exited"
        }
    }

    /// Whether a list with these filters has the container. Other filters need its engine.
    pub(super) fn is_listed(&self, filters: &Filters) -> bool {
        filters.has_only(&["id", "label", "name", "status"])
            && filters.allows("id", |id| self.summary.id.starts_with(id))
            && filters.allows("status", |status| status == self.state())
            && filters.allows_labels(&self.summary.labels)
            && filters.allows_name(&self.summary.name)
    }

    /// A stateless container gets another configuration hash, so that `compose up` replaces it.
    fn shown_labels(&self) -> Value {
        let mut shown = self.summary.labels.clone();
        super::take_labels(&mut shown);
        if self.summary.data.is_none()
            && let Some(hash) = shown.get_mut(labels::CONFIG_HASH)
        {
            *hash = "lost".into();
        }
        shown
    }

    pub(crate) fn listed(&self) -> Value {
        let container = &self.summary;
        json!({
            "Id": container.id, "Names": [format!("/{}", container.name)],
            "Image": container.image, "ImageID": "", "Command": "", "Created": container.created,
            "State": self.state(), "Status": format!("Lost on {}", self.node.name),
            "Labels": self.shown_labels(), "Ports": [], "Mounts": [],
            "HostConfig": {"NetworkMode": ""}, "NetworkSettings": {"Networks": {}},
        })
    }

    pub(super) fn inspected(&self) -> Value {
        let (container, node) = (&self.summary, &self.node);
        // Valid until the year 9999.
        let seconds = container.created.clamp(0, 1 << 37).unsigned_abs();
        let created = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let created = humantime::format_rfc3339(created).to_string();
        json!({
            "Id": container.id, "Name": format!("/{}", container.name), "Created": created, "Image": "",
            "State": {
                "Status": self.state(), "Running": self.can_run(), "Restarting": self.can_run(), "ExitCode": LOST_EXIT_CODE,
                "Error": format!("{} is unreachable", node.name),
                "StartedAt": created, "FinishedAt": created,
            },
            "Config": {"Image": container.image, "Labels": self.shown_labels()},
            "HostConfig": {}, "Mounts": [], "NetworkSettings": {"Networks": {}, "Ports": {}},
            "Node": {"ID": node.address, "Name": node.name},
        })
    }

    /// An empty action is the removal.
    fn decide(&self, action: &str, is_forced: bool, with_volumes: bool) -> ApiResult<Effect> {
        let (container, node) = (&self.summary, &self.node.name);
        // With data, a client must not believe that nothing writes any more.
        let is_stateless = container.data.is_none() || self.is_stopped;
        match action {
            "json" => Ok(Effect::Inspect),
            // An error would end `compose logs` for all containers.
            "logs" => Ok(Effect::ReportLoss),
            _ if self.is_on_hidden_node() => Err(self.unreachable()),
            "wait" if is_stateless || !container.is_running => Ok(Effect::ReportExit),
            // Compose stops a container before it replaces it.
            "stop" if is_stateless => Ok(Effect::MarkStopped),
            "" if self.can_run() && !is_forced => {
                let name = &container.name;
                let data = container.data.as_ref().map(|data| format!(" with {data}"));
                let message = format!(
                    "cannot remove container {name:?}: it can still be running{} on {node}, which is unreachable",
                    data.unwrap_or_default()
                );
                Err(ApiError::conflict(message).with_hint(format!(
                    "start {node}, or have it killed and removed when {node} returns: docker rm -f {name}"
                )))
            }
            "" => Ok(Effect::Remove(Removal {
                node: self.node.address,
                placement: container.key().to_owned(),
                with_volumes,
                // `compose rm -f` forces the removal of the containers that it takes for stopped.
                only_if_stopped: !(container.is_running
                    || self.is_stopped
                    || (is_forced && is_stateless)),
            })),
            _ => Err(self.unreachable()),
        }
    }

    pub(super) fn is_on_hidden_node(&self) -> bool {
        self.node.info().is_some_and(|info| info.is_hidden)
    }

    pub(super) async fn respond(
        &self,
        context: &Context,
        action: &str,
        request: &ApiRequest,
    ) -> ApiResult<Response> {
        let query = &request.query;
        match self.decide(action, query.is_true("force"), query.is_true("v"))? {
            Effect::Inspect => return Ok(response::ok(&self.inspected())),
            Effect::ReportExit => return Ok(response::ok(&json!({"StatusCode": LOST_EXIT_CODE}))),
            Effect::ReportLoss => return Ok(log_line(&self.unreachable().message)),
            Effect::MarkStopped => {
                cancel_failover(context, &self.summary).await?;
                context.stopped_containers.insert(&self.summary.id);
            }
            Effect::Remove(removal) => {
                change_removals(context, |all| all.extend([removal])).await?;
                vanished::settle_removed(context, &self.node, &self.summary).await?;
            }
        }
        Ok(response::empty(StatusCode::NO_CONTENT))
    }

    pub(super) fn unreachable(&self) -> ApiError {
        let (name, node) = (&self.summary.name, &self.node.name);
        let (subject, hint) = match &self.summary.data {
            _ if self.is_on_hidden_node() => (
                format!("the container {name} is"),
                format!(
                    "it has hidden its Docker API: run the command on {node}, or arpanet2 expose docker"
                ),
            ),
            Some(data) => {
                let error = self
                    .node
                    .unreachable(&format!("the container {name} and {data} are"));
                return match self.summary.has_only_anonymous_volumes() {
                    true => ApiError::unavailable(format!("{error}; {DISPOSABLE_HINT}")),
                    false => error,
                };
            }
            None if self.summary.place().1 == Place::Next => (
                format!("the successor of {} is", self.summary.place().0),
                "run docker compose up again, which uses the other nodes".to_owned(),
            ),
            None => (
                format!("the container {name} is"),
                format!(
                    "start {node}, or replace the container: docker compose up, or docker rm -f {name}"
                ),
            ),
        };
        ApiError::unavailable(format!("{subject} on {node}, which is unreachable")).with_hint(hint)
    }
}

/// Returns a log with one line on standard error.
pub(super) fn log_line(text: &str) -> Response {
    let line = format!("arpanet2: {text}\n");
    let length = u32::try_from(line.len()).unwrap_or_default().to_be_bytes();
    Response::new(full_body(
        [&[2, 0, 0, 0], &length, line.as_bytes()].concat(),
    ))
}
