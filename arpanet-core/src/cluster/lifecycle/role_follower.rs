//! Applies changes of this node's role, and publishes a [`RoleRecord`] when they are stored.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::AbortHandle;

use crate::Result;
use crate::cluster::NodeInner;
use crate::cluster::record::{self, RoleRecord};
use crate::roster::{RecoveryConfirmation, Role};
use crate::task::spawn_boxed;

/// Interval between attempts after a failure.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The state that was applied since the node has started.
#[derive(Debug, Default)]
pub(crate) struct AppliedRole {
    /// Whether the role in the membership has changed since admission was served.
    is_admission_outdated: bool,
    expected_recovery: Option<RecoveryConfirmation>,
    published: Option<RoleRecord>,
}

impl NodeInner {
    /// Starts a task that follows the role after each reconciliation. The task does not keep the node alive.
    pub(super) fn spawn_role_follower(self: &Arc<Self>) -> AbortHandle {
        let (node, mut reconcile_count) = (Arc::downgrade(self), self.reconcile_count.subscribe());
        let task = async move {
            while reconcile_count.changed().await.is_ok() {
                let Some(node) = node.upgrade() else { return };
                let result = node.follow_role().await;
                drop(node);
                if let Err(error) = result {
                    tracing::debug!(%error, "could not apply the role of this node");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                    reconcile_count.mark_changed();
                }
            }
        };
        spawn_boxed(task).abort_handle()
    }

    /// Changes the confirmed recovery, and stores it in the background.
    pub(super) fn set_recovery(&self, recovery: Option<RecoveryConfirmation>) {
        // `flush` retries a failed write, and returns its error.
        let _ = self.membership.update(
            |membership| membership.recovery == recovery,
            |membership| membership.recovery = recovery,
        );
    }

    /// Applies the node's roster entry and its confirmed recovery.
    pub(super) async fn follow_role(&self) -> Result<()> {
        let mut applied = self.applied_role.lock().await;
        let Some(membership) = self.membership.current() else {
            return Ok(());
        };
        let (role, generation, recovery) = {
            let view = self.view();
            let entry = view.roster.holder(self.addr);
            let Some(entry) = entry.filter(|entry| entry.public_key == membership.public_key)
            else {
                return Ok(());
            };
            if entry.generation == 1 && membership.recovery.or(applied.expected_recovery).is_none()
            {
                return Ok(());
            }
            let recovery = membership
                .recovery
                .filter(|it| view.needs_confirmation(*it));
            (entry.role, entry.generation, recovery)
        };
        if recovery != membership.recovery {
            self.set_recovery(recovery);
        }
        if role != membership.local_node.role {
            // The role and the roster are stored together.
            let _ = self.membership.save_roster(&self.discovery.roster().await?);
            self.set_role(role);
            applied.is_admission_outdated = true;
        }
        if applied.is_admission_outdated {
            let _lifecycle = self.lifecycle.lock().await;
            self.serve_admission(&*self.current_membership()?).await?;
            applied.is_admission_outdated = false;
        }
        if applied.expected_recovery != recovery {
            self.discovery.expect_recovery(recovery).await?;
            applied.expected_recovery = recovery;
        }
        let has_password = role.admits()
            && (membership.password_verifier.is_some()
                || self.admission.password_verifier()?.is_some());
        let role_record = RoleRecord {
            generation,
            has_password,
            recovery,
        };
        if applied.published != Some(role_record) {
            let _ = self.membership.save_roster(&self.discovery.roster().await?);
            self.membership.flush().await?;
            let value = record::encode(&role_record)?;
            self.discovery.publish(record::ROLE_KEY, value).await?;
            applied.published = Some(role_record);
        }
        let own_recovery = recovery.filter(|it| it.node == self.addr && !role.admits());
        if own_recovery.is_some_and(|it| self.view().unconfirmed_clients(it).is_empty()) {
            self.discovery.recover().await?;
        }
        Ok(())
    }

    fn set_role(&self, role: Role) {
        tracing::info!(%role, "the role of this node has changed");
        let _ = self.membership.update(
            |membership| membership.local_node.role == role,
            |membership| {
                membership.local_node.role = role;
                membership.password_verifier.take_if(|_| !role.admits());
            },
        );
    }
}
