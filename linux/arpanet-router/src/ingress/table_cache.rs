//! Builds a table only when its inputs change. The router applies ingress every few seconds.

use std::sync::Arc;

use arpanet_netlink::nftables::Table;

/// The last table that was built, with its inputs. The kernel can lack it.
#[derive(Debug, Clone)]
pub(super) struct TableCache<I>(Option<(I, Arc<Table>)>);

impl<I> Default for TableCache<I> {
    fn default() -> Self {
        Self(None)
    }
}

impl<I: PartialEq> TableCache<I> {
    /// Returns the inputs of the last table.
    pub(super) fn inputs(&self) -> Option<&I> {
        self.0.as_ref().map(|(inputs, _)| inputs)
    }

    /// Returns the table for these inputs. They must include everything that can change the result of `build`.
    pub(super) fn get(&mut self, inputs: I, build: impl FnOnce() -> Table) -> Arc<Table> {
        self.0.take_if(|(previous, _)| *previous != inputs);
        let (_, table) = self.0.get_or_insert_with(|| (inputs, Arc::new(build())));
        Arc::clone(table)
    }
}
