//! Decides which containers move, and where to.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::NodeAddr;
use serde::{Deserialize, Serialize};

use super::fit::{self, Demands, Host};
use super::placement::Candidate;
use crate::docker::{ContainerId, ContainerIdBuf, ContainerNameBuf};
use crate::error::{Error, Result};
use crate::model::Disk;

/// The number of nodes that the reason of a refusal names.
const MAX_NAMED_NODES: usize = 5;
const JOB_OBSTACLE: &str = "it has neither a restart policy, nor ports, nor other replicas, so it can be a job that a move would repeat";

/// A container, as the planning of moves needs it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MoveCandidate {
    pub id: ContainerIdBuf,
    pub name: ContainerNameBuf,
    /// See [`ServiceId::group`](crate::model::ServiceId::group).
    pub group: String,
    #[serde(flatten)]
    pub demands: Demands,
    pub is_running: bool,
    /// Why it cannot move, as a clause.
    pub obstacle: Option<String>,
    /// Whether its successor can run beside it.
    pub can_overlap: bool,
    /// Whether its labels request that, or `None` if the number of replicas decides.
    pub starts_first: Option<bool>,
    pub project: String,
    /// Whether it needs a [transfer](crate::model::Transfer).
    pub has_volumes: bool,
    /// Those of its volumes that only its node has.
    pub volumes: Vec<String>,
    /// Whether its only obstacle is that the request moves no volumes.
    pub needs_volumes: bool,
    /// Whether it belongs to no service. Containers that merely have the same image are no replicas.
    pub is_single: bool,
    /// See [`PortabilityFacts::can_be_job`](super::portability::PortabilityFacts::can_be_job).
    pub can_be_job: bool,
    /// Whether it has a `post_start` hook that the cluster cannot repeat in its successor.
    pub has_hook: bool,
    /// The id of its [owner](super::portability::PortabilityFacts::owner).
    pub owner: Option<ContainerIdBuf>,
    /// Whether it [serves its own host](crate::model::Workload::serves_own_host). A drain skips it silently.
    #[serde(rename = "is_global")]
    pub serves_own_host: bool,
}

impl MoveCandidate {
    /// Returns the command that moves it by its name.
    pub fn move_command(&self) -> String {
        let flag = if self.has_volumes { " --volumes" } else { "" };
        format!("arpanet2 move {}{flag}", self.name)
    }

    fn shares_namespaces(&self, other: &Self) -> bool {
        self.owner.as_ref().unwrap_or(&self.id) == other.owner.as_ref().unwrap_or(&other.id)
    }
}

impl Host {
    /// Returns a container, followed by those that must move with it, because they share volumes or namespaces.
    pub fn party<'a>(&'a self, first: &'a MoveCandidate) -> Vec<&'a MoveCandidate> {
        let (mut party, mut checked) = (vec![first], 0);
        while let Some(member) = party.get(checked).copied() {
            let is_tied = |other: &&MoveCandidate| {
                let mut volumes = member.volumes.iter();
                other.shares_namespaces(member) || volumes.any(|name| other.volumes.contains(name))
            };
            let is_new = |other: &&MoveCandidate| party.iter().all(|known| known.id != other.id);
            let tied = self.move_candidates.iter().filter(is_tied);
            party.extend(Vec::from_iter(tied.filter(is_new)));
            checked += 1;
        }
        party
    }

    /// Returns the size of the volumes of a party.
    fn bytes(&self, party: &[&MoveCandidate]) -> u64 {
        let names = BTreeSet::from_iter(party.iter().flat_map(|member| &member.volumes));
        let size = |name| self.disk.volumes.get(name);
        names.into_iter().filter_map(size).sum()
    }
}

/// Containers with their node, and their new node or the reason why they have none.
#[derive(Debug)]
pub struct Move<'a> {
    /// See [`Host::party`].
    pub party: Vec<&'a MoveCandidate>,
    /// The size of their volumes.
    pub bytes: u64,
    pub from: &'a Candidate,
    /// The message of the error is a clause about the first container.
    pub to: Result<&'a Candidate>,
    pub starts_first: bool,
}

/// The nodes, as they are after the moves so far. It refers to each one by its index in `hosts`.
#[derive(Debug)]
pub struct Planner<'a> {
    hosts: &'a [Host],
    /// Whether the operator has named the containers. Only then do they move if one of them can be a job.
    pub moves_jobs: bool,
    /// The running containers and the free memory of each host.
    nodes: Vec<Candidate>,
    /// The bytes that further volumes can use on each host.
    rooms: Vec<u64>,
    /// The running containers of each group, by their host.
    groups: BTreeMap<&'a str, BTreeMap<usize, Vec<&'a MoveCandidate>>>,
    /// The host that has last got volumes of each project. A later container can need several of them.
    projects: BTreeMap<&'a str, usize>,
    /// The ids of the containers that have a plan.
    planned: BTreeSet<&'a ContainerId>,
    pub moves: Vec<Move<'a>>,
}

impl<'a> Planner<'a> {
    pub fn new(hosts: &'a [Host]) -> Self {
        let (mut groups, mut nodes) = (BTreeMap::<_, BTreeMap<_, Vec<_>>>::new(), Vec::new());
        for (index, host) in hosts.iter().enumerate() {
            let mut node = host.candidate.clone();
            node.containers = 0;
            for movable in host.move_candidates.iter().filter(|own| own.is_running) {
                let group = groups.entry(movable.group.as_str()).or_default();
                group.entry(index).or_default().push(movable);
                node.containers += 1;
            }
            nodes.push(node);
        }
        Self {
            hosts,
            moves_jobs: false,
            nodes,
            rooms: hosts.iter().map(|host| host.disk.room).collect(),
            groups,
            projects: BTreeMap::new(),
            planned: BTreeSet::new(),
            moves: Vec::new(),
        }
    }

    fn instances(&self, group: &str, host: usize) -> usize {
        let move_candidates = self.groups.get(group).and_then(|hosts| hosts.get(&host));
        move_candidates.map_or(0, Vec::len)
    }

    /// Whether its service has several running containers.
    pub fn has_replicas(&self, movable: &MoveCandidate) -> bool {
        let hosts = self.groups.get(movable.group.as_str()).into_iter();
        !movable.is_single && hosts.flat_map(BTreeMap::values).flatten().nth(1).is_some()
    }

    /// Returns why a container cannot move to any node. The message is a clause about it.
    fn obstacle(&self, movable: &MoveCandidate) -> Option<Error> {
        if let Some(obstacle) = &movable.obstacle {
            let mut error = Error::conflict(obstacle);
            let hint = "add --volumes, which stops it briefly";
            error.hint = movable.needs_volumes.then(|| hint.to_owned());
            return Some(error);
        }
        let is_job = movable.can_be_job && !self.moves_jobs && !self.has_replicas(movable);
        let message = || format!("{JOB_OBSTACLE}; {} moves it", movable.move_command());
        is_job.then(message).map(Error::conflict)
    }

    /// Returns why a host cannot get a party with volumes of this size, as the end of a sentence about the host.
    ///
    /// Unlike a new container, a running one has a place already. So it moves only to a node with enough memory.
    fn exclusion(&self, party: &[&MoveCandidate], bytes: u64, to: usize) -> Option<String> {
        let (host, free) = (&self.hosts[to], self.nodes[to].free_memory);
        let running = party.iter().filter(|member| member.is_running);
        let limits = running.map(|member| member.demands.memory);
        let memory = limits.fold(0, u64::saturating_add);
        let shortage = || format!("has only {} MiB of memory left", free >> 20);
        // The host lacks the members that earlier moves of this plan bring.
        let arrival = |own: &&MoveCandidate| {
            let group = own.demands.membership.as_deref()?;
            let is_here = |other: &&Move<'_>| {
                (other.to.as_ref()).is_ok_and(|node| node.address == host.candidate.address)
            };
            let mut arriving = self
                .moves
                .iter()
                .filter(is_here)
                .flat_map(|other| &other.party);
            arriving
                .any(|other| other.group == group)
                .then(|| fit::has_member(group))
        };
        (party.iter().find_map(|own| host.exclusion(&own.demands)))
            .or_else(|| party.iter().find_map(arrival))
            .or_else(|| (free < memory).then(shortage))
            .or_else(|| Disk::shortage(self.rooms[to], bytes))
    }

    /// Returns the fitting host with the lowest load.
    fn best_host(
        &self,
        party: &[&MoveCandidate],
        from: usize,
        only: Option<NodeAddr>,
    ) -> Result<usize> {
        let (first, bytes) = (party[0], self.hosts[from].bytes(party));
        for member in party {
            if let Some(mut obstacle) = self.obstacle(member) {
                if member.id != first.id {
                    let object = match member.shares_namespaces(first) {
                        true => "namespace",
                        false => "volume",
                    };
                    let start = format!("it shares a {object} with {}, and ", member.name);
                    obstacle.message.insert_str(0, &start);
                }
                return Err(obstacle);
            }
        }
        let owner = party.iter().find(|member| member.owner.is_none());
        let first = owner.unwrap_or(&first);
        let with_project = (self.projects.get(&*first.project)).filter(|_| first.has_volumes);
        let is_offered =
            |to: &usize| *to != from && only.is_none_or(|node| node == self.nodes[*to].address);
        let offered = (0..self.hosts.len()).filter(is_offered);
        let exclusion = |to: usize| self.exclusion(party, bytes, to);
        let fitting = offered.clone().filter(|to| exclusion(*to).is_none());
        let best = fitting.min_by_key(|to| {
            let mut load = self.nodes[*to].load(0);
            load.instances = self.instances(&first.group, *to);
            load.is_apart = with_project != Some(to);
            load
        });
        best.ok_or_else(|| {
            let cause = |to: usize| Some(format!("{} {}", self.nodes[to].name, exclusion(to)?));
            match Vec::from_iter(offered.filter_map(cause).take(MAX_NAMED_NODES)) {
                causes if causes.is_empty() => Error::conflict("the cluster has no other node"),
                causes => Error::conflict(causes.join(", and ")),
            }
        })
    }

    fn add(&mut self, mut party: Vec<&'a MoveCandidate>, from: usize, to: Result<usize>) {
        party.sort_by_key(|member| member.owner.is_some());
        let (first, bytes) = (party[0], self.hosts[from].bytes(&party));
        let stops_first =
            |other: &&MoveCandidate| other.has_volumes || other.starts_first == Some(false);
        let starts_first = first.can_overlap
            && first.starts_first.unwrap_or(self.has_replicas(first))
            && !party[1..].iter().any(stops_first);
        self.planned.extend(party.iter().map(|member| &*member.id));
        if let Ok(to) = to {
            self.rooms[to] -= bytes;
            if first.has_volumes && !first.project.is_empty() {
                self.projects.insert(&first.project, to);
            }
            for movable in party.iter().filter(|member| member.is_running) {
                let group = self.groups.entry(&movable.group).or_default();
                (group.entry(from).or_default()).retain(|other| other.id != movable.id);
                group.entry(to).or_default().insert(0, movable);
                let (source, memory) = (&mut self.nodes[from], movable.demands.memory);
                source.containers -= 1;
                source.free_memory = source.free_memory.saturating_add(memory);
                self.nodes[to].containers += 1;
                self.nodes[to].free_memory -= memory;
            }
        }
        self.moves.push(Move {
            party,
            bytes,
            from: &self.hosts[from].candidate,
            to: to.map(|to| &self.hosts[to].candidate),
            starts_first,
        });
    }

    /// Moves the selected containers off their nodes. One that is already on the node `to` stays.
    pub fn relocate(
        &mut self,
        to: Option<NodeAddr>,
        is_selected: impl Fn(NodeAddr, &MoveCandidate) -> bool,
    ) {
        for (from, host) in self.hosts.iter().enumerate() {
            let node = host.candidate.address;
            for movable in host.move_candidates.iter().filter(|_| Some(node) != to) {
                if is_selected(node, movable) && !self.planned.contains(&*movable.id) {
                    let mut party = host.party(movable);
                    let target = self.best_host(&party, from, to);
                    // Each container of a refused party gets its own reason.
                    party.truncate(if target.is_ok() { party.len() } else { 1 });
                    self.add(party, from, target);
                }
            }
        }
    }

    /// Spreads each group, and then all containers. Each move reduces a difference of at least two, and no container moves twice.
    pub fn rebalance(&mut self) {
        for group in Vec::from_iter(self.groups.keys().copied()) {
            while self.spread_group(group) {}
        }
        let mut remaining =
            Vec::from_iter(self.hosts.iter().map(|host| host.move_candidates.iter()));
        let mut open = Vec::from_iter(0..self.hosts.len());
        while let Some(&from) = open.iter().max_by_key(|host| self.nodes[**host].containers) {
            let mut usable = self.nodes.iter().filter(|node| node.obstacle.is_none());
            if usable.all(|node| node.containers + 1 >= self.nodes[from].containers) {
                break;
            }
            let with_target = |movable| Some((movable, self.lighter_host(movable, from)?));
            match remaining[from].find_map(with_target) {
                Some((movable, to)) => self.add(self.hosts[from].party(movable), from, Ok(to)),
                None => open.retain(|host| *host != from),
            }
        }
    }

    /// Moves one container of a group from its most crowded host, if that helps. Returns whether it has done so.
    fn spread_group(&mut self, group: &str) -> bool {
        let mut crowded =
            Vec::from_iter(self.groups[group].iter().filter(|(_, all)| all.len() > 1));
        crowded.sort_by_key(|(host, all)| {
            std::cmp::Reverse((all.len(), self.nodes[**host].containers))
        });
        for (&from, all) in crowded {
            for &movable in all.iter().rev() {
                if self.can_rebalance(movable)
                    && let party = self.hosts[from].party(movable)
                    && let Ok(to) = self.best_host(&party, from, None)
                    && self.instances(group, to) + 1 < all.len()
                {
                    self.add(party, from, Ok(to));
                    return true;
                }
            }
        }
        false
    }

    /// A sidecar only follows its owner.
    fn can_rebalance(&self, movable: &MoveCandidate) -> bool {
        movable.is_running
            && movable.owner.is_none()
            && !self.planned.contains(&*movable.id)
            && self.obstacle(movable).is_none()
    }

    /// Returns a host that has fewer containers even with these, and on which the group is no more crowded than before.
    fn lighter_host(&self, movable: &MoveCandidate, from: usize) -> Option<usize> {
        let party = self
            .can_rebalance(movable)
            .then(|| self.hosts[from].party(movable))?;
        if party.iter().any(|member| self.obstacle(member).is_some()) {
            return None;
        }
        let lighter = (0..self.hosts.len()).filter(|to| {
            self.nodes[*to].containers + party.len() < self.nodes[from].containers
                && self.instances(&movable.group, *to) < self.instances(&movable.group, from)
                && self.exclusion(&party, 0, *to).is_none()
        });
        lighter.min_by_key(|to| self.nodes[*to].load(0))
    }
}

pub mod example;
#[cfg(test)]
mod tests;
