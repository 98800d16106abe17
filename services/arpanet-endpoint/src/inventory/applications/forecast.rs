//! Describes what will become of the containers of a node that is down, or whose engine has stopped. Without I/O.

use arpanet_core::application::{Cause, ServingState};

use crate::inventory::snapshot::{Presence, Snapshot, Source};
use crate::model::{AnyContainer, Condition, ContainerSummary, EngineInfo, policy};

impl Snapshot {
    /// Returns the published condition of a container, unless its node or its engine has failed since.
    pub(super) fn condition_of(&self, source: &Source, container: &ContainerSummary) -> Condition {
        let own = container.condition();
        match own.state {
            ServingState::Stopped => own,
            _ if source.presence == Presence::Down => self.with_lost_node(container),
            _ if self.live_restored.contains(&container.id) => own,
            _ if source.inventory.is_engine_stopped() => self.with_stopped_engine(container),
            _ => own,
        }
    }

    fn with_lost_node(&self, container: &ContainerSummary) -> Condition {
        const STATE: &str = "is lost with its node";
        let awaits_failover = Condition::caused(ServingState::Lost, Cause::AwaitsFailover);
        match self.is_protected(container) {
            true => self.obstacle(STATE, container).unwrap_or(awaits_failover),
            false => Condition::failed(ServingState::Lost, STATE),
        }
    }

    fn with_stopped_engine(&self, container: &ContainerSummary) -> Condition {
        const STATE: &str = "has an engine that does not respond";
        if !self.failover_settings.engines || !self.is_protected(container) {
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
            && policy::requests_failover(container.labels(), self.failover_settings)
    }

    /// `state` is the start of the reason.
    fn obstacle(&self, state: &str, container: &ContainerSummary) -> Option<Condition> {
        let mut deputies = (self.members_up()).filter(|up| container.deputies().contains(&up.node));
        let reason = if !self.has_quorum {
            format!("{state}, and cannot fail over without a majority of the nodes")
        } else if !deputies.any(|deputy| deputy.inventory.info.iter().any(EngineInfo::responds)) {
            format!("{state}, and cannot fail over while its deputies are down")
        } else {
            let failure = |up: &Source| up.inventory.failed_takeovers.get(&container.id).cloned();
            let error = self.members_up().filter_map(failure).last()?;
            format!("{state}, and its failover has failed: {error}")
        };
        Some(Condition::failed(ServingState::Lost, reason).with_cause(Cause::FailoverBlocked))
    }
}
