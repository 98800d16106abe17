//! Applies changes of this node's role, and publishes a [`RoleRecord`] when they are stored.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::AbortHandle;

use crate::Result;
use crate::cluster::node::NodeContext;

use crate::cluster::records::{RoleRecord, record};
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

/// Follows the roster entry of this node.
#[derive(Debug)]
pub(crate) struct RoleFollower {
    node: Arc<NodeContext>,

    /// The lock allows one change of the role at a time.
    pub(crate) applied: tokio::sync::Mutex<AppliedRole>,
}

impl RoleFollower {
    pub(crate) fn new(node: Arc<NodeContext>) -> Self {
        Self {
            node,
            applied: tokio::sync::Mutex::default(),
        }
    }

    /// Starts a task that follows the role after each reconciliation. The task does not keep the node alive.
    pub(crate) fn spawn(self: &Arc<Self>) -> AbortHandle {
        let (follower, mut reconcile_count) =
            (Arc::downgrade(self), self.node.reconcile_count.subscribe());
        let task = async move {
            while reconcile_count.changed().await.is_ok() {
                let Some(follower) = follower.upgrade() else {
                    return;
                };
                let result = follower.follow_role().await;
                drop(follower);
                if let Err(error) = result {
                    tracing::debug!(%error, "could not apply the role of this node");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                    reconcile_count.mark_changed();
                }
            }
        };
        spawn_boxed(task).abort_handle()
    }

    /// Applies the node's roster entry and its confirmed recovery.
    pub(crate) async fn follow_role(&self) -> Result<()> {
        let mut applied = self.applied.lock().await;
        let Some(membership) = self.node.membership.current() else {
            return Ok(());
        };
        let (role, generation, recovery) = {
            let view = self.node.view();
            let entry = view.members.roster().holder(self.node.addr);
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
                .filter(|it| view.roles().needs_confirmation(*it));
            (entry.role, entry.generation, recovery)
        };
        if recovery != membership.recovery {
            self.node.set_recovery(recovery);
        }
        if role != membership.local_node.role {
            // The role and the roster are stored together.
            let _ = self
                .node
                .membership
                .save_roster(&self.node.discovery.roster().await?);
            self.set_role(role);
            applied.is_admission_outdated = true;
        }
        if applied.is_admission_outdated {
            let lifecycle = self.node.lifecycle.lock().await;
            self.node.renew_admission(&lifecycle).await?;
            applied.is_admission_outdated = false;
        }
        if applied.expected_recovery != recovery {
            self.node.discovery.expect_recovery(recovery).await?;
            applied.expected_recovery = recovery;
        }
        let has_password = role.admits()
            && (membership.password_verifier.is_some()
                || self.node.admission.password_verifier()?.is_some());
        let role_record = RoleRecord {
            generation,
            has_password,
            recovery,
        };
        if applied.published != Some(role_record) {
            let _ = self
                .node
                .membership
                .save_roster(&self.node.discovery.roster().await?);
            self.node.membership.flush().await?;
            let value = record::encode(&role_record)?;
            self.node.discovery.publish(record::ROLE_KEY, value).await?;
            applied.published = Some(role_record);
        }
        let own_recovery = recovery.filter(|it| it.node == self.node.addr && !role.admits());
        if own_recovery
            .is_some_and(|it| self.node.view().roles().unconfirmed_clients(it).is_empty())
        {
            self.node.discovery.recover().await?;
        }
        Ok(())
    }

    fn set_role(&self, role: Role) {
        tracing::info!(%role, "the role of this node has changed");
        let _ = self.node.membership.update(
            |membership| membership.local_node.role == role,
            |membership| {
                membership.local_node.role = role;
                membership.password_verifier.take_if(|_| !role.admits());
            },
        );
    }
}
