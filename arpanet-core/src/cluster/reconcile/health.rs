//! Selects the containers whose health is checked, and reports changes of their health.

use std::collections::BTreeSet;

use tokio::time::Instant;

use super::applied::ContainerPass;
use crate::ContainerName;
use crate::cluster::event::ClusterEvent;
use crate::health::ContainerHealth;
use crate::runtime::{Container, ContainerState};

impl ContainerPass<'_> {
    /// Selects the containers to check: those that run and have an address.
    pub(super) fn update_monitored_containers(&self, changed: &BTreeSet<ContainerName>) {
        let view = &mut *self.node.view();
        let is_checked = |container: &Container| {
            !container.spec.checks.is_empty() || container.spec.led_group().is_some()
        };
        let has_checks = |name| view.containers.get(name).is_some_and(is_checked);
        if !changed
            .iter()
            .any(|name| has_checks(name) || view.checks.is_monitored(name))
        {
            return;
        }
        let monitored = view.containers.values().filter_map(|container| {
            let running = container.state == ContainerState::Running;
            let is_monitored = running && is_checked(container);
            let ip =
                is_monitored.then(|| self.applied.lowest_address(self.node.addr, &container.name));
            Some((container, ip.flatten()?))
        });
        if view.checks.set_containers(Instant::now(), monitored) {
            self.checks.wake();
        }
    }

    /// Emits an event for each container whose health has changed.
    pub(super) fn report_health_changes(&mut self, changed: &BTreeSet<ContainerName>) {
        for container in changed {
            let health = {
                let view = self.node.view();
                view.containers
                    .get(container)
                    .and_then(|container| view.checks.running_health(container))
            };
            let Some(health) = &health else {
                self.applied.reported_health.remove(container);
                continue;
            };
            let is_changed = match self
                .applied
                .reported_health
                .insert(container.clone(), health.clone())
            {
                Some(previous) => !previous.has_same_state(health),
                None => !matches!(health, ContainerHealth::Starting { .. }),
            };
            if is_changed {
                self.node.emit(ClusterEvent::Health {
                    container: container.clone(),
                    health: health.clone(),
                });
            }
        }
    }
}
