//! What the cluster endpoint reports to the cluster logic: the applications, and the containers that must get no traffic.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::Cluster;
use super::node_view::NodeView;
use crate::application::Applications;
use crate::{ContainerName, NodeAddr};

impl NodeView {
    pub(super) fn is_hidden(&self, node: NodeAddr, container: &ContainerName) -> bool {
        !self.hidden_containers.is_empty()
            && self.hidden_containers.contains(&(node, container.clone()))
    }
}

impl Cluster {
    /// Returns the services and the data of all Docker engines. They are empty until [`set_applications`](Self::set_applications).
    #[must_use]
    pub fn applications(&self) -> Arc<Applications> {
        Arc::clone(&self.node.applications.borrow())
    }

    /// Replaces the applications of this node's reports and events. The cluster endpoint calls this after each change.
    pub fn set_applications(&self, applications: Applications) {
        let applications = Arc::new(applications);
        (self.node.applications).send_if_modified(|it| std::mem::replace(it, applications) != *it);
    }

    /// Replaces the containers that get no connections from this node's ingress. Those of this node also lose their instances.
    ///
    /// They keep running, with their addresses. The change applies in the background, and lasts until this node stops.
    pub fn set_hidden_containers(&self, hidden: BTreeSet<(NodeAddr, ContainerName)>) {
        let view = &mut *self.node.view();
        let changed = &view.hidden_containers ^ &hidden;
        if changed.is_empty() {
            return;
        }
        let local = changed.into_iter().filter(|it| it.0 == self.node.addr);
        view.containers.changed.extend(local.map(|it| it.1));
        view.records.ingress.has_changed = true;
        view.hidden_containers = hidden;
        self.node.wake_reconciler.notify_one();
    }
}
