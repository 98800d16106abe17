//! Containers with their health and current addresses, on this node and on all nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;

use crate::cluster::containers::{attach_addrs, has_public_ports};
use crate::cluster::handle::Cluster;
use crate::cluster::remote::Request;
use crate::cluster::traffic::{ClusterContainers, ContainerStatus};
use crate::health::ContainerHealth;
use crate::runtime::{Container, ContainerState, NetRequest};
use crate::watch::{Change, Watch, WatchHub};
use crate::{ContainerName, ErrorKind, NodeAddr, Result, label};

/// Time for which a list waits for the connection to a node that is not known to be down yet.
const LIST_CONNECT_TIMEOUT: Duration = Duration::from_millis(800);

/// Pause after an update of a watch. Its cost grows with the state, so changes in this time are handled together.
pub(super) const UPDATE_INTERVAL: Duration = Duration::from_millis(50);

/// # State of containers
impl Cluster {
    /// Returns the containers of this node, sorted by name. A node without a runtime has none.
    ///
    /// # Errors
    /// Those of [`Runtime::list`](crate::Runtime::list).
    pub async fn containers(&self) -> Result<Vec<ContainerStatus>> {
        let Some(runtime) = &self.node().runtime else {
            return Ok(Vec::new());
        };
        let containers = runtime.list().await?.into_iter();
        Ok(containers.map(|one| self.status_of(one)).collect())
    }

    /// Asks all nodes for their containers. A node that is down delays the result by less than a second.
    ///
    /// # Errors
    /// [`Unavailable`](crate::ErrorKind::Unavailable) while this node is not in a cluster. Errors of single nodes are in the result.
    pub async fn all_containers(&self) -> Result<ClusterContainers> {
        self.list_on_all(None).await
    }

    /// Same as [`all_containers`](Self::all_containers), for those with one name. The nodes do not inspect their other containers.
    ///
    /// # Errors
    /// Same as [`all_containers`](Self::all_containers).
    pub async fn find_containers(&self, name: &ContainerName) -> Result<ClusterContainers> {
        self.list_on_all(Some(name)).await
    }

    async fn list_on_all(&self, name: Option<&ContainerName>) -> Result<ClusterContainers> {
        let members = self.node().discovery.members().await?;
        let mut nodes: BTreeSet<NodeAddr> = members.iter().map(|member| member.node).collect();
        // A stopped node is only in the roster, and its containers can still run.
        nodes.extend(
            self.node()
                .view()
                .members
                .roster()
                .holders()
                .map(|holder| holder.node),
        );
        let lists = nodes
            .into_iter()
            .map(|node| async move { (node, self.list_on(node, name).await) });
        let mut all = ClusterContainers::default();
        for (node, list) in join_all(lists).await {
            match list {
                Ok(mut containers) => all.containers.append(&mut containers),
                Err(error) => drop(all.unreachable.insert(node, error)),
            }
        }
        Ok(all)
    }

    async fn list_on(
        &self,
        node: NodeAddr,
        name: Option<&ContainerName>,
    ) -> Result<Vec<ContainerStatus>> {
        let runtime = self.on(node);
        if let Some(name) = name {
            let request = Request::Status(name.clone());
            let status = runtime.call_within::<ContainerStatus>(request, LIST_CONNECT_TIMEOUT);
            match status.await {
                Ok(found) if !found.container.spec.nets.is_empty() => return Ok(vec![found]),
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
                Err(error) if error.is_retryable() => return Err(error),
                // Only the list shows whether arpanet2 manages a container without an address.
                _ => {}
            }
        }
        let list = runtime.call_within(Request::Statuses, LIST_CONNECT_TIMEOUT);
        let mut list: Vec<ContainerStatus> = list.await?;
        list.retain(|status| name.is_none_or(|name| status.container.name == *name));
        Ok(list)
    }

    /// Returns the health of this node's running containers. Containers without checks are not included.
    #[must_use]
    pub fn health(&self) -> BTreeMap<ContainerName, ContainerHealth> {
        let view = self.node().view();
        let health = |container: &Container| {
            Some((
                container.name.clone(),
                view.checks.running_health(container)?,
            ))
        };
        view.containers.values().filter_map(health).collect()
    }

    /// Returns the unhealthy containers' addresses on this node. Their instances receive no traffic.
    #[must_use]
    pub fn unhealthy(&self) -> BTreeMap<Ipv4Addr, ContainerHealth> {
        let local_node = self.node().addr;
        let view = self.node().view();
        let mut unhealthy = BTreeMap::new();
        for container in view.containers.values() {
            let Some(health) = view
                .checks
                .running_health(container)
                .filter(|health| !health.is_passing())
            else {
                continue;
            };
            let ips = attach_addrs(&container.spec).map(|addr| addr.ip(local_node));
            unhealthy.extend(ips.map(|ip| (ip, health.clone())));
        }
        unhealthy
    }

    /// Removes the instances of a container of this node from lookups and ingress, so that it can be stopped without a failed request.
    ///
    /// Returns when the other nodes have the change. It lasts until [`undrain_container`](Self::undrain_container), or until the container
    /// is removed or this node restarts. A second call does nothing.
    ///
    /// # Errors
    /// [`NotFound`](crate::ErrorKind::NotFound) for an unknown container, and those of discovery. The node then retries in the background.
    pub async fn drain_container(&self, name: &ContainerName) -> Result<()> {
        let Container { name, id, .. } = self.runtime()?.inspect(name).await?;
        self.set_container_drained(&name, Some(id)).await
    }

    /// Ends a [`drain_container`](Self::drain_container). Returns when the other nodes have the change. Does nothing for another container.
    ///
    /// # Errors
    /// Those of discovery. The node then retries in the background.
    pub async fn undrain_container(&self, name: &ContainerName) -> Result<()> {
        self.set_container_drained(name, None).await
    }

    /// Drains the container with this name and id, or ends the drain without an id.
    async fn set_container_drained(&self, name: &ContainerName, id: Option<String>) -> Result<()> {
        self.node().view().containers.set_drained(name, id);
        let mut report = self.reconciler().reconcile().await;
        self.node().wake_reconciler.notify_one();
        report.container_errors.remove(name).map_or(Ok(()), Err)
    }

    pub(super) fn status_of(&self, mut container: Container) -> ContainerStatus {
        let node = self.local_node();
        let health = self.node().view().traffic().reported_health(&container);
        let lost = self.lost_addresses(&container);
        container.problems.extend(lost.iter().map(|winner| {
            let (name, node) = (&winner.container, winner.node);
            format!("lost its address to {name} on node {node}")
        }));
        let address_problems = self.address_problems(&container);
        container.problems.extend(address_problems);
        let ingress_problems = self.ingress_problems(&container);
        container.problems.extend(ingress_problems);
        // The spec has the addresses of the start, without later changes.
        container.spec.nets = Self::container_addresses(&container)
            .into_iter()
            .filter(|addr| lost.iter().all(|winner| winner.addr.ip() != addr.ip()))
            .map(NetRequest::Addr)
            .collect();
        container.spec.env.0.values_mut().for_each(String::clear);
        ContainerStatus {
            node,
            health,
            privileged_addresses: self.privileged_addresses(&container),
            container,
        }
    }

    /// Describes why a running container does not receive all connections to its public ports.
    fn ingress_problems(&self, container: &Container) -> Vec<String> {
        if !has_public_ports(&container.spec) || container.state != ContainerState::Running {
            return Vec::new();
        }
        let node = self.node();
        match node.require_ingress() {
            Ok(()) => node.view().ingress.container_problems(node.addr, container),
            Err(error) => vec![format!("{} has no effect: {error}", label::INGRESS)],
        }
    }

    fn statuses_of(
        &self,
        containers: &BTreeMap<ContainerName, Container>,
    ) -> BTreeMap<ContainerName, ContainerStatus> {
        let statuses = containers.values().map(|one| self.status_of(one.clone()));
        let by_name = statuses.map(|status| (status.container.name.clone(), status));
        by_name.collect()
    }

    /// Watches the result of [`containers`](Self::containers).
    pub(super) async fn watch_containers(&self) -> Result<Watch<ContainerName, ContainerStatus>> {
        let (hub, mut containers) = (WatchHub::new(), BTreeMap::new());
        let mut reconciled = self.node().reconcile_count.subscribe();
        let mut changes = self.runtime()?.watch().await?;
        if let Some(Change::Snapshot(first)) = changes.next().await {
            containers = first;
        }
        hub.replace(self.statuses_of(&containers));
        let cluster = self.downgrade();
        Ok(hub.watch().fed_by(async move {
            loop {
                let is_open = tokio::select! {
                    change = changes.next() => change.map(|change| change.apply_to(&mut containers)),
                    // Health and addresses change in reconciliations.
                    changed = reconciled.changed() => changed.ok(),
                };
                while let Some(Some(change)) = changes.try_next() {
                    change.apply_to(&mut containers);
                }
                match is_open.and(cluster.upgrade()) {
                    Some(cluster) => hub.replace(cluster.statuses_of(&containers)),
                    None => return hub.close(),
                }
                sleep(UPDATE_INTERVAL).await;
            }
        }))
    }
}
