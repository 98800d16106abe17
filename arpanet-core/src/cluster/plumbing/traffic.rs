//! The steps by which a container takes over the traffic of another one, and what the cluster endpoint reports.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::stream::{self, BoxStream};
use tokio::sync::watch::Receiver;
use tokio::time::timeout;

use super::Plumbing;
use crate::application::Applications;
use crate::cluster::handle::LazyApplications;
use crate::discovery::Instance;
use crate::health::ContainerHealth;
use crate::runtime::Container;
use crate::{AppAddr, Claim, ContainerName, NodeAddr, Result, label};

/// # Traffic of containers
impl Plumbing<'_> {
    /// Gives a running container of this node its traffic, although it is a successor that has not got its final name, or its
    /// engine has not run the first health check yet. Clients that use one of the `former` addresses reach it, too.
    ///
    /// Returns when the other nodes have the change. It is stored, and lasts until the container stops. A second call changes nothing.
    ///
    /// # Errors
    /// [`NotFound`](crate::ErrorKind::NotFound) for an unknown container, and those of the runtime and of discovery.
    pub async fn mark_ready(self, name: &ContainerName, former: &[AppAddr]) -> Result<()> {
        let runtime = self.node().runtime()?;
        let has_former = |it: &Container| it.former_addresses().eq(former.iter().copied());
        let mark = async |it: &Container| {
            if !has_former(it) {
                let value = Vec::from_iter(former.iter().map(AppAddr::to_string)).join(",");
                (runtime.set_label(name, label::FORMER_ADDRESSES, Some(value))).await?;
            }
            runtime.set_label(name, label::READY, it.run_id()).await?;
            runtime.inspect(name).await
        };
        let known = self.node().view().containers.get(name).cloned();
        let mut container = match known.filter(|it| it.namespace.is_some()) {
            Some(known) => mark(&known).await?,
            None => runtime.inspect(name).await?,
        };
        // This node has not seen the current run of the container yet.
        if !container.is_marked_ready() || !has_former(&container) {
            container = mark(&container).await?;
        }
        self.node()
            .view()
            .containers
            .insert(name.clone(), container);
        let mut report = self.reconciler().reconcile().await;
        self.node().wake_reconciler.notify_one();
        report.container_errors.remove(name).map_or(Ok(()), Err)
    }

    /// Whether [`mark_ready`](Self::mark_ready) applies to the container of this node with this id.
    #[must_use]
    pub fn is_marked_ready(self, id: &str) -> bool {
        let view = self.node().view();
        (view.containers.values()).any(|it| it.id == id && it.is_marked_ready())
    }

    /// Returns the health of a container of this node without the engine's check, or `None` if it has no other check.
    ///
    /// A container that this node has not seen running yet is starting.
    #[must_use]
    pub fn check_result(self, name: &ContainerName) -> Option<ContainerHealth> {
        let view = self.node().view();
        match view
            .containers
            .get(name)
            .filter(|it| it.namespace.is_some())
        {
            Some(container) => view.checks.health_without_engine(container),
            None => Some(ContainerHealth::Starting { why: None }),
        }
    }

    /// Returns the claims of a container on any node, as far as they have arrived.
    #[must_use]
    pub fn claims_of(self, node: NodeAddr, name: &ContainerName) -> Vec<Claim> {
        let view = self.node().view();
        let claims = view.claims.claims_of(node);
        claims.filter(|it| it.container == *name).cloned().collect()
    }

    /// Waits until this node has a claim of a container with this name, and has applied all records. Returns false after `limit`.
    pub async fn wait_for_container(
        self,
        node: NodeAddr,
        name: &ContainerName,
        limit: Duration,
    ) -> bool {
        let mut reconciled = self.node().reconcile_count.subscribe();
        let applied = async {
            while self.claims_of(node, name).is_empty() && reconciled.changed().await.is_ok() {}
            let report = self.reconciler().reconcile().await;
            if !report.is_ok() || report.needs_retry {
                self.node().wake_reconciler.notify_one();
            }
            // A node that has just started keeps the redirects of its previous process for a moment.
            while self.reconciler().lacks_redirects().await && reconciled.changed().await.is_ok() {}
        };
        timeout(limit, applied).await.is_ok()
    }

    /// Whether [`drain_container`](crate::Cluster::drain_container) applies to the container of this node with this name.
    #[must_use]
    pub fn is_container_drained(self, name: &str) -> bool {
        self.node().view().containers.is_name_drained(name)
    }

    /// Replaces the containers that get no connections from this node's ingress and redirects. Their addresses yield to other containers.
    ///
    /// Those of this node also lose their instances, and [refuse connections](crate::Overlay::refuse_connections). They keep running, and
    /// can connect to others. The change applies in the background, and lasts until this node stops.
    pub fn set_hidden_containers(self, hidden: BTreeSet<(NodeAddr, ContainerName)>) {
        if self.node().view().set_hidden(hidden) {
            self.node().wake_reconciler.notify_one();
        }
    }

    /// Returns the current value of [`SubsystemContext::group_names`](crate::cluster::SubsystemContext::group_names).
    #[must_use]
    pub fn group_names(self) -> Vec<Instance> {
        self.node().view().groups.names.borrow().clone()
    }

    /// Waits until the overlay has the ports that [`ingress`](crate::Cluster::ingress) and [`published_ports`](crate::Cluster::published_ports) have returned.
    pub async fn wait_for_ports(self) {
        self.reconciler().wait_until_idle().await;
    }
}

/// # Applications
impl Plumbing<'_> {
    /// Replaces the applications of this node's reports and events. The first reader computes them. The cluster endpoint calls this after each change.
    ///
    /// `describe` runs at most once, and never if a later call replaces it first. It must not call [`applications`](crate::Cluster::applications).
    /// The cluster stores it, so a clone of the cluster inside of it would keep both alive.
    pub fn set_applications_with(self, describe: impl FnOnce() -> Applications + Send + 'static) {
        let applications = LazyApplications::new(describe);
        self.0.parts.applications.send_replace(applications);
    }

    /// Returns a stream with an item after each later change of the applications, the members or the public ports.
    ///
    /// All changes between two reads give one item, and an item can come without a change.
    pub fn changes(self) -> BoxStream<'static, ()> {
        let applications = self.0.parts.applications.subscribe();
        let receivers = (applications, self.node().reconcile_count.subscribe());
        let next = |(mut applications, mut reconciled): (Receiver<_>, Receiver<_>)| async move {
            tokio::select! {
                result = applications.changed() => result.ok()?,
                result = reconciled.changed() => result.ok()?,
            }
            applications.mark_unchanged();
            reconciled.mark_unchanged();
            Some(((), (applications, reconciled)))
        };
        Box::pin(stream::unfold(receivers, next))
    }
}
