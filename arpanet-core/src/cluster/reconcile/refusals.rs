//! Makes the hidden containers of this host refuse connections.
//!
//! Without that, a client with the address of a duplicate, or with a port that its engine binds, would read and write outdated data.

use std::collections::HashSet;

use crate::Result;
use crate::cluster::NodeInner;
use crate::cluster::ipam::effective_addresses;
use crate::overlay::NetNamespace;
use crate::runtime::Container;

/// The network namespaces that refuse connections.
#[derive(Debug, Default)]
pub(super) struct AppliedRefusals {
    namespaces: HashSet<NetNamespace>,
    /// Whether the refusals of an earlier process have been ended.
    is_current: bool,
}

impl NodeInner {
    pub(super) async fn reconcile_refusals(&self, applied: &mut AppliedRefusals) -> Result<()> {
        if !self.overlay.capabilities().redirects {
            return Ok(());
        }
        let (hidden, earlier) = {
            let view = self.view();
            if !(view.hidden_containers_known && view.containers_known) {
                return Ok(());
            }
            let namespace = |container: &Container| {
                let has_address = !effective_addresses(&container.spec).is_empty();
                container.namespace.clone().filter(|_| has_address)
            };
            let containers = view.containers.values();
            let hidden = containers.filter(|it| view.is_hidden(self.addr, &it.name));
            let earlier = match applied.is_current {
                true => applied.namespaces.clone(),
                false => view.containers.values().filter_map(namespace).collect(),
            };
            (HashSet::from_iter(hidden.filter_map(namespace)), earlier)
        };
        for namespace in earlier.difference(&hidden) {
            self.overlay.refuse_connections(namespace, false).await?;
            applied.namespaces.remove(namespace);
        }
        applied.is_current = true;
        for namespace in &hidden - &applied.namespaces {
            self.overlay.refuse_connections(&namespace, true).await?;
            applied.namespaces.insert(namespace);
        }
        Ok(())
    }
}
