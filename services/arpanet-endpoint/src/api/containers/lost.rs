//! Answers the requests for the containers of unreachable nodes.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use arpanet_core::application::ServingState;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::original;
use crate::api::Client;
use crate::api::{DockerApi, compose};
use crate::docker::{Container, ContainerId, ContainerIdBuf, Json, labels};
use crate::error::{Error, Result};
use crate::inventory::LostContainer;
use crate::model::{AnyContainer, ContainerSummary, Defect, Removal, Vanished};
use crate::services::relocation::failover;
use crate::transport::response::{self, full_body};
use crate::transport::{Change, Node, Reply, Request, Response};

/// How long a stop permits a removal. The node can have returned meanwhile.
const STOP_LIFETIME: Duration = Duration::from_secs(300);

/// The lost containers that clients of this endpoint have stopped or replaced. This only permits their removal, which Compose requests next.
#[derive(Debug, Default)]
pub(crate) struct StoppedContainers(Mutex<BTreeMap<ContainerIdBuf, Instant>>);

impl StoppedContainers {
    pub(crate) fn insert(&self, id: &ContainerId) {
        let mut stopped = self.0.lock();
        stopped.retain(|_, time| time.elapsed() < STOP_LIFETIME);
        stopped.insert(id.to_owned(), Instant::now());
    }

    pub(super) fn remove(&self, id: &ContainerId) {
        self.0.lock().remove(id);
    }

    pub(crate) fn view(&self, lost: LostContainer) -> LostView {
        let time = self.0.lock().get(&lost.summary.id).copied();
        let is_stopped = lost.is_stopped || time.is_some_and(|time| time.elapsed() < STOP_LIFETIME);
        LostView { lost, is_stopped }
    }
}

/// A lost container, as the clients of this endpoint see it.
#[derive(Debug)]
pub(crate) struct LostView {
    pub(crate) lost: LostContainer,
    /// See [`StoppedContainers`].
    pub(crate) is_stopped: bool,
}

impl LostView {
    /// Returns a stopped container without data in place of a vanished one, so that Compose replaces or removes it.
    pub(super) fn standing_for(vanished: &Vanished) -> Self {
        let node = Node {
            address: vanished.node,
            name: vanished.node_name.clone(),
            inventory: None,
            engine: None,
        };
        let summary = ContainerSummary {
            is_running: false,
            data: None,
            ..vanished.container.clone()
        };
        Self {
            lost: LostContainer {
                node,
                summary,
                serves: false,
                is_stopped: true,
            },
            is_stopped: true,
        }
    }

    const fn can_run(&self) -> bool {
        self.lost.summary.is_running && !self.is_stopped
    }

    /// With `restarting`, clients neither clean the container up as exited, nor count it as serving.
    const fn state(&self) -> &'static str {
        if self.can_run() {
            "restarting"
        } else {
            "exited"
        }
    }

    /// Whether it still gets traffic, so that clients must see it as running.
    pub(super) const fn serves(&self) -> bool {
        self.lost.serves && !self.is_stopped
    }

    /// A stateless container gets another configuration hash unless it serves, so that `compose up` replaces it.
    fn shown_labels(&self) -> Value {
        let mut shown = Value::clone(&self.lost.summary.labels);
        original::take_labels(&mut shown);
        if self.lost.summary.data.is_none()
            && !self.serves()
            && let Some(hash) = shown.get_mut(labels::CONFIG_HASH)
        {
            *hash = compose::OUTDATED_HASH.into();
        }
        shown
    }

    pub(crate) fn listed(&self) -> Container {
        let container = &self.lost.summary;
        Container::new(json!({
            "Id": container.id, "Names": [format!("/{}", container.name)],
            "Image": container.image, "ImageID": "", "Command": "", "Created": container.created,
            "State": self.state(), "Status": format!("Lost on {}", self.lost.node.name),
            "Labels": self.shown_labels(), "Ports": [], "Mounts": [],
            "HostConfig": {"NetworkMode": ""}, "NetworkSettings": {"Networks": {}},
        }))
    }

    pub(super) fn inspected(&self) -> Value {
        let (container, node) = (&self.lost.summary, &self.lost.node);
        // Valid until the year 9999.
        let seconds = container.created.clamp(0, 1 << 37).unsigned_abs();
        let created = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        let created = humantime::format_rfc3339(created).to_string();
        let mut inspected = json!({
            "Id": container.id, "Name": format!("/{}", container.name), "Created": created, "Image": "",
            "State": {
                "Status": self.state(), "Running": self.can_run(), "Restarting": self.can_run(), "ExitCode": Defect::LOST_EXIT_CODE,
                "Error": format!("{} is unreachable", node.name),
                "StartedAt": created, "FinishedAt": created,
            },
            "Config": {"Image": container.image, "Labels": self.shown_labels()},
            "HostConfig": {}, "Mounts": [], "NetworkSettings": {"Networks": {}, "Ports": {}},
            "Node": {"ID": node.address, "Name": node.name},
        });
        if self.serves() {
            let health = match container.state() {
                ServingState::Running => "healthy",
                ServingState::Starting => "starting",
                _ => "unhealthy",
            };
            let seen = json!({"Status": "running", "Restarting": false, "ExitCode": 0, "Health": {"Status": health}});
            inspected["State"].object_mut().extend(
                seen.entries()
                    .map(|(name, value)| (name.clone(), value.clone())),
            );
        }
        inspected
    }

    /// An empty action is the removal.
    pub(super) async fn respond(
        &self,
        api: &DockerApi,
        action: &str,
        request: &Request,
    ) -> Result<Response> {
        let inventories = &api.services.inventories;
        let (container, node) = (&self.lost.summary, &self.lost.node.name);
        let is_forced = request.query.is_true("force");
        // With data, a client must not believe that nothing writes any more.
        let is_stateless = container.data.is_none() || self.is_stopped;
        match action {
            "json" => Ok(response::ok(&self.inspected())),
            // An error would end `compose logs` for all containers.
            "logs" => Ok(log_line(&self.lost.unreachable())),
            _ if self.lost.is_on_hidden_node() => Err(self.lost.unreachable()),
            "start" if self.serves() => Ok(Change::NotNeeded.into_response()),
            "wait" if !self.serves() && (is_stateless || !container.is_running) => {
                Ok(exit_status())
            }
            // Compose stops a container before it replaces it.
            "stop" if is_stateless => {
                compose::note_stop(api, container, Client::of(request), None).await;
                if !self.is_stopped {
                    inventories
                        .stop_later(self.lost.node.address, container.key())
                        .await?;
                }
                failover::cancel(&inventories.site.nodes(), container).await?;
                api.stopped.insert(&container.id);
                Ok(response::done())
            }
            "" if self.can_run() && !is_forced => {
                let name = &container.name;
                let data = container.data.as_ref().map(|data| format!(" with {data}"));
                let message = format!(
                    "cannot remove container {name:?}: it can still be running{} on {node}, which is unreachable",
                    data.unwrap_or_default()
                );
                Err(Error::conflict(message).with_hint(format!(
                    "start {node}, or have it killed and removed when {node} returns: docker rm -f {name}"
                )))
            }
            "" => {
                let node = &self.lost.node;
                let mut removal = Removal::new(node.address, container.key());
                removal.with_volumes = request.query.is_true("v");
                // `compose rm -f` forces the removal of the containers that it takes for stopped.
                removal.only_if_stopped =
                    !(container.is_running || self.is_stopped || (is_forced && is_stateless));
                inventories.remove_later(removal).await?;
                inventories.settle_removed(node, container).await?;
                inventories.note_client_removal(container).await;
                Ok(response::done())
            }
            _ => Err(self.lost.unreachable()),
        }
    }
}

/// Returns the result of a `wait` for a container that has ended with its host.
pub(super) fn exit_status() -> Response {
    response::ok(&json!({"StatusCode": Defect::LOST_EXIT_CODE}))
}

/// Returns a log with one line on standard error.
pub(super) fn log_line(error: &Error) -> Response {
    let line = format!("arpanet2: {error}\n");
    let length = u32::try_from(line.len()).unwrap_or_default().to_be_bytes();
    let frame = [&[2, 0, 0, 0], &length, line.as_bytes()].concat();
    Response::new(full_body(frame))
}
