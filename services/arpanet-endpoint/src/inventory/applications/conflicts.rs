//! Finds the names, volumes and paths that exist on several nodes, and the members of a group that share a node.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::application::{CrowdedGroup, Duplicate, DuplicateKind, ServingState};

use super::services::Entry;
use crate::docker::labels;
use crate::inventory::snapshot::Snapshot;
use crate::model::{AnyContainer, Place, VolumeSummary};

/// Returns the names of several containers that get traffic. That is no problem unless an endpoint has created one of them.
pub(super) fn duplicate_names(entries: &[Entry<'_>]) -> Vec<Duplicate> {
    let mut by_name = BTreeMap::<_, Vec<_>>::new();
    let is_visible = |entry: &&Entry<'_>| entry.condition.state != ServingState::Hidden;
    for entry in entries.iter().filter(is_visible) {
        let name = &entry.container.name.0;
        by_name.entry(name).or_default().push(entry);
    }
    by_name.retain(|_, all| all.len() > 1 && all.iter().any(|entry| entry.container.is_placed()));
    let describe = |(name, all): (&String, Vec<&Entry<'_>>)| {
        let copies = all.iter().map(|entry| (entry.node, name.clone()));
        Duplicate::new(DuplicateKind::Name, copies.collect())
    };
    by_name.into_iter().map(describe).collect()
}

pub(super) fn crowded_groups(entries: &[Entry<'_>]) -> Vec<CrowdedGroup> {
    let mut by_place = BTreeMap::<_, BTreeSet<_>>::new();
    for entry in entries {
        if let Some(group) = entry.container.labels().membership()
            && entry.container.place() == Place::Current
            && entry.condition.state.is_expected()
        {
            let names = by_place.entry((group, entry.node)).or_default();
            names.insert(entry.container.name.to_string());
        }
    }
    let crowded = by_place.into_iter().filter(|(_, names)| names.len() > 1);
    Vec::from_iter(crowded.filter_map(|((group, node), names)| {
        let (_, name) = group.split_once(labels::GROUP_MARK)?;
        let names = Vec::from_iter(names);
        Some(CrowdedGroup::new(node, name.to_owned(), names))
    }))
}

pub(super) fn duplicate_volumes(snapshot: &Snapshot) -> Vec<Duplicate> {
    let mut by_name = BTreeMap::<_, Vec<_>>::new();
    for member in snapshot.members() {
        for (name, volume) in &member.inventory.volumes {
            if !snapshot.transfers.hides_volume(member.node, name) {
                by_name.entry(name).or_default().push((member.node, volume));
            }
        }
    }
    let conflicts = by_name.into_iter().filter_map(|(name, copies)| {
        let are_all =
            |has: fn(&VolumeSummary) -> bool| copies.iter().all(|(_, volume)| has(volume));
        let is_conflict = copies.len() > 1
            && !are_all(|volume| volume.is_shared)
            && !are_all(|volume| volume.is_private);
        let copies = copies.iter().map(|(node, _)| (*node, name.clone()));
        is_conflict.then(|| Duplicate::new(DuplicateKind::Volume, copies.collect()))
    });
    conflicts.collect()
}

pub(super) fn duplicate_paths(snapshot: &Snapshot) -> impl Iterator<Item = Duplicate> {
    let mut by_use = BTreeMap::<_, Vec<_>>::new();
    for member in snapshot.members() {
        for (path, used) in &member.inventory.paths {
            for service in used.services() {
                let copies = by_use.entry((path, service)).or_default();
                copies.push((member.node, path.clone()));
            }
        }
    }
    let conflicts = BTreeSet::from_iter(by_use.into_values().filter(|copies| copies.len() > 1));
    (conflicts.into_iter()).map(|copies| Duplicate::new(DuplicateKind::Path, copies))
}
