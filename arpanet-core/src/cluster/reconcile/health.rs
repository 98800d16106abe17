//! Selects the containers whose health is checked, and reports changes of their health.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use tokio::time::Instant;

use super::AppliedState;
use crate::cluster::{ClusterEvent, NodeInner};
use crate::health::ContainerHealth;
use crate::overlay::AttachAddr;
use crate::runtime::ContainerState;
use crate::{ContainerName, NodeAddr};

impl AppliedState {
    /// Returns the lowest address that a container is attached to.
    fn lowest_address(&self, local_node: NodeAddr, name: &ContainerName) -> Option<Ipv4Addr> {
        let ips = self
            .attachments_of(name)
            .filter_map(|(_, addr)| match addr {
                AttachAddr::Application(addr) => (!self.has_lost(name, *addr)).then(|| addr.ip()),
                AttachAddr::Plugin(block) => Some(local_node.plugin(*block)),
            });
        ips.min()
    }
}

impl NodeInner {
    /// Selects the containers to check: those that run and have an address.
    pub(crate) fn update_monitored_containers(
        &self,
        applied: &AppliedState,
        changed: &BTreeSet<ContainerName>,
    ) {
        let view = &mut *self.view();
        let has_checks = |name| {
            view.containers
                .get(name)
                .is_some_and(|container| !container.spec.checks.is_empty())
        };
        if !changed
            .iter()
            .any(|name| has_checks(name) || view.checks.is_monitored(name))
        {
            return;
        }
        let monitored = view.containers.values().filter_map(|container| {
            let running = container.state == ContainerState::Running;
            let is_monitored = running && !container.spec.checks.is_empty();
            let ip = is_monitored.then(|| applied.lowest_address(self.addr, &container.name));
            Some((container, ip.flatten()?))
        });
        if view.checks.set_containers(Instant::now(), monitored) {
            self.checks_changed.notify_one();
        }
    }

    /// Emits an event for each container whose health has changed.
    pub(crate) fn report_health_changes(
        &self,
        applied: &mut AppliedState,
        changed: &BTreeSet<ContainerName>,
    ) {
        for container in changed {
            let health = {
                let view = self.view();
                view.containers
                    .get(container)
                    .and_then(|container| view.health(container))
            };
            let Some(health) = &health else {
                applied.reported_health.remove(container);
                continue;
            };
            let is_changed = match applied
                .reported_health
                .insert(container.clone(), health.clone())
            {
                Some(previous) => !previous.has_same_state(health),
                None => !matches!(health, ContainerHealth::Starting { .. }),
            };
            if is_changed {
                self.emit(ClusterEvent::Health {
                    container: container.clone(),
                    health: health.clone(),
                });
            }
        }
    }
}
