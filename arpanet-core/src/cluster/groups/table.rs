//! The groups of all nodes, and their names in DNS.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::net::Ipv4Addr;

use tokio::sync::watch;
use tokio::time::Instant;

use super::record::MemberRecord;
use crate::cluster::claims::ClaimIndex;
use crate::cluster::records::record;
use crate::discovery::{Health, Instance, Record};
use crate::leadership::{Group, GroupMember, MemberRole};
use crate::{AppAddr, AppNet, NodeAddr};

/// A group, with what only this node needs to know about it.
#[derive(Debug, Default)]
pub(super) struct GroupEntry {
    pub(super) group: Group,
    /// The indexes of the members that [have led](MemberRecord::has_led), also if their node is down.
    pub(super) have_led: Vec<usize>,
    /// See [`MemberRecord::unnamed`].
    unnamed: BTreeSet<AppAddr>,
    /// `None` while the group has exactly one leader.
    pub(super) leaderless_since: Option<Instant>,
}

impl GroupEntry {
    fn to_group(&self) -> Group {
        Group {
            leaderless_s: self.leaderless_since.map(|since| since.elapsed().as_secs()),
            ..self.group.clone()
        }
    }

    /// Returns the group's name at one address of a member. A standby has it as suspended, so that no other network answers for it.
    fn name_at(
        &self,
        member: &GroupMember,
        addr: AppAddr,
        network: Option<&str>,
    ) -> Option<Instance> {
        let (node, ip, name) = (member.node, addr.ip(), self.group.host_name());
        let id = format!("{node}:{}:{ip}:grp", member.container)
            .parse()
            .ok()?;
        let in_network = network.and_then(|network| format!("{name}.{network}").parse().ok());
        let names = [name.parse().ok()?].into_iter().chain(in_network).collect();
        let health = match self.group.leader() == Some(member) {
            true => Health::Passing,
            false => Health::Suspended,
        };
        let instance = Instance::new(id, "arpanet-groups".parse().ok()?, ip, 0, node);
        Some((instance.in_net(addr.net()).with_exact_aliases(names)).health(health))
    }
}

/// The members of all groups.
#[derive(Debug, Default)]
pub(crate) struct Groups {
    /// The records of all nodes by their keys, and whether each is suspended.
    published: BTreeMap<(NodeAddr, String), (MemberRecord, bool)>,
    /// The records of this node's members. They apply before they are published, and those of an earlier process never do.
    local: BTreeMap<Ipv4Addr, MemberRecord>,
    /// Whether an input of the table has changed since it was built.
    has_changed: bool,
    pub(super) table: BTreeMap<String, GroupEntry>,
    /// The leaders, by their nodes and each of their addresses.
    leaders: BTreeSet<(NodeAddr, Ipv4Addr)>,
    /// The instances with the names of the groups. Only this node's DNS server gets them.
    pub(crate) names: watch::Sender<Vec<Instance>>,
}

impl Groups {
    /// Replaces or removes a record of any node. Ignores other keys.
    pub(crate) fn update_record(&mut self, node: NodeAddr, key: &str, published: Option<&Record>) {
        if !key.starts_with(record::MEMBER_PREFIX) {
            return;
        }
        let decode =
            |published: &Record| Some((record::decode(&published.value)?, published.suspended));
        let id = (node, key.to_owned());
        match published.and_then(decode) {
            Some(member) => self.published.insert(id, member),
            None => self.published.remove(&id),
        };
        self.mark_changed();
    }

    /// Notes that the table is outdated, because the hidden containers have changed.
    pub(crate) const fn mark_changed(&mut self) {
        self.has_changed = true;
    }

    pub(crate) const fn local_records(&self) -> &BTreeMap<Ipv4Addr, MemberRecord> {
        &self.local
    }

    /// Replaces the records of this node's members, and rebuilds the table if it is outdated. Returns whether the leaders have changed.
    pub(crate) fn update<'a>(
        &mut self,
        local_node: NodeAddr,
        mut local: BTreeMap<Ipv4Addr, MemberRecord>,
        claims: &ClaimIndex,
        network_name: impl Fn(AppNet) -> Option<&'a str>,
    ) -> bool {
        for (ip, record) in &mut local {
            record.has_led |= self.local.get(ip).is_some_and(|earlier| earlier.has_led);
        }
        if !take(&mut self.has_changed) && self.local == local {
            return false;
        }
        self.local = local;
        let mut table = self.collect_members(local_node, claims);
        let (mut leaders, mut names) = (BTreeSet::new(), Vec::new());
        for (id, entry) in &mut table {
            match entry.group.leader() {
                Some(leader) => {
                    leaders.extend(leader.addresses.iter().map(|addr| (leader.node, addr.ip())));
                    entry.group.latest_leader = Some(leader.container.replica().to_owned());
                }
                None => {
                    let earlier = self.table.get(id);
                    let since = earlier.and_then(|old| old.leaderless_since);
                    entry.leaderless_since = since.or_else(|| Some(Instant::now()));
                    entry.group.latest_leader =
                        earlier.and_then(|old| old.group.latest_leader.clone());
                }
            }
            for member in &entry.group.members {
                let named = (member.addresses.iter()).filter(|addr| !entry.unnamed.contains(addr));
                names.extend(named.filter_map(|addr| {
                    entry.name_at(member, *addr, addr.net().and_then(&network_name))
                }));
            }
        }
        self.table = table;
        if *self.names.borrow() != names {
            self.names.send_replace(names);
        }
        std::mem::replace(&mut self.leaders, leaders) != self.leaders
    }

    fn collect_members(
        &self,
        local_node: NodeAddr,
        claims: &ClaimIndex,
    ) -> BTreeMap<String, GroupEntry> {
        let others = (self.published.iter()).filter(|((node, _), _)| *node != local_node);
        let others =
            others.map(|((node, _), (record, is_suspended))| (*node, record, *is_suspended));
        let local = self
            .local
            .values()
            .map(|record| (local_node, record, false));
        let mut records = Vec::from_iter(others.chain(local));
        records.retain(|(node, record, _)| !claims.is_hidden(*node, &record.container));
        records.sort_by_key(|&(node, record, _)| (node, &record.container));
        let mut table = BTreeMap::<String, GroupEntry>::new();
        for (node, record, is_suspended) in records {
            let entry = table.entry(record.group.clone()).or_default();
            entry.group.id.clone_from(&record.group);
            entry.unnamed.extend(&record.unnamed);
            if record.has_led {
                entry.have_led.push(entry.group.members.len());
            }
            entry.group.members.push(GroupMember {
                node,
                container: record.container.clone(),
                key: record.key.clone(),
                addresses: record.addresses.clone(),
                role: match is_suspended {
                    true => MemberRole::Unreachable,
                    false => record.role,
                },
            });
        }
        table
    }

    /// Whether the container with this address is the only leader of its group.
    pub(crate) fn is_leader(&self, node: NodeAddr, ip: Ipv4Addr) -> bool {
        self.leaders.contains(&(node, ip))
    }

    pub(crate) fn get(&self, id: &str) -> Option<Group> {
        self.table.get(id).map(GroupEntry::to_group)
    }

    pub(crate) fn all(&self) -> Vec<Group> {
        self.table.values().map(GroupEntry::to_group).collect()
    }
}
