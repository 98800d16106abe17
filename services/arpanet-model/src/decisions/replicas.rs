//! Decides which replicas of a service an `apply`, a rollback or a repair keeps, replaces, adds and removes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::docker::labels;
use crate::model::{DesiredState, Member, Place};

/// The service that a client has requested.
#[derive(Debug, Clone, Copy)]
pub struct Goal<'a> {
    pub revision: &'a str,
    pub replicas: usize,
    /// See [`DesiredState::other_variant_until`].
    pub other_variant_until: Option<u64>,
    /// Whether the replicas with the highest numbers are the surplus ones, in any state. Compose has added those last.
    pub keeps_first_replicas: bool,
}

/// The differences between a service and its [`Goal`].
#[derive(Debug, Default)]
pub struct Differences<'a> {
    pub kept: Vec<&'a Member>,
    /// The replicas that have another revision, or are lost.
    pub outdated: Vec<&'a Member>,
    /// The numbers of the further replicas.
    pub added: Vec<u32>,
    pub surplus: Vec<&'a Member>,
    /// The containers whose name a better one also has, as after a partition.
    pub duplicates: Vec<&'a Member>,
}

impl<'a> Differences<'a> {
    /// Returns what a repair with this revision changes. It restores the desired replicas, and skips stopped and lost ones.
    pub fn for_repair(desired: &DesiredState, revision: &str, members: &'a [Member]) -> Self {
        let replicas = BTreeSet::from_iter(members.iter().map(|member| &member.replica)).len();
        let mut differences = Goal {
            revision,
            replicas,
            other_variant_until: None,
            keeps_first_replicas: false,
        }
        .compare(members);
        let is_repaired = |member: &&Member| desired.should_run(member.number) && !member.is_lost;
        differences.kept.clear();
        differences.outdated.retain(is_repaired);
        differences.duplicates.retain(is_repaired);
        let numbers = members.iter().map(|member| member.number);
        differences.added = desired.missing(numbers).collect();
        differences
    }

    /// Whether a container must be created or removed.
    pub fn has_changes(&self) -> bool {
        !(self.outdated.is_empty()
            && self.added.is_empty()
            && self.surplus.is_empty()
            && self.duplicates.is_empty())
    }
}

impl Goal<'_> {
    fn is_met_by(&self, member: &Member) -> bool {
        let placed_at = labels::time_of_id(&member.key).unwrap_or_default();
        member.revision == self.revision
            && Some(placed_at) > self.other_variant_until
            && (!member.is_lost || member.serves_unseen)
    }

    /// Among replicas, the one with the lowest value is the first to go.
    fn worth(&self, member: &Member) -> [bool; 3] {
        [!member.is_lost, member.is_running, self.is_met_by(member)]
    }

    pub fn compare<'m>(&self, members: &'m [Member]) -> Differences<'m> {
        let (mut differences, mut by_name) = (Differences::default(), BTreeMap::new());
        let mut current = Vec::from_iter(members.iter().filter(|own| own.place == Place::Current));
        current.sort_by_key(|member| (self.worth(member), member.generation.number));
        for member in current {
            let worse = by_name.insert(member.replica.as_str(), member);
            differences.duplicates.extend(worse);
        }
        let free = (1..).filter(|number| by_name.values().all(|member| member.number != *number));
        differences.added = Vec::from_iter(free.take(self.replicas.saturating_sub(by_name.len())));

        let mut remaining = Vec::from_iter(by_name.into_values());
        remaining.sort_by_key(|member| member.number);
        while remaining.len() > self.replicas
            && let Some(index) = self.least_needed(&remaining)
        {
            differences.surplus.push(remaining.remove(index));
        }
        (differences.kept, differences.outdated) =
            remaining.into_iter().partition(|own| self.is_met_by(own));
        differences
    }

    /// Returns the index of the replica to remove. Among equal ones, it is the last one on the node with the most, so the rest stay spread.
    fn least_needed(&self, replicas: &[&Member]) -> Option<usize> {
        if self.keeps_first_replicas {
            return (0..replicas.len()).max_by_key(|index| replicas[*index].number);
        }
        let on_node = |node| replicas.iter().filter(|other| other.node == node).count();
        let rank = |index: &usize| {
            let member = replicas[*index];
            (self.worth(member), Reverse((on_node(member.node), *index)))
        };
        (0..replicas.len()).min_by_key(rank)
    }
}
