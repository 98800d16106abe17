//! Pauses the reception of queries, which then wait in their sockets.

use tokio::sync::watch;

/// Counts the queries in progress, and admits new ones unless it is paused.
#[derive(Debug, Default)]
pub(crate) struct Gate {
    is_paused: watch::Sender<bool>,
    /// Each receiver stands for a query.
    queries: watch::Sender<()>,
}

/// Marks queries as being in progress until it and its clones are dropped.
#[derive(Debug, Clone)]
pub(crate) struct GatePass {
    _query: watch::Receiver<()>,
}

impl Gate {
    pub(crate) fn set_paused(&self, is_paused: bool) {
        self.is_paused.send_replace(is_paused);
    }

    /// Waits until the gate is in this state.
    pub(crate) async fn wait_for_paused(&self, expected: bool) {
        let mut changes = self.is_paused.subscribe();
        // `self` keeps the sender alive.
        let _ = changes.wait_for(|is_paused| *is_paused == expected).await;
    }

    /// Returns a pass, also while the gate is paused.
    pub(crate) fn pass(&self) -> GatePass {
        GatePass {
            _query: self.queries.subscribe(),
        }
    }

    /// Waits while the gate is paused.
    pub(crate) async fn enter(&self) -> GatePass {
        loop {
            // The pass comes first, so that `wait_until_idle` after a pause cannot miss it.
            let pass = self.pass();
            if !*self.is_paused.borrow() {
                return pass;
            }
            drop(pass);
            self.wait_for_paused(false).await;
        }
    }

    /// Waits until no query is in progress.
    pub(crate) async fn wait_until_idle(&self) {
        self.queries.closed().await;
    }
}
