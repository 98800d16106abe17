//! What the cluster endpoint reports to the cluster logic: the applications, and the containers that must get no traffic.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};

use super::Cluster;
use super::node_view::NodeView;
use crate::application::Applications;
use crate::{ContainerName, NodeAddr};

type Describe = Box<dyn FnOnce() -> Arc<Applications> + Send>;

/// Applications that are computed when they are first read. Clones share the result.
#[derive(Debug, Clone)]
pub(super) struct LazyApplications(Arc<LazyLock<Arc<Applications>, Describe>>);

impl LazyApplications {
    fn new(describe: impl FnOnce() -> Applications + Send + 'static) -> Self {
        Self(Arc::new(LazyLock::new(Box::new(|| Arc::new(describe())))))
    }

    pub(super) fn into_value(self) -> Arc<Applications> {
        Arc::clone(&self.0)
    }
}

impl Default for LazyApplications {
    fn default() -> Self {
        Self::new(Applications::default)
    }
}

impl NodeView {
    pub(super) fn is_hidden(&self, node: NodeAddr, container: &ContainerName) -> bool {
        self.records.is_hidden(node, container)
    }
}

impl Cluster {
    /// Returns the services and the data of all Docker engines. They are empty until [`set_applications`](Self::set_applications).
    #[must_use]
    pub fn applications(&self) -> Arc<Applications> {
        let current = self.node.applications.borrow().clone();
        current.into_value()
    }

    /// Replaces the applications of this node's reports and events.
    pub fn set_applications(&self, applications: Applications) {
        self.set_applications_with(|| applications);
    }

    /// Like [`set_applications`](Self::set_applications), but the first reader computes them. The cluster endpoint calls this after each change.
    ///
    /// `describe` runs at most once, and never if a later call replaces it first. It must not call [`applications`](Self::applications).
    /// The cluster stores it, so a clone of the cluster inside of it would keep both alive.
    pub fn set_applications_with(&self, describe: impl FnOnce() -> Applications + Send + 'static) {
        let applications = LazyApplications::new(describe);
        self.node.applications.send_replace(applications);
    }

    /// Replaces the containers that get no connections from this node's ingress and redirects. Their addresses yield to other containers.
    ///
    /// Those of this node also lose their instances, and [refuse connections](crate::Overlay::refuse_connections). They keep running, and
    /// can connect to others. The change applies in the background, and lasts until this node stops.
    pub fn set_hidden_containers(&self, hidden: BTreeSet<(NodeAddr, ContainerName)>) {
        let view = &mut *self.node.view();
        let changed = view.records.replace_hidden(hidden);
        let was_known = std::mem::replace(&mut view.hidden_containers_known, true);
        if changed.is_empty() && was_known {
            return;
        }
        let local = changed.into_iter().filter(|it| it.0 == self.node.addr);
        view.containers.changed.extend(local.map(|it| it.1));
        view.records.ingress.has_changed = true;
        self.node.wake_reconciler.notify_one();
    }

    /// Replaces the names of the networks that count as [used](Self::is_network_used_elsewhere), although no container needs to run in them.
    ///
    /// The cluster endpoint names those in which a move, a deploy or a failover will start a container. This lasts until this node stops.
    pub fn set_kept_networks(&self, names: BTreeSet<String>) {
        self.node.view().kept_networks = names;
    }
}
