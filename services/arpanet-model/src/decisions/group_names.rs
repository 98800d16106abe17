//! Refuses a container with which the name of a group would not lead to its leader alone.

use arpanet_core::conventions::group_host_name;
use arpanet_core::label;

use super::placed::PlacedContainer;
use super::survey::Survey;
use crate::docker::{Labels, labels};
use crate::error::{Error, Fault, Result};
use crate::model::{AnyContainer, Capability, ServiceId, aliases_of};

/// `planned` has the labels of the new container's placement.
pub(super) fn check(
    survey: &Survey,
    planned: Labels<'_>,
    placed_containers: &[PlacedContainer],
) -> Result<()> {
    let request = &survey.request;
    let (name, leader) = (request.shown_name(), label::LEADER);
    let own_group = planned.led_group().map(group_host_name);
    if own_group.is_some() && !survey.nodes.all_have(Capability::OPERATIONS) {
        let message = format!("{name} cannot have the label {leader}, because a node is too old");
        return Err(Error::new(Fault::Unsupported, message)
            .with_hint("run arpanet2 upgrade on each node; arpanet2 status lists their versions"));
    } else if own_group.is_some()
        && survey.cluster_networks.is_empty()
        && !request.settings.requests_address()
    {
        let message = format!(
            "{name} cannot have the label {leader}, because it is in no network of the cluster"
        );
        return Err(Error::invalid(message)
            .with_hint("use Compose's default network, or one of docker network create"));
    } else if request.is_restored || planned.is_command() {
        // A rollback removes the other holder of the name itself.
        return Ok(());
    }
    let stays = |other: &&PlacedContainer| {
        let service = ServiceId::in_project(&other.project, &other.service);
        other.project == request.project
            && !other.is_replaced
            && !request.replaces.contains(&service)
    };
    let others = Vec::from_iter(placed_containers.iter().filter(stays));
    let aliases = aliases_of(&request.settings, "", "")
        .into_values()
        .flatten();
    let service = planned.get(labels::SERVICE).to_owned();
    let own_names = Vec::from_iter(
        aliases
            .chain([service, name.to_owned()])
            .chain(planned.service()),
    );
    let groups = others.iter().filter_map(|other| other.led_group.as_deref());
    let mut groups = groups.map(group_host_name).chain(own_group);
    let has_name = |group: &&str| own_names.iter().any(|own| own.eq_ignore_ascii_case(group));
    let find_holder = |group: &str| {
        let has_alias = |other: &PlacedContainer| {
            let known = survey
                .nodes
                .containers()
                .find(|known| known.key() == &*other.key);
            known.is_some_and(|known| known.names().values().any(|names| names.contains(group)))
        };
        let mut others = others.iter();
        let holder =
            others.find(|other| other.service.eq_ignore_ascii_case(group) || has_alias(other));
        holder.map(|other| other.name.as_str())
    };
    let collision = match groups.find(has_name) {
        Some(group) => Some((group, name)),
        None => own_group.and_then(|group| Some((group, find_holder(group)?))),
    };
    let Some((group, holder)) = collision else {
        return Ok(());
    };
    let message = format!(
        "the name {group} must lead only to the leader of the group {group}, but {holder} has it, too"
    );
    Err(Error::conflict(message).with_hint(
        "rename the group, the service or its alias; if the file no longer has that service, add --remove-orphans",
    ))
}
