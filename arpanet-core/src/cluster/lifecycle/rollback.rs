//! Rolls back a failed startup, in reverse order.

use std::time::Duration;

use crate::admission::{NodeInfo, Password, Seed};
use crate::cluster::NodeInner;
use crate::{ErrorKind, Result};

/// The arguments of [`Cluster::join`](crate::Cluster::join).
#[derive(Debug)]
pub(super) struct JoinParams<'a> {
    pub(super) password: &'a Password,
    pub(super) info: NodeInfo,
    pub(super) seed: Seed,
    pub(super) replace: bool,
}

/// The rollback of one startup step.
#[derive(Debug, Clone, Copy)]
pub(super) enum RollbackStep<'a> {
    /// Asks the seed to withdraw the admission, while other nodes do not know this node yet, or after a join with a token.
    WithdrawAdmission(&'a JoinParams<'a>),
    ClearStore,
    ResetOverlay,
    StopOverlay,
    LeaveDiscovery,
    StopDiscovery,
    StopSubsystem(usize),
    StopAdmission,
    ClearState,
}

impl NodeInner {
    /// Runs the rollback steps in reverse order, and continues after errors.
    pub(super) async fn roll_back(&self, steps: Vec<RollbackStep<'_>>) {
        for step in steps.into_iter().rev() {
            if let Err(error) = self.run_step(step).await {
                tracing::warn!(?step, %error, "could not undo a step of a failed startup");
            }
        }
    }

    async fn run_step(&self, step: RollbackStep<'_>) -> Result<()> {
        match step {
            RollbackStep::WithdrawAdmission(join) => self.withdraw_admission(join).await,
            RollbackStep::ClearStore => self.store.clear().await,
            RollbackStep::ResetOverlay => self.overlay.reset().await,
            RollbackStep::StopOverlay => self.overlay.stop().await,
            RollbackStep::LeaveDiscovery => {
                // Frees the address, which was assigned by this startup.
                if let Err(error) = self.discovery.remove_member(self.addr).await {
                    tracing::debug!(%error, "could not free the node's address in the roster");
                }
                self.discovery.leave(Duration::from_millis(500)).await
            }
            RollbackStep::StopDiscovery => self.discovery.stop().await,
            RollbackStep::StopSubsystem(index) => match self.subsystems.get(index) {
                Some(subsystem) => subsystem.stop().await,
                None => Ok(()),
            },
            RollbackStep::StopAdmission => self.admission.stop().await,
            RollbackStep::ClearState => {
                self.clear_state().await;
                Ok(())
            }
        }
    }

    /// Withdraws an admission that this node cannot use, so that its address is free for the next attempt.
    async fn withdraw_admission(&self, join: &JoinParams<'_>) -> Result<()> {
        let (password, seed) = (join.password, join.seed);
        match self.admission.withdraw(password, &join.info, seed).await {
            Err(error) if error.kind() == ErrorKind::Unsupported => Ok(()),
            result => result.map(drop),
        }
    }
}
