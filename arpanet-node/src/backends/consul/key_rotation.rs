//! Rotates the gossip key of Consul together with the cluster key.
//!
//! Each server installs the new key on all Consul agents that it reaches, so the rotation also works on both sides of a partition,
//! and does not depend on one node. Former keys remain usable for a while. Only servers that had a former key remove it, because
//! these know that it is older. A client that missed the rotation restarts its Consul agent with the new key.

use std::sync::Arc;
use std::time::Duration;

use arpanet_consul::ConsulAgent;
use arpanet_core::admission::{ClusterKey, ClusterKeys};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

/// Attempts fail, for example, while Consul has not yet detected that an agent has failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Time without a response from a server after which a client restarts its Consul agent, because it may have no common key.
const ISOLATION_TIMEOUT: Duration = Duration::from_secs(10);

/// Time with responses from servers after which a client has the new key. Serf detects agents without a common key in less time.
const CONFIRMATION_TIME: Duration = Duration::from_secs(30);

/// Time in which former keys remain usable. Rotations that other servers have started complete within it.
const KEY_OVERLAP: Duration = Duration::from_secs(10);

/// The progress of a rotation on this node.
#[derive(Debug)]
pub(super) struct ConsulKeyRotation {
    agent: Arc<ConsulAgent>,
    /// Notified after each rotation.
    rotated: Arc<Notify>,
    current_key: ClusterKey,
    is_rotated: bool,
    /// Keys to remove, the latest last.
    former_keys: Vec<ClusterKey>,
}

impl ConsulKeyRotation {
    /// Creates the rotation for a Consul agent that has started with `current_key`.
    pub(super) const fn new(
        agent: Arc<ConsulAgent>,
        current_key: ClusterKey,
        rotated: Arc<Notify>,
    ) -> Self {
        Self {
            agent,
            rotated,
            current_key,
            is_rotated: true,
            former_keys: Vec::new(),
        }
    }

    /// Follows the cluster key until the node stops.
    pub(super) async fn follow(mut self, mut keys: watch::Receiver<ClusterKeys>) {
        loop {
            let key = keys.borrow_and_update().key.clone();
            self.set_key(key);
            let changed = tokio::select! {
                () = self.run_pending() => keys.changed().await,
                changed = keys.changed() => changed,
            };
            if changed.is_err() {
                return;
            }
        }
    }

    fn set_key(&mut self, key: ClusterKey) {
        if key != self.current_key {
            let former = std::mem::replace(&mut self.current_key, key);
            self.former_keys.push(former);
            self.is_rotated = false;
        }
    }

    /// Can be cancelled at any time. The next call continues.
    async fn run_pending(&mut self) {
        if !self.is_rotated {
            match self.agent.is_server().await {
                true => self.rotate_all_agents().await,
                false => self.rotate_own_agent().await,
            }
            self.is_rotated = true;
            self.rotated.notify_one();
        }
        if !self.former_keys.is_empty() {
            sleep(KEY_OVERLAP).await;
        }
        while let Some(former) = self.former_keys.last()
            && self.agent.is_server().await
        {
            match self.agent.remove_key(former, &self.current_key).await {
                Ok(()) => {
                    self.former_keys.pop();
                }
                Err(error) => {
                    tracing::debug!(%error, "could not remove a former key from all Consul agents");
                    sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    /// For servers.
    async fn rotate_all_agents(&self) {
        while let Err(error) = self.agent.rotate_key(&self.current_key).await {
            tracing::debug!(%error, "could not install the new key on all Consul agents");
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// For clients, which receive the key from servers.
    async fn rotate_own_agent(&mut self) {
        self.former_keys.clear();
        let mut since = Instant::now();
        let mut was_reachable = None;
        loop {
            let response = self.agent.rotate_key(&self.current_key).await;
            if was_reachable != Some(response.is_ok()) {
                was_reachable = Some(response.is_ok());
                since = Instant::now();
            }
            let result = match response {
                Ok(()) if since.elapsed() > CONFIRMATION_TIME => self.agent.finish_key_rotation(),
                Err(error) if since.elapsed() > ISOLATION_TIMEOUT => {
                    tracing::warn!(%error, "Consul reaches no server; restarting it with the new cluster key");
                    self.agent.restart_with_key(&self.current_key).await
                }
                _ => {
                    sleep(RETRY_INTERVAL).await;
                    continue;
                }
            };
            match result {
                Ok(()) => return,
                Err(error) => tracing::warn!(%error, "could not rotate Consul's key; retrying"),
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}
