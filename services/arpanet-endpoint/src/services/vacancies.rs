//! Decides whether a group has a host for a missing member, and whether that member may start without its data.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::{NodeAddr, label};

use super::relocation::survey;
use super::replacement::groups;
use crate::decisions::fit::{self, Demands, Host, Purpose};
use crate::docker::{ContainerName, Labels, Settings, labels};
use crate::error::{Error, Result};
use crate::inventory::Inventories;
use crate::model::{AnyContainer, ContainerSummary, Intent, ServiceId, policy};
use crate::transport::Node;

/// Whether settings describe a member of an existing group, and no node could get it.
pub(crate) async fn lacks_host(inventories: &Inventories, settings: &Settings) -> bool {
    let Some(group) = ServiceId::named_group(settings.labels()) else {
        return false;
    };
    let hosts = survey::hosts(inventories).await.unwrap_or_default();
    let exists = hosts.iter().any(|host| host.groups.contains(&group));
    let mut demands = Demands::of(settings);
    (demands.purpose, demands.membership) = (Purpose::Creation, Some(group));
    exists && hosts.iter().all(|host| host.exclusion(&demands).is_some())
}

/// Notes that a command requests a revision for a member. After a change, only a deploy creates the missing members of its group.
///
/// A command that names only the present members does not show whether it would have changed the missing ones.
pub(crate) async fn note_request(
    inventories: &Inventories,
    service: &ServiceId,
    group: &str,
    revision: &str,
) -> Result<()> {
    let desired = inventories.desired(service);
    if desired.current().is_none_or(|own| own.id == revision) {
        return Ok(());
    }
    let nodes = inventories.site.nodes();
    let gone = inventories.vanished();
    let members = (gone.iter().map(|lost| &lost.container))
        .filter(|lost| lost.labels().membership() == Some(group));
    let mut missing = BTreeSet::from_iter(members.map(AnyContainer::unit));
    missing.insert(service.clone());
    missing.retain(|unit| inventories.replicas_of(&nodes, unit).is_empty());
    for unit in missing {
        inventories
            .store_intent(&unit, Intent::SetMissedVersion(true))
            .await?;
    }
    Ok(())
}

/// Undoes [`note_request`] for a member that a command has created.
pub(crate) async fn note_creation(inventories: &Inventories, service: &ServiceId) -> Result<()> {
    if inventories.desired(service).has_missed_version() {
        inventories
            .store_intent(service, Intent::SetMissedVersion(false))
            .await?;
    }
    Ok(())
}

/// Fails if a node has got a member of a group since it was chosen for another one.
pub(super) async fn check_is_free(
    inventories: &Inventories,
    group: &str,
    node: NodeAddr,
) -> Result<()> {
    let is_taken = |host: &&Host| host.candidate.address == node && host.groups.contains(group);
    match survey::hosts(inventories).await?.iter().find(is_taken) {
        None => Ok(()),
        Some(host) => {
            let message = format!("{} {}", host.candidate.name, fit::has_member(group));
            Err(Error::conflict(message).with_hint(fit::FREE_HOST_HINT))
        }
    }
}

/// Whether the member with these labels and this name may start without its data, because the other members have that.
///
/// All other existing members must be ready, so members return one at a time. They must have a leader, or without leader checks be a majority.
pub(crate) fn can_start_empty(
    inventories: &Inventories,
    all_labels: Labels<'_>,
    replica: &ContainerName,
) -> bool {
    let (site, nodes) = (&inventories.site, inventories.site.nodes());
    let is_requested = policy::replaces_members(all_labels) == Ok(true);
    let Some(group) = ServiceId::named_group(all_labels).filter(|_| is_requested) else {
        return false;
    };
    let mut others = BTreeMap::<&ContainerName, Vec<(&Node, &ContainerSummary)>>::new();
    for (node, known) in groups::members(inventories, &nodes, &group) {
        others
            .entry(known.replica())
            .or_default()
            .push((node, known));
    }
    // The inventory can still have the temporary name of the container itself.
    let is_own = |known: &ContainerSummary| known.key().as_str() == all_labels.get(labels::ID);
    others.retain(|name, all| *name != replica && !all.iter().any(|(_, known)| is_own(known)));
    // A deploy can have removed the label from the other members while this one was missing.
    let mut present = others.values().flatten();
    if !present.any(|(_, known)| policy::replaces_members(known.labels()) == Ok(true)) {
        return false;
    }
    let vanished = inventories.vanished();
    let is_other_member = |lost: &dyn AnyContainer| {
        lost.labels().membership() == Some(group.as_str()) && lost.replica() != replica
    };
    let gone = vanished
        .iter()
        .filter(|lost| is_other_member(&lost.container));
    let (mut ready, mut missing) = (0, 1 + gone.count());
    for (name, containers) in others {
        if (containers.iter()).any(|(node, known)| groups::is_ready(node, known)) {
            ready += 1;
        } else if name > replica && containers.iter().all(|(_, known)| known.is_unstarted()) {
            // Compose creates all missing members at once. They start in the order of their names.
            missing += 1;
        } else {
            return false;
        }
    }
    let has_data = if all_labels.is_set(label::LEADER) {
        ready > 0 && site.cluster.group(&group).leader().is_some()
    } else {
        ready > missing
    };
    has_data && site.cluster.has_quorum()
}
