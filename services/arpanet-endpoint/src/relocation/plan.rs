//! Decides which containers move, and where to. Without I/O.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::NodeAddr;

use super::recipe::Resident;
use crate::placement::{Candidate, Constraint};
use crate::volumes::disk::Disk;

/// A node with its containers.
#[derive(Debug)]
pub(super) struct Host {
    pub(super) candidate: Candidate,
    /// In Go's spelling. A container keeps its image, so it needs the same one.
    pub(super) architecture: String,
    pub(super) residents: Vec<Resident>,
    /// Only measured for a move with volumes.
    pub(super) disk: Disk,
}

impl Host {
    /// Returns a container, followed by those that must move with it, because they share volumes.
    pub(super) fn party<'a>(&'a self, first: &'a Resident) -> Vec<&'a Resident> {
        let (mut party, mut checked) = (vec![first], 0);
        while let Some(member) = party.get(checked).copied() {
            for name in &member.volumes {
                let users = self.residents.iter().filter(|it| it.volumes.contains(name));
                party.extend(Vec::from_iter(
                    users.filter(|user| party.iter().all(|it| it.id != user.id)),
                ));
            }
            checked += 1;
        }
        party
    }

    /// Returns the size of the volumes of a party.
    fn bytes(&self, party: &[&Resident]) -> u64 {
        let names = BTreeSet::from_iter(party.iter().flat_map(|it| &it.volumes));
        names
            .into_iter()
            .filter_map(|it| self.disk.volumes.get(it))
            .sum()
    }
}

/// Containers with their node, and their new node or the reason why they have none.
#[derive(Debug)]
pub(super) struct Move<'a> {
    /// See [`Host::party`].
    pub(super) party: Vec<&'a Resident>,
    /// The size of their volumes.
    pub(super) bytes: u64,
    pub(super) from: &'a Candidate,
    pub(super) to: Result<&'a Candidate, String>,
    pub(super) starts_first: bool,
}

/// The nodes, as they are after the moves so far.
#[derive(Debug)]
pub(super) struct Planner<'a> {
    hosts: &'a [Host],
    /// By the index of each host, its running containers and its free memory.
    loads: Vec<(usize, u64)>,
    /// The running containers of each group, by the index of their host.
    groups: BTreeMap<&'a str, BTreeMap<usize, Vec<&'a Resident>>>,
    /// By the index of each host, the bytes that further volumes can use.
    rooms: Vec<u64>,
    /// The host that has last got volumes of each project. A later container can need several of them.
    projects: BTreeMap<&'a str, usize>,
    pub(super) moves: Vec<Move<'a>>,
}

impl<'a> Planner<'a> {
    pub(super) fn new(hosts: &'a [Host]) -> Self {
        let (mut groups, mut loads) = (BTreeMap::<_, BTreeMap<_, Vec<_>>>::new(), Vec::new());
        for (index, host) in hosts.iter().enumerate() {
            let running = host.residents.iter().filter(|it| it.is_running);
            loads.push((running.clone().count(), host.candidate.free_memory));
            for resident in running {
                groups
                    .entry(resident.group.as_str())
                    .or_default()
                    .entry(index)
                    .or_default()
                    .push(resident);
            }
        }
        Self {
            hosts,
            loads,
            groups,
            rooms: hosts.iter().map(|it| it.disk.room).collect(),
            projects: BTreeMap::new(),
            moves: Vec::new(),
        }
    }

    fn instances(&self, group: &str, host: usize) -> usize {
        let residents = self.groups.get(group).and_then(|it| it.get(&host));
        residents.map_or(0, Vec::len)
    }

    /// Returns why a host cannot get a container, as the end of a sentence about the host.
    fn exclusion(
        &self,
        memory: u64,
        constraint: &Constraint,
        [from, to]: [usize; 2],
    ) -> Option<String> {
        let host = &self.hosts[to];
        let has_other_cpu = host.architecture != self.hosts[from].architecture;
        let lacks_memory = self.loads[to].1 < memory;
        (host.candidate.obstacle.clone())
            .or_else(|| constraint.violation(&host.candidate))
            .or_else(|| {
                has_other_cpu.then(|| format!("has the architecture {}", host.architecture))
            })
            .or_else(|| {
                lacks_memory
                    .then(|| format!("has only {} MiB of memory left", self.loads[to].1 >> 20))
            })
    }

    /// Returns the fitting host with the fewest containers of the group, and then the fewest containers.
    fn best_host(
        &self,
        party: &[&Resident],
        from: usize,
        only: Option<NodeAddr>,
    ) -> Result<usize, String> {
        let resident = party[0];
        match party
            .iter()
            .find_map(|it| Some((it, it.obstacle.as_ref()?)))
        {
            Some((held, obstacle)) if held.id == resident.id => return Err(obstacle.clone()),
            Some((held, obstacle)) => {
                return Err(format!(
                    "it shares a volume with {}, and {obstacle}",
                    held.name
                ));
            }
            None => {}
        }
        let constraints = party
            .iter()
            .map(|it| it.constraint.parse().unwrap_or_default());
        let constraints: Vec<Constraint> = constraints.collect();
        let memory = party
            .iter()
            .filter(|it| it.is_running)
            .map(|it| it.memory)
            .fold(0, u64::saturating_add);
        let bytes = self.hosts[from].bytes(party);
        let with_project = self
            .projects
            .get(resident.project.as_str())
            .filter(|_| resident.has_volumes);
        let is_offered = |to: &usize| {
            *to != from && only.is_none_or(|it| it == self.hosts[*to].candidate.address)
        };
        let offered = (0..self.hosts.len()).filter(is_offered);
        let exclusion = |to: usize| {
            let mut causes = constraints
                .iter()
                .filter_map(|it| self.exclusion(memory, it, [from, to]));
            causes
                .next()
                .or_else(|| Disk::shortage(self.rooms[to], bytes))
        };
        let fitting = offered.clone().filter(|to| exclusion(*to).is_none());
        let best = fitting.min_by_key(|to| {
            (
                self.instances(&resident.group, *to),
                with_project != Some(to),
                self.loads[*to].0,
            )
        });
        best.ok_or_else(|| {
            let causes = offered.filter_map(|to| {
                Some(format!(
                    "{} {}",
                    self.hosts[to].candidate.name,
                    exclusion(to)?
                ))
            });
            match Vec::from_iter(causes.take(5)).join(", and ") {
                causes if causes.is_empty() => "the cluster has no other node".to_owned(),
                causes => causes,
            }
        })
    }

    fn add(&mut self, party: Vec<&'a Resident>, from: usize, to: Result<usize, String>) {
        let (first, bytes) = (party[0], self.hosts[from].bytes(&party));
        let replicas = self
            .groups
            .get(first.group.as_str())
            .into_iter()
            .flat_map(BTreeMap::values);
        let has_replicas = replicas.map(Vec::len).sum::<usize>() > 1;
        if let Ok(to) = to {
            self.rooms[to] -= bytes;
            self.projects.extend(
                (first.has_volumes && !first.project.is_empty())
                    .then_some((first.project.as_str(), to)),
            );
            for resident in party.iter().filter(|it| it.is_running) {
                let group = self.groups.entry(&resident.group).or_default();
                group
                    .entry(from)
                    .or_default()
                    .retain(|it| it.id != resident.id);
                group.entry(to).or_default().insert(0, resident);
                self.loads[from] = (
                    self.loads[from].0 - 1,
                    self.loads[from].1.saturating_add(resident.memory),
                );
                self.loads[to] = (self.loads[to].0 + 1, self.loads[to].1 - resident.memory);
            }
        }
        self.moves.push(Move {
            party,
            bytes,
            from: &self.hosts[from].candidate,
            to: to.map(|to| &self.hosts[to].candidate),
            starts_first: first.can_overlap && first.starts_first.unwrap_or(has_replicas),
        });
    }

    /// Moves the selected containers off their nodes. One that is already on the node `to` stays.
    pub(super) fn relocate(
        &mut self,
        to: Option<NodeAddr>,
        is_selected: impl Fn(NodeAddr, &Resident) -> bool,
    ) {
        let mut planned = BTreeSet::new();
        for (from, host) in self.hosts.iter().enumerate() {
            let node = host.candidate.address;
            for resident in host
                .residents
                .iter()
                .filter(|it| Some(node) != to && is_selected(node, it))
            {
                if planned.contains(&resident.id) {
                    continue;
                }
                let mut party = host.party(resident);
                let target = self.best_host(&party, from, to);
                // Each container gets its own reason.
                party.truncate(if target.is_ok() { party.len() } else { 1 });
                planned.extend(party.iter().map(|it| &it.id));
                self.add(party, from, target);
            }
        }
    }

    /// Spreads each group, and then all containers. Each move reduces a difference of at least two, and no container moves twice.
    pub(super) fn rebalance(&mut self) {
        for group in Vec::from_iter(self.groups.keys().copied()) {
            while let Some((resident, from, to)) = self.spread_group(group) {
                self.add(vec![resident], from, Ok(to));
            }
        }
        let mut remaining = Vec::from_iter(self.hosts.iter().map(|it| it.residents.iter()));
        let mut open = Vec::from_iter(0..self.hosts.len());
        while let Some(&from) = open.iter().max_by_key(|it| self.loads[**it].0) {
            let lowest =
                (0..self.hosts.len()).filter(|it| self.hosts[*it].candidate.obstacle.is_none());
            if lowest
                .map(|it| self.loads[it].0)
                .min()
                .is_none_or(|it| it + 1 >= self.loads[from].0)
            {
                break;
            }
            match remaining[from].find_map(|it| Some((it, self.lighter_host(it, from)?))) {
                Some((resident, to)) => self.add(vec![resident], from, Ok(to)),
                None => open.retain(|it| *it != from),
            }
        }
    }

    /// Whether a container still runs on its original host.
    fn stays(&self, resident: &Resident, host: usize) -> bool {
        let current = self
            .groups
            .get(resident.group.as_str())
            .and_then(|it| it.get(&host));
        let has = |all: &[Resident]| all.as_ptr_range().contains(&std::ptr::from_ref(resident));
        has(&self.hosts[host].residents)
            && current.is_some_and(|it| it.iter().any(|it| it.id == resident.id))
    }

    fn spread_group(&self, group: &str) -> Option<(&'a Resident, usize, usize)> {
        let mut crowded = Vec::from_iter(self.groups[group].iter().filter(|it| it.1.len() > 1));
        crowded.sort_by_key(|(host, all)| std::cmp::Reverse((all.len(), self.loads[**host].0)));
        crowded.into_iter().find_map(|(&from, all)| {
            let mut movable = all.iter().rev().filter(|it| self.stays(it, from));
            movable.find_map(|resident| {
                let to = self.best_host(&[resident], from, None).ok()?;
                (self.instances(group, to) + 1 < all.len()).then_some((*resident, from, to))
            })
        })
    }

    /// Returns a host with at least two containers less, on which the group is no more crowded than before.
    fn lighter_host(&self, resident: &Resident, from: usize) -> Option<usize> {
        if resident.obstacle.is_some() || !self.stays(resident, from) {
            return None;
        }
        let constraint: Constraint = resident.constraint.parse().unwrap_or_default();
        let lighter = (0..self.hosts.len()).filter(|to| {
            self.loads[*to].0 + 1 < self.loads[from].0
                && self.instances(&resident.group, *to) < self.instances(&resident.group, from)
                && self
                    .exclusion(resident.memory, &constraint, [from, *to])
                    .is_none()
        });
        lighter.min_by_key(|to| self.loads[*to].0)
    }
}

pub(super) mod example;
#[cfg(test)]
mod tests;
