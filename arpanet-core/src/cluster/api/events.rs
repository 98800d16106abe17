//! The events of the cluster and of this node.

use tokio::sync::broadcast;

use crate::cluster::event::ClusterEvent;
use crate::cluster::handle::Cluster;
use crate::cluster::state_events::{EventId, LogReader, StateEvents};

/// # Events
impl Cluster {
    /// Returns the current state of the whole cluster, followed by its changes. Without a cluster, the stream is empty.
    ///
    /// This node keeps a connection to each other one until five minutes after the last reader.
    ///
    /// # Panics
    /// Outside of a Tokio runtime.
    #[must_use]
    pub fn state_events(&self) -> StateEvents {
        LogReader::new(self.subscribe_to_feed()).into_events()
    }

    /// Returns the changes after an event, or those from now on. If that event is too old, or from another node or an earlier start, the
    /// stream starts with [`StateChange::Resync`](crate::cluster::StateChange::Resync).
    ///
    /// The first reader waits up to a second for the other nodes.
    pub async fn state_events_after(&self, event: Option<EventId>) -> StateEvents {
        let mut reader = LogReader::new(self.subscribe_to_feed());
        reader.seek(event).await;
        reader.into_events()
    }

    /// Subscribes to the node's own events; [`state_events`](Self::state_events) has those of the whole cluster.
    /// A subscriber that is more than 256 events behind loses the oldest.
    #[must_use]
    pub fn events(&self) -> broadcast::Receiver<ClusterEvent> {
        self.node().events.subscribe()
    }
}
