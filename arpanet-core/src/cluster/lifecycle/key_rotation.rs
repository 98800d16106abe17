//! Rotation of the cluster key and the cluster password.

use tokio::sync::MutexGuard;

use super::Lifecycle;
use crate::Result;
use crate::admission::{ClusterKeys, Password, PasswordVerifier};
use crate::cluster::reconcile::{AppliedState, ReconcileReport};
use crate::cluster::{Cluster, NodeInner};
use crate::discovery::WriteResult;

impl Cluster {
    /// Rotates the cluster key. Each call creates another key.
    ///
    /// When this returns, all live members have the new key, except those in the result. They receive it when they
    /// reconnect. Container traffic does not use this key.
    ///
    /// # Errors
    /// - [`PermissionDenied`](crate::ErrorKind::PermissionDenied) on a client node
    /// - [`Unsupported`](crate::ErrorKind::Unsupported) if discovery has no key rotation
    /// - [`Unavailable`](crate::ErrorKind::Unavailable) while this node is not in a cluster
    pub async fn rekey(&self) -> Result<WriteResult> {
        self.node.check_is_server("change keys")?;
        self.rotate_key(None).await
    }

    /// Changes the cluster password, and rotates the cluster key.
    ///
    /// Members that have acknowledged the change reject the old password.
    ///
    /// # Errors
    /// Same as [`rekey`](Self::rekey), and those of
    /// [`Admission::create_password_verifier`](crate::admission::Admission::create_password_verifier).
    pub async fn change_password(&self, password: &Password) -> Result<WriteResult> {
        password.check_not_token()?;
        self.node.check_is_server("change keys")?;
        let verifier = self
            .node
            .admission
            .create_password_verifier(password)
            .await?;
        self.change_password_verifier(verifier).await
    }

    /// Same as [`change_password`](Self::change_password), for callers that must not send the password to this process.
    ///
    /// The verifier comes from
    /// [`Admission::create_password_verifier`](crate::admission::Admission::create_password_verifier).
    ///
    /// # Errors
    /// Same as [`rekey`](Self::rekey).
    pub async fn change_password_verifier(
        &self,
        verifier: PasswordVerifier,
    ) -> Result<WriteResult> {
        self.node.check_is_server("change keys")?;
        self.rotate_key(Some(verifier)).await
    }

    /// Sets the password of this server alone, for clusters without key rotation. Other servers keep their passwords.
    ///
    /// The password is stored when this returns. With key rotation, use
    /// [`change_password_verifier`](Self::change_password_verifier), because each new key can replace it.
    ///
    /// # Errors
    /// [`PermissionDenied`](crate::ErrorKind::PermissionDenied) on a client node, and those of the store.
    pub async fn set_local_password(&self, verifier: PasswordVerifier) -> Result<()> {
        let node = &self.node;
        node.check_is_server("change keys")?;
        let verifier = Some(verifier);
        let _lifecycle = node.lifecycle.lock().await;
        // `flush` retries a failed write, and returns its error.
        let _ = node.membership.update(
            |membership| membership.password_verifier == verifier,
            |membership| membership.password_verifier.clone_from(&verifier),
        );
        node.serve_admission(&*node.current_membership()?).await?;
        node.membership.flush().await
    }

    pub(super) async fn rotate_key(
        &self,
        verifier: Option<PasswordVerifier>,
    ) -> Result<WriteResult> {
        let node = &self.node;
        let result = node.discovery.rotate_key(verifier).await?;
        let keys = node.discovery.watch_keys().await?.borrow().clone();
        // The new key must survive a power failure once this returns.
        if !node.membership.save_keys(&keys)? {
            node.membership.flush().await?;
        }
        node.serve_keys(&keys, node.lifecycle.lock().await).await?;
        Ok(result)
    }
}

impl NodeInner {
    /// Stores rotated keys, and uses them for the admission of further nodes.
    pub(crate) async fn reconcile_keys(
        &self,
        applied: &mut AppliedState,
        report: &mut ReconcileReport,
    ) {
        let keys = self.view().keys.clone();
        let Some(keys) = keys.filter(|keys| applied.keys.as_ref() != Some(keys)) else {
            return;
        };
        let is_applied = match self.membership.save_keys(&keys) {
            // `lock` would deadlock: startup holds this lock while it waits for a reconciliation.
            Ok(true) => match self.lifecycle.try_lock() {
                Ok(lifecycle) => self.serve_keys(&keys, lifecycle).await,
                Err(_) => Ok(false),
            },
            result => result,
        };
        match is_applied {
            Ok(true) => applied.keys = Some(keys),
            Ok(false) => report.needs_retry = true,
            Err(error) => report
                .other_errors
                .push(error.context("could not store the new cluster key")),
        }
    }

    /// Admits further nodes with these keys. Returns `false` while the node is not in a cluster.
    async fn serve_keys(
        &self,
        keys: &ClusterKeys,
        mut lifecycle: MutexGuard<'_, Lifecycle>,
    ) -> Result<bool> {
        let Lifecycle::Up { served_keys, .. } = &mut *lifecycle else {
            return Ok(false);
        };
        let Some(membership) = self.membership.current() else {
            return Ok(false);
        };
        if served_keys != keys {
            self.serve_admission(&membership).await?;
            *served_keys = keys.clone();
            tracing::info!(id = keys.key.id, "the cluster key was rotated");
        }
        Ok(true)
    }
}
