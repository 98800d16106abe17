//! Decides which replicas of a service an `apply` keeps, replaces, adds and removes.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::model::{Member, Place};

/// The service that a client has requested.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Goal<'a> {
    /// The start of the name of each replica. Its number follows.
    pub(crate) prefix: &'a str,
    pub(crate) revision: &'a str,
    pub(crate) replicas: usize,
}

/// The differences between a service and its [`Goal`].
#[derive(Debug, Default)]
pub(crate) struct Differences<'a> {
    pub(crate) kept: Vec<&'a Member>,
    /// The replicas that have another revision, or are lost.
    pub(crate) outdated: Vec<&'a Member>,
    /// The names of the further replicas.
    pub(crate) added: Vec<String>,
    pub(crate) surplus: Vec<&'a Member>,
    /// The containers whose name a better one also has, as after a partition.
    pub(crate) duplicates: Vec<&'a Member>,
}

impl Goal<'_> {
    /// Returns the number in the name of a replica, or 0 if a client has renamed it.
    pub(crate) fn number(&self, replica: &str) -> usize {
        let digits = replica.strip_prefix(self.prefix).unwrap_or_default();
        digits.parse().unwrap_or_default()
    }

    fn is_met_by(&self, member: &Member) -> bool {
        member.revision == self.revision && (!member.is_lost || member.serves_unseen)
    }

    /// Among replicas, the one with the lowest value is the first to go.
    fn worth(&self, member: &Member) -> [bool; 3] {
        [!member.is_lost, member.is_running, self.is_met_by(member)]
    }

    pub(crate) fn compare<'m>(&self, members: &'m [Member]) -> Differences<'m> {
        let (mut differences, mut by_name) = (Differences::default(), BTreeMap::new());
        let mut current = Vec::from_iter(members.iter().filter(|own| own.place == Place::Current));
        current.sort_by_key(|member| (self.worth(member), member.generation.number));
        for member in current {
            let worse = by_name.insert(member.replica.as_str(), member);
            differences.duplicates.extend(worse);
        }
        let names = (1..).map(|number| format!("{}{number}", self.prefix));
        let free = names.filter(|name| !by_name.contains_key(name.as_str()));
        differences.added = Vec::from_iter(free.take(self.replicas.saturating_sub(by_name.len())));

        let mut remaining = Vec::from_iter(by_name.into_values());
        remaining.sort_by_key(|member| self.number(&member.replica));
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
        let on_node = |node| replicas.iter().filter(|other| other.node == node).count();
        let rank = |index: &usize| {
            let member = replicas[*index];
            (self.worth(member), Reverse((on_node(member.node), *index)))
        };
        (0..replicas.len()).min_by_key(rank)
    }
}
