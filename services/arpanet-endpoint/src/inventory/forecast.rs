//! Describes what will become of the containers of a node that is down, or whose engine has stopped. Without I/O.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::NodeAddr;
use arpanet_core::application::{Cause, ServingState};
use arpanet_core::relocation::FailoverSettings;

use crate::docker::ContainerIdBuf;
use crate::model::{AnyContainer, Condition, ContainerSummary, policy};

/// What decides whether a container fails over.
#[derive(Debug)]
pub(super) struct FailoverForecast<'a> {
    pub(super) settings: FailoverSettings,
    pub(super) has_quorum: bool,
    /// The nodes that are up, and whose engine responds.
    pub(super) working: BTreeSet<NodeAddr>,
    /// See [`Inventory::failed_takeovers`](crate::model::Inventory::failed_takeovers).
    pub(super) failures: BTreeMap<&'a ContainerIdBuf, &'a String>,
}

impl FailoverForecast<'_> {
    pub(super) fn with_lost_node(&self, container: &ContainerSummary) -> Condition {
        const STATE: &str = "is lost with its node";
        let awaits_failover = Condition::caused(ServingState::Lost, Cause::AwaitsFailover);
        match self.is_protected(container) {
            true => self.obstacle(STATE, container).unwrap_or(awaits_failover),
            false => Condition::failed(ServingState::Lost, STATE),
        }
    }

    pub(super) fn with_stopped_engine(&self, container: &ContainerSummary) -> Condition {
        const STATE: &str = "has an engine that does not respond";
        if !self.settings.engines || !self.is_protected(container) {
            return Condition::failed(ServingState::Lost, STATE);
        }
        let reason =
            format!("{STATE}, and fails over after five grace periods unless it still serves");
        let awaits_failover =
            Condition::failed(ServingState::Lost, reason).with_cause(Cause::AwaitsFailover);
        self.obstacle(STATE, container).unwrap_or(awaits_failover)
    }

    fn is_protected(&self, container: &ContainerSummary) -> bool {
        container.is_serving()
            && !container.deputies().is_empty()
            && policy::requests_failover(container.labels(), self.settings)
    }

    /// `state` is the start of the reason.
    fn obstacle(&self, state: &str, container: &ContainerSummary) -> Option<Condition> {
        let mut deputies = container.deputies().iter();
        let reason = if !self.has_quorum {
            format!("{state}, and cannot fail over without a majority of the nodes")
        } else if !deputies.any(|node| self.working.contains(node)) {
            format!("{state}, and cannot fail over while its deputies are down")
        } else {
            let error = self.failures.get(&container.id)?;
            format!("{state}, and its failover has failed: {error}")
        };
        Some(Condition::failed(ServingState::Lost, reason).with_cause(Cause::FailoverBlocked))
    }
}
