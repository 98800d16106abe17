//! The role of this node, and the keys with which it admits others.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use super::context::{Lifecycle, NodeContext};
use crate::admission::{ClusterKeys, Membership};
use crate::cluster::records::RoleRecord;
use crate::roster::{RecoveryConfirmation, RosterEntry};
use crate::{Error, ErrorKind, Result};

/// Time that a node has to store its new role.
const STORE_TIMEOUT: Duration = Duration::from_secs(15);

impl NodeContext {
    pub(crate) fn current_membership(&self) -> Result<Arc<Membership>> {
        self.membership.current().ok_or_else(|| {
            let message = format!("node {} is not in a cluster", self.addr);
            Error::new(ErrorKind::Unavailable, message)
        })
    }

    /// Reads the clock by which tokens expire.
    pub(crate) fn time_since_1970(&self) -> Duration {
        let now = self.admission.now();
        now.duration_since(UNIX_EPOCH).unwrap_or_default()
    }

    /// Fails on a client. `action` completes the sentence "a client cannot".
    pub(crate) fn check_is_server(&self, action: &str) -> Result<()> {
        if self.current_membership()?.local_node.role.admits() {
            return Ok(());
        }
        let message = format!("node {} is a client and cannot {action}", self.addr);
        let view = self.view();
        let hint = match view.members.running_servers().next() {
            Some(_) => "do it on a boot or server node".to_owned(),
            None => format!("no server is reachable: {}", view.roles().recovery_hint()),
        };
        Err(Error::new(ErrorKind::PermissionDenied, message).with_hint(hint))
    }

    /// Waits until a node has stored a role, and a password verifier if `with_password` is set.
    pub(crate) async fn wait_for_role(
        &self,
        entry: &RosterEntry,
        with_password: bool,
    ) -> Result<()> {
        let RosterEntry {
            node, name, role, ..
        } = entry;
        let is_stored = |role_record: RoleRecord| {
            role_record.generation >= entry.generation
                && (role_record.has_password || !with_password)
        };
        let mut reconcile_count = self.reconcile_count.subscribe();
        let stored = async {
            while !self
                .view()
                .roles()
                .role_record(*node)
                .is_some_and(is_stored)
            {
                // `self` keeps the sender alive.
                let _ = reconcile_count.changed().await;
            }
        };
        let result = tokio::time::timeout(STORE_TIMEOUT, stored).await;
        result.map_err(|_| {
            let seconds = STORE_TIMEOUT.as_secs();
            let message =
                format!("node {node} ({name}) has not stored the role {role} within {seconds} s");
            Error::new(ErrorKind::Timeout, message)
                .with_hint("the change continues; run arpanet2 doctor on that node")
        })
    }

    /// Changes the confirmed recovery, and stores it in the background.
    pub(crate) fn set_recovery(&self, recovery: Option<RecoveryConfirmation>) {
        // `flush` retries a failed write, and returns its error.
        let _ = self.membership.update(
            |membership| membership.recovery == recovery,
            |membership| membership.recovery = recovery,
        );
    }

    /// Admits further nodes according to the current role and password.
    pub(crate) async fn renew_admission(&self, lifecycle: &Lifecycle) -> Result<()> {
        let membership = self.current_membership()?;
        match lifecycle {
            Lifecycle::Up { policy, .. } => {
                self.admission.serve(&membership, Arc::clone(policy)).await
            }
            Lifecycle::Down => Ok(()),
        }
    }

    /// Admits further nodes with these keys. Returns `false` while the node is not in a cluster.
    pub(crate) async fn serve_keys(
        &self,
        keys: &ClusterKeys,
        mut lifecycle: tokio::sync::MutexGuard<'_, Lifecycle>,
    ) -> Result<bool> {
        let Lifecycle::Up {
            served_keys,
            policy,
            ..
        } = &mut *lifecycle
        else {
            return Ok(false);
        };
        let Some(membership) = self.membership.current() else {
            return Ok(false);
        };
        if served_keys != keys {
            self.admission
                .serve(&membership, Arc::clone(policy))
                .await?;
            *served_keys = keys.clone();
            tracing::info!(id = keys.key.id, "the cluster key was rotated");
        }
        Ok(true)
    }
}
