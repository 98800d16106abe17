//! Consul's gossip key: derived from the cluster key, and rotated with it.
//!
//! Each step of a rotation applies to all agents that Consul reaches, or fails. Agents encrypt with a new key once all
//! of them have it, and remove an old key once none of them encrypts with it. So any number of nodes can run a
//! rotation, and can stop at any step.
//!
//! A process starts with the key of its configuration and stores no others (`disable_keyring_file`), so old keys don't
//! outlive a restart. A marker file exists while a process may not have the configured key yet. If
//! [`ConsulAgent::start`] finds this marker, it restarts the process.

use arpanet_core::admission::ClusterKey;
use arpanet_core::roster::{ClusterId, Role};
use arpanet_core::{ErrorKind, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hkdf::Hkdf;
use sha2::Sha256;
use zeroize::Zeroizing;

use super::process::ConsulProcess;
use super::{ConsulAgent, files, not_running};
use crate::error::consul_error;

/// Derives the gossip key from a cluster key, so that every member can compute it. Returns it as Consul expects it.
pub(super) fn derive_gossip_key(
    cluster: &ClusterId,
    cluster_key: &ClusterKey,
) -> Result<Zeroizing<String>> {
    let mut key = Zeroizing::new([0; 32]);
    let salt = Some(cluster.as_bytes().as_slice());
    Hkdf::<Sha256>::new(salt, cluster_key.key.expose())
        .expand(b"arpanet2 consul gossip v1", key.as_mut_slice())
        .map_err(|_| consul_error(ErrorKind::Internal, "the gossip key can't be derived"))?;
    Ok(Zeroizing::new(STANDARD.encode(key.as_slice())))
}

impl ConsulAgent {
    /// Changes Consul's gossip key to that of a rotated cluster key: installs it on all reachable agents, and then
    /// encrypts with it. Agents still accept the old key until [`remove_key`](Self::remove_key). A second call does the
    /// same again.
    ///
    /// Several servers can do this at the same time. Consul does not let clients change keys, so a client only stores
    /// the key for later starts and checks whether a server responds. If one keeps responding, the servers have
    /// installed the key on this client: call [`finish_key_rotation`](Self::finish_key_rotation).
    ///
    /// # Errors
    /// [`Unavailable`](ErrorKind::Unavailable) while the process is not started, if an agent does not respond, or if no
    /// server responds to a client. Call it again in these cases, or start the agent with a membership that has the
    /// key.
    pub async fn rotate_key(&self, key: &ClusterKey) -> Result<()> {
        let (key, role) = self.store_key(key).await?;
        if !role.admits() {
            return self.client.has_leader().await.map(drop);
        }
        self.cluster_client.use_key(&key).await?;
        self.finish_key_rotation()
    }

    /// Records that this node's agent uses the configured key, so that later starts keep the process.
    ///
    /// # Errors
    /// [`Internal`](ErrorKind::Internal) if the marker file can't be removed.
    pub fn finish_key_rotation(&self) -> Result<()> {
        files::remove(&self.config.key_rotation_marker())
    }

    /// Restarts this node's agent with a rotated key. Use it for a client that missed the rotation, and that no server
    /// responds to any more.
    ///
    /// # Errors
    /// [`Unavailable`](ErrorKind::Unavailable) while the process is not started.
    pub async fn restart_with_key(&self, key: &ClusterKey) -> Result<()> {
        self.store_key(key).await?;
        let process = ConsulProcess::find_recorded(&self.config.process_file());
        self.restart(process).await
    }

    /// Removes the gossip key of an old cluster key from all reachable agents, after it has made them use the current
    /// one. For servers only. A second call does nothing.
    ///
    /// # Errors
    /// [`Unavailable`](ErrorKind::Unavailable) while the process is not started, or if an agent does not respond. Call
    /// it again in this case.
    pub async fn remove_key(&self, old: &ClusterKey, current: &ClusterKey) -> Result<()> {
        // Agents that joined in the meantime may have the old key only, and would lose their connection.
        self.rotate_key(current).await?;
        let cluster = match self.running.lock().await.as_ref() {
            Some(running) => running.membership.cluster,
            None => return Err(not_running()),
        };
        let old = derive_gossip_key(&cluster, old)?;
        self.cluster_client.remove_key(&old).await
    }

    /// Stores the key for later starts of the process. Returns it as Consul expects it, with this node's role.
    async fn store_key(&self, key: &ClusterKey) -> Result<(Zeroizing<String>, Role)> {
        let mut running = self.running.lock().await;
        let running = running.as_mut().ok_or_else(not_running)?;
        running.membership.key = key.clone();
        self.store_config(&running.membership).await?;
        let role = running.membership.local_node.role;
        Ok((derive_gossip_key(&running.membership.cluster, key)?, role))
    }
}

#[cfg(test)]
mod tests {
    use arpanet_core::admission::Secret;

    use super::*;

    #[test]
    fn derives_a_distinct_key_for_each_cluster_and_key() {
        let key = |cluster: u8, key: u8| {
            let cluster = ClusterId::from_bytes([cluster; 16]);
            let key = ClusterKey::new(1, Secret::from_bytes([key; 32]));
            derive_gossip_key(&cluster, &key).unwrap()
        };
        assert_eq!(key(1, 1), key(1, 1));
        assert_ne!(key(1, 1), key(1, 2));
        assert_ne!(key(1, 1), key(2, 1));
        // Consul expects 32 bytes.
        assert_eq!(STANDARD.decode(key(1, 1).as_bytes()).unwrap().len(), 32);
    }
}
