//! Monitors whether Consul has a leader, from the local agent's view.
//!
//! Watches need this in addition to their queries: a blocking query at an isolated leader continues until its timeout.

use std::sync::Arc;
use std::time::Duration;

use arpanet_core::task::spawn_boxed;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::client::ConsulClient;

/// Time between checks.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Polls the agent while there are subscribers. Clones share one task.
#[derive(Debug, Clone)]
pub(crate) struct LeaderMonitor {
    client: ConsulClient,
    /// Present while the polling task runs.
    sender: Arc<Mutex<Option<watch::Sender<bool>>>>,
}

impl LeaderMonitor {
    pub(crate) fn new(client: ConsulClient) -> Self {
        let sender = Arc::default();
        Self { client, sender }
    }

    /// Returns whether there is a leader, and its changes. The value is true until the first check.
    pub(crate) fn subscribe(&self) -> watch::Receiver<bool> {
        let mut sender = self.sender.lock();
        let start_polling = || {
            spawn_boxed(self.clone().poll());
            watch::Sender::new(true)
        };
        sender.get_or_insert_with(start_polling).subscribe()
    }

    async fn poll(self) {
        let mut interval = tokio::time::interval(POLL_INTERVAL);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            interval.tick().await;
            let has_leader = self.client.has_leader().await.unwrap_or(false);
            let mut sender = self.sender.lock();
            sender.take_if(|sender| sender.is_closed());
            let Some(sender) = &*sender else { return };
            sender.send_if_modified(|old| std::mem::replace(old, has_leader) != has_leader);
        }
    }
}

/// Waits until `has_leader` changes to this value.
pub(crate) async fn wait_for_change(has_leader: &mut watch::Receiver<bool>, value: bool) {
    while has_leader.changed().await.is_ok() {
        if *has_leader.borrow_and_update() == value {
            return;
        }
    }
    // The monitor has stopped, so there are no more changes.
    std::future::pending().await
}
