//! Makes the hidden containers of this host refuse connections.
//!
//! Without that, a client with the address of a duplicate, or with a port that its engine binds, would read and write outdated data.

use std::collections::HashSet;

use crate::Result;
use crate::cluster::containers::effective_addresses;
use crate::cluster::node::NodeContext;
use crate::overlay::NetNamespace;
use crate::runtime::Container;

/// The network namespaces that refuse connections.
#[derive(Debug, Default)]
pub(super) struct AppliedRefusals {
    namespaces: HashSet<NetNamespace>,
    /// Whether the refusals of an earlier process have been ended.
    is_current: bool,
}

impl AppliedRefusals {
    pub(crate) async fn reconcile(&mut self, node: &NodeContext) -> Result<()> {
        if !node.overlay.capabilities().redirects {
            return Ok(());
        }
        let (hidden, earlier) = {
            let view = node.view();
            if !(view.claims.are_hidden_known() && view.containers.are_known()) {
                return Ok(());
            }
            let namespace = |container: &Container| {
                let has_address = !effective_addresses(&container.spec).is_empty();
                container.namespace.clone().filter(|_| has_address)
            };
            let containers = view.containers.values();
            let hidden = containers.filter(|it| view.claims.is_hidden(node.addr, &it.name));
            let earlier = match self.is_current {
                true => self.namespaces.clone(),
                false => view.containers.values().filter_map(namespace).collect(),
            };
            (HashSet::from_iter(hidden.filter_map(namespace)), earlier)
        };
        for namespace in earlier.difference(&hidden) {
            node.overlay.refuse_connections(namespace, false).await?;
            self.namespaces.remove(namespace);
        }
        self.is_current = true;
        for namespace in &hidden - &self.namespaces {
            node.overlay.refuse_connections(&namespace, true).await?;
            self.namespaces.insert(namespace);
        }
        Ok(())
    }
}
