//! What a node publishes about a container with a leader check.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::cluster::containers::effective_addresses;
use crate::cluster::traffic::{Traffic, names_at};
use crate::deployment::ServiceSpec;
use crate::leadership::MemberRole;
use crate::runtime::{Container, ContainerState};
use crate::{AppAddr, ContainerName, label};

/// A running member of a group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberRecord {
    /// The id of its group.
    pub(super) group: String,
    pub(super) container: ContainerName,
    pub(super) key: String,
    pub(super) addresses: Vec<AppAddr>,
    /// The addresses in the network of a router to which it is only open. The group's name could hide one of the router's own there.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) unnamed: BTreeSet<AppAddr>,
    pub(super) role: MemberRole,
    /// Whether it has passed in its current run. A node that has missed that time can still have its clients.
    pub(super) has_led: bool,
}

/// Returns the records of this node's members, by their lowest addresses. So a renaming in a deploy replaces a record, and adds no second leader.
pub(crate) fn describe_members(
    traffic: &Traffic<'_>,
    has_lost: impl Fn(&ContainerName, AppAddr) -> bool,
) -> BTreeMap<Ipv4Addr, MemberRecord> {
    let describe = |container: &Container| {
        let addresses = effective_addresses(&container.spec).into_iter();
        let mut addresses = Vec::from_iter(addresses.map(|(addr, _)| addr));
        addresses.retain(|addr| !has_lost(&container.name, *addr));
        let lowest = addresses.iter().map(|addr| addr.ip()).min()?;
        let is_for_router = |addr: &AppAddr| {
            let mut names = names_at(container, addr.ip());
            names.any(|name| name.as_str().ends_with(ServiceSpec::PROJECT_DOMAIN))
        };
        let key = container.spec.labels.get(label::PLACEMENT_ID);
        let role = traffic.checks.role(container);
        let record = MemberRecord {
            group: container.spec.led_group()?,
            container: container.name.clone(),
            key: key.cloned().unwrap_or_default(),
            unnamed: addresses.iter().copied().filter(is_for_router).collect(),
            addresses,
            role,
            has_led: role == MemberRole::Leader,
        };
        Some((lowest, record))
    };
    let members = traffic.containers.with_leader_check();
    let running = members.filter(|container| container.state == ContainerState::Running);
    running.filter_map(describe).collect()
}
