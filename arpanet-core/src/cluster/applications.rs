//! What the cluster endpoint reports to the cluster logic: the applications, and the containers that must get no traffic.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::Cluster;
use super::node_view::NodeView;
use crate::application::Applications;
use crate::{ContainerName, NodeAddr};

impl NodeView {
    pub(super) fn is_hidden(&self, node: NodeAddr, container: &ContainerName) -> bool {
        self.records.is_hidden(node, container)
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
