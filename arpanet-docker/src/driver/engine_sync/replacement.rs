//! Removes the engine's networks that the cluster no longer has, and moves their containers to a new network of the same name.
//!
//! Docker cannot change a network. So its containers are disconnected, the network is created again, and they are connected to it.

use std::collections::BTreeMap;
use std::time::Duration;

use arpanet_core::network::{EngineDifference, Network};
use arpanet_core::{ErrorKind, Result};
use bollard::models::{ContainerSummary, ContainerSummaryStateEnum, EndpointSettings};
use tokio::time::Instant;

use super::follower::{Follower, difference};
use super::state::{Link, NetworkCopy};
use crate::driver::engine_networks::{is_in_network, listed_networks, requested_ip};

/// How long a retained network outlives its last container, so that a client can replace the container.
const RETENTION_GRACE_PERIOD: Duration = Duration::from_secs(5);
/// How long no container must have started in a network before it is replaced. A start fails while the network is missing.
const QUIET_PERIOD: Duration = Duration::from_secs(2);
/// How long a replacement waits for that.
const MAX_QUIET_WAIT: Duration = Duration::from_secs(30);

fn name_of(container: &ContainerSummary) -> &str {
    let name = container.names.iter().flatten().next();
    name.map_or("a container", |name| name.trim_start_matches('/'))
}

fn is_running(container: &ContainerSummary) -> bool {
    use ContainerSummaryStateEnum::{PAUSED, RUNNING};
    matches!(container.state, Some(RUNNING | PAUSED))
}

/// Whether a container refers to the network with this id. Before its first start, it has only a name.
fn has_started_in(container: &ContainerSummary, id: &str) -> bool {
    listed_networks(container).any(|(_, endpoint)| endpoint.network_id.as_deref() == Some(id))
}

impl Follower {
    /// Removes a network of the engine that is not a copy of `wanted`, or returns why it stays.
    pub(super) async fn replace(
        &mut self,
        id: &String,
        copy: &NetworkCopy,
        wanted: Option<&Network>,
    ) -> Result<Option<EngineDifference>> {
        let Some(wanted) = wanted else {
            return self.remove_if_unused(id, copy).await;
        };
        let shared = std::sync::Arc::clone(&self.shared);
        let (name, net) = (&copy.name, copy.net);
        let Some(existing) = shared.engine.find(id).await? else {
            // A client is removing it, or the next listing finds that it is lost.
            return Ok(None);
        };
        self.containers = None;
        let containers = self.containers_in(id, name).await?;
        // Docker before version 25 can have a name twice, and then starts no container by that name.
        let is_duplicate = shared.stored.get().copies_named(name).nth(1).is_some();
        if is_duplicate
            && !containers
                .iter()
                .any(|container| has_started_in(container, id))
        {
            self.set_link(id, Link::LEAVING_WITHOUT_MOVES).await?;
            return self.remove(id).await.map(|()| None);
        }
        if existing.matches(wanted) {
            self.waiting.remove(id);
            shared.memory.lock().holds.remove(id);
            return self
                .set_link(id, Link::CopyOf(wanted.id))
                .await
                .map(|()| None);
        }
        // Containers that started in a network created at the same time belong to the one that has won.
        let has_lost = match copy.link {
            Link::CopyOf(network) => shared.cluster.plumbing().has_network(network),
            Link::Leaving {
                moves_running_containers,
            } => moves_running_containers,
            Link::LostTo(_) | Link::New { .. } => true,
        };
        let moves_running_containers =
            has_lost && (net != wanted.net || copy.is_internal != wanted.settings.internal);
        let change = match (
            net == wanted.net,
            wanted.settings.internal && !copy.is_internal,
        ) {
            (false, _) => format!("has the subnet {net} instead of {}", wanted.net),
            (true, true) => "is not internal yet".to_owned(),
            (true, false) => "has earlier settings".to_owned(),
        };
        let blocked = |reason: String, hint: String| {
            let message = format!("the engine's network {change}, because {reason}");
            Ok(Some(difference(name, net, message, hint)))
        };
        if let Some(container) = containers.iter().find(|container| is_running(container))
            && !moves_running_containers
        {
            self.waiting.remove(id);
            let hint = format!(
                "on that node, stop all containers of {name}, and start them again after 10 seconds"
            );
            return blocked(format!("{} runs in it", name_of(container)), hint);
        }
        let last_used = shared.memory.lock().last_used.get(&net).copied();
        if let Some(quiet) = last_used
            .map(|time| time + QUIET_PERIOD)
            .filter(|time| *time > Instant::now())
            && !self.has_waited(id, MAX_QUIET_WAIT)
        {
            self.retries.insert(name.clone(), quiet);
            return blocked(
                "containers are starting in it".to_owned(),
                "wait a few seconds".to_owned(),
            );
        }
        let mut requested: BTreeMap<String, EndpointSettings> = BTreeMap::new();
        for container in &containers {
            let container_id = container.id.clone().unwrap_or_default();
            let Some(endpoint) = shared
                .engine
                .requested_endpoint(&container_id, id, name)
                .await?
            else {
                continue;
            };
            if let Some(ip) = requested_ip(&endpoint).filter(|ip| !wanted.net.contains(*ip)) {
                let container = name_of(container);
                let hint = format!(
                    "on that node, remove {container}, and after 10 seconds create it with an address of {}",
                    wanted.net
                );
                return blocked(format!("{container} has the fixed address {ip}"), hint);
            }
            requested.insert(container_id, endpoint);
        }
        if let Some(obstacle) = self.find_obstacle(wanted, id).await? {
            return Ok(Some(obstacle));
        }
        tracing::info!(name, %net, containers = requested.len(), "replacing the network, which {change}");
        let stored = shared.stored.change(|state| {
            if let Some(copy) = state.copies.get_mut(id) {
                copy.link = Link::Leaving {
                    moves_running_containers,
                };
            }
            state
                .disconnected
                .entry(name.clone())
                .or_default()
                .extend(requested.clone());
        });
        stored.await?;
        for container in requested.keys() {
            shared.engine.disconnect(id, container).await?;
        }
        self.remove(id).await.map(|()| None)
    }

    /// Removes a network that the cluster no longer has, unless containers of this engine need it.
    async fn remove_if_unused(
        &mut self,
        id: &String,
        copy: &NetworkCopy,
    ) -> Result<Option<EngineDifference>> {
        let NetworkCopy { name, net, .. } = copy;
        let was_retained = self.shared.memory.lock().differences.contains_key(name);
        let is_used = !self.containers_in(id, name).await?.is_empty();
        if is_used {
            self.waiting.remove(id);
        }
        if is_used || (was_retained && !self.has_waited(id, RETENTION_GRACE_PERIOD)) {
            return Ok(Some(EngineDifference::new(name.clone(), *net, None)));
        }
        if matches!(copy.link, Link::CopyOf(network) if self.shared.cluster.plumbing().has_network(network))
        {
            self.set_link(id, Link::LEAVING_WITHOUT_MOVES).await?;
        }
        tracing::info!(%net, name, "removing the network, because it was removed or pruned on another host");
        self.remove(id).await.map(|()| None)
    }

    async fn set_link(&self, id: &String, link: Link) -> Result<()> {
        let stored = self.shared.stored.change(|state| {
            if let Some(copy) = state.copies.get_mut(id) {
                copy.link = link;
            }
        });
        stored.await
    }

    async fn remove(&mut self, id: &String) -> Result<()> {
        self.waiting.remove(id);
        self.shared.memory.lock().removing = Some(id.clone());
        let result = self.shared.engine.remove(id).await;
        self.shared.memory.lock().removing = None;
        result
    }

    /// Returns the containers in a network. Unlike the engine, this counts stopped containers, too.
    async fn containers_in(&mut self, id: &str, name: &str) -> Result<Vec<ContainerSummary>> {
        if self.containers.is_none() {
            self.containers = Some(self.shared.engine.containers().await?);
        }
        let stored = self.shared.stored.get();
        let is_in_other = |endpoint: &EndpointSettings| {
            let other = endpoint.network_id.as_ref();
            other.is_some_and(|other| other != id && stored.copies.contains_key(other))
        };
        let containers = self.containers.iter().flatten().filter(|container| {
            listed_networks(container)
                .any(|(key, endpoint)| is_in_network(key, id, name) && !is_in_other(endpoint))
        });
        Ok(containers.cloned().collect())
    }

    /// Connects the containers that were disconnected from a network to the engine's network with its name.
    pub(super) async fn reconnect(&self, name: &String) -> Result<()> {
        let shared = &self.shared;
        let stored = shared.stored.get();
        let (Some(containers), Some((id, _))) = (
            stored.disconnected.get(name),
            stored.copies_named(name).next(),
        ) else {
            return Ok(());
        };
        let mut results = Vec::new();
        for (container, endpoint) in containers {
            if shared
                .engine
                .requested_endpoint(container, id, name)
                .await?
                .is_none()
            {
                let result = shared
                    .engine
                    .connect(name, container, endpoint.clone())
                    .await;
                results.extend(
                    result
                        .err()
                        .filter(|error| error.kind() != ErrorKind::NotFound),
                );
            }
        }
        match results.into_iter().next() {
            Some(error) => Err(error.context("could not connect a container to the new network")),
            None => {
                shared
                    .stored
                    .change(|state| drop(state.disconnected.remove(name)))
                    .await
            }
        }
    }
}
