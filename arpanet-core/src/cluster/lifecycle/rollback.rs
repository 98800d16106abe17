//! Rolls back a failed startup, in reverse order.

use std::time::Duration;

use super::shutdown::clear_state;
use crate::admission::{NodeInfo, Password, Seed};
use crate::cluster::handle::Cluster;
use crate::cluster::node::NodeContext;
use crate::{ErrorKind, Result};

/// The arguments of [`Cluster::join`](crate::Cluster::join).
#[derive(Debug)]
pub(crate) struct JoinParams<'a> {
    pub(crate) password: &'a Password,
    pub(crate) info: NodeInfo,
    pub(crate) seed: Seed,
    pub(crate) replace: bool,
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

/// Runs the rollback steps in reverse order, and continues after errors.
pub(super) async fn roll_back(cluster: &Cluster, steps: Vec<RollbackStep<'_>>) {
    for step in steps.into_iter().rev() {
        if let Err(error) = run_step(cluster, step).await {
            tracing::warn!(?step, %error, "could not undo a step of a failed startup");
        }
    }
}

async fn run_step(cluster: &Cluster, step: RollbackStep<'_>) -> Result<()> {
    let (node, settings) = (cluster.node(), &cluster.parts.startup);
    match step {
        RollbackStep::WithdrawAdmission(join) => withdraw_admission(node, join).await,
        RollbackStep::ClearStore => settings.store.clear().await,
        RollbackStep::ResetOverlay => node.overlay.reset().await,
        RollbackStep::StopOverlay => node.overlay.stop().await,
        RollbackStep::LeaveDiscovery => {
            // Frees the address, which was assigned by this startup.
            if let Err(error) = node.discovery.remove_member(node.addr).await {
                tracing::debug!(%error, "could not free the node's address in the roster");
            }
            node.discovery.leave(Duration::from_millis(500)).await
        }
        RollbackStep::StopDiscovery => node.discovery.stop().await,
        RollbackStep::StopSubsystem(index) => match settings.subsystems.get(index) {
            Some(subsystem) => subsystem.stop().await,
            None => Ok(()),
        },
        RollbackStep::StopAdmission => node.admission.stop().await,
        RollbackStep::ClearState => {
            clear_state(cluster).await;
            Ok(())
        }
    }
}

/// Withdraws an admission that this node cannot use, so that its address is free for the next attempt.
async fn withdraw_admission(node: &NodeContext, join: &JoinParams<'_>) -> Result<()> {
    let (password, seed) = (join.password, join.seed);
    match node.admission.withdraw(password, &join.info, seed).await {
        Err(error) if error.kind() == ErrorKind::Unsupported => Ok(()),
        result => result.map(drop),
    }
}
