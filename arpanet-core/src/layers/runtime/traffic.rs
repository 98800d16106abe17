//! Whether a container gets traffic, at which former addresses, and with which others it shares its public ports.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::time::Duration;

use super::{Check, Container, ContainerSpec, Probe};
use crate::conventions::{led_group, parse_addresses, port_owner, service_name};
use crate::{AppAddr, ContainerName, label};

const LEADER_INTERVAL: Duration = Duration::from_millis(500);
/// Each run of a command starts several processes.
const LEADER_COMMAND_INTERVAL: Duration = Duration::from_secs(1);

impl Container {
    /// Returns the value of [`label::READY`] for its current run.
    pub(crate) fn run_id(&self) -> Option<String> {
        serde_json::to_string(self.namespace.as_ref()?).ok()
    }

    pub(crate) fn is_marked_ready(&self) -> bool {
        let value = self.spec.labels.get(label::READY);
        value.is_some_and(|value| self.run_id().as_ref() == Some(value))
    }

    /// Whether a replacement keeps new connections away from it.
    pub(crate) fn is_withheld(&self) -> bool {
        self.name.is_in_replacement() && !(self.name.is_successor() && self.is_marked_ready())
    }

    pub(crate) fn former_addresses(&self) -> impl Iterator<Item = AppAddr> {
        let value = self.spec.labels.get(label::FORMER_ADDRESSES);
        parse_addresses(value.map_or("", String::as_str))
    }
}

impl ContainerSpec {
    /// Returns the id of the group whose leader gets this container's public ports.
    pub(crate) fn led_group(&self) -> Option<String> {
        led_group(&self.labels)
    }

    /// Returns the check of [`label::LEADER`]. Each result applies at once, because a write to a standby can be lost.
    pub(crate) fn leader_check(&self) -> Option<Check> {
        self.led_group()?;
        let probe = label::parse(&self.labels, None).leader?;
        let interval = match probe {
            Probe::Command { .. } => LEADER_COMMAND_INTERVAL,
            _ => LEADER_INTERVAL,
        };
        let check = Check::new(probe).with_interval(interval);
        Some((check.with_fall(NonZeroU32::MIN)).with_start_period(Duration::ZERO))
    }

    /// Returns the name under which a container requests its public ports.
    pub(crate) fn port_owner(&self, container: &ContainerName) -> String {
        let service = self.service.as_ref().map(|service| service.name.as_str());
        port_owner(container.as_str(), service, &self.labels)
    }

    /// Returns `PROJECT/SERVICE` for a replica that the cluster endpoint has created in a project.
    pub(crate) fn project_service(&self) -> Option<String> {
        let name = service_name("", None, &self.labels);
        (self.labels.contains_key(label::PLACEMENT) && !name.is_empty()).then_some(name)
    }

    /// Returns the [unit](crate::ingress::ServiceKey::unit) of a container.
    pub(crate) fn port_unit(&self) -> Option<String> {
        let mut name = self.project_service()?;
        // A renamed service shares the ports of its earlier name.
        if let Some(earlier) = self.labels.get(label::PORTS_OF).filter(|it| !it.is_empty())
            && let Some((project, _)) = name.split_once('/')
        {
            name = port_owner(&format!("{project}/{earlier}"), None, &BTreeMap::new());
        }
        Some(name)
    }
}
