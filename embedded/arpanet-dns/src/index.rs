//! An index of names and addresses, kept current by changes from discovery. Contains no I/O.
//!
//! The choice among a client's networks differs from Docker's in these cases:
//!
//! - A stopped container keeps its names only if it belongs to a service, or was created through the cluster endpoint. Its node needs version 0.1.6.
//! - A host-local network precedes a cluster-wide one only for the names of such containers, and only while they run.
//! - The alias of a `--link` counts only if no cluster-wide network of the container has that name. Docker would prefer the link.
//! - The first lookups of a new container wait up to 2 s until Docker reports its priorities. After that time, they ignore `gw_priority` and host-local networks until Docker responds.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU32, Ordering};

use arpanet_core::discovery::{
    Health, Instance, Member, MemberState, NameForm, NameRank, NameScope, spelling_distance,
};
use arpanet_core::watch::Change;
use arpanet_core::{AppNet, ExactName, InstanceId, NodeAddr, SystemSubnet};

use crate::client::DnsClient;
use crate::declared_names::DeclaredNames;
use crate::query_name::with_hyphens;
use crate::search_list::SearchList;

/// The number of SRV records that fit into the smallest datagram.
const MAX_SMALL_SERVICE: usize = 10;
/// 2^32 divided by the golden ratio. Its multiples are spread evenly, also if a client sees only some of them.
const GOLDEN_STEP: u32 = 0x9e37_79b9;

/// An instance under one of its names.
#[derive(Debug, Clone)]
pub(crate) struct IndexedInstance {
    pub(crate) ip: Ipv4Addr,
    pub(crate) port: u16,
    id: InstanceId,
    net: Option<AppNet>,
    is_service: bool,
    /// Whether reverse lookups return this name.
    is_first_name: bool,
    /// The spellings of a container's name. Empty if they are unknown, or if the name has only one.
    spellings: Box<[ExactName]>,
    /// `Suspended` while its node is unreachable.
    health: Health,
    tags: BTreeSet<Box<str>>,
}

/// The instances with one name.
#[derive(Debug, Default)]
struct NameEntry {
    /// Sorted by id.
    targets: Vec<IndexedInstance>,
    /// The number of instances whose address an earlier one has, too.
    duplicate_ips: usize,
    /// The number of instances with spellings.
    spelled: usize,
    /// The round-robin counter, which selects the first instance of the next response.
    next_start: AtomicU32,
}

/// The instances that match a query.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MatchingInstances<'a> {
    entry: Option<&'a NameEntry>,
    /// The name as the client has spelled it.
    name: &'a str,
    /// The spelling distance of services, whose names have no underscores.
    service_distance: usize,
    /// The spelling distance of the selected instances.
    distance: usize,
    tag: Option<&'a str>,
    scope: NameScope<'a>,
    /// The network of the client that has the name. If there is one, the instances of all other networks are invisible.
    pub(crate) network: Option<AppNet>,
    /// The best rank of all instances that the client can see.
    rank: Option<NameRank>,
    /// The number of instances with that rank.
    count: usize,
}

/// The names and addresses that DNS queries can refer to.
#[derive(Debug, Default)]
pub(crate) struct Index {
    /// All instances, including unhealthy ones.
    instances: HashMap<InstanceId, Instance>,
    /// The `instances` with the names of groups. Discovery lacks them.
    group_ids: BTreeSet<InstanceId>,
    members: BTreeMap<NodeAddr, Member>,
    /// The names of services and containers with hyphens for underscores, including unavailable ones.
    names: HashMap<Box<str>, NameEntry>,
    /// Reachable nodes by name.
    nodes_by_name: HashMap<Box<str>, NodeAddr>,
    /// For each address, its names and the number of their instances with this address.
    names_by_ip: HashMap<Ipv4Addr, BTreeMap<Box<str>, usize>>,
    /// The networks of instances by their first address, with the number of instances. Networks do not overlap.
    nets: BTreeMap<Ipv4Addr, (AppNet, usize)>,
    /// The networks of this host's containers, by each address of a container.
    client_networks: HashMap<Ipv4Addr, Vec<AppNet>>,
    /// The instances of these nodes in these subnets have no names.
    hidden: BTreeSet<(NodeAddr, AppNet)>,
    /// The instances whose ids start with one of these texts have no names.
    hidden_id_prefixes: BTreeSet<String>,
    pub(crate) declared: DeclaredNames,
    pub(crate) search_list: SearchList,
}

fn has_id_prefix(instance: &Instance, prefixes: &BTreeSet<String>) -> bool {
    let id = instance.id.as_str();
    prefixes.iter().any(|prefix| id.starts_with(prefix))
}

impl Index {
    /// Replaces the networks of this host's containers.
    pub(crate) fn set_client_networks(&mut self, client: Ipv4Addr, networks: Option<Vec<AppNet>>) {
        match networks {
            Some(networks) => self.client_networks.insert(client, networks),
            None => self.client_networks.remove(&client),
        };
    }

    /// Replaces the nodes and subnets whose instances have no names.
    pub(crate) fn set_hidden(&mut self, hidden: BTreeSet<(NodeAddr, AppNet)>) {
        let changed = &self.hidden ^ &hidden;
        self.hidden = hidden;
        self.republish(|instance| {
            instance
                .net
                .is_some_and(|net| changed.contains(&(instance.node, net)))
        });
    }

    /// Replaces the nodes and containers whose instances have no names.
    pub(crate) fn set_hidden_containers(&mut self, hidden: &BTreeSet<(NodeAddr, String)>) {
        let prefixes = hidden.iter().map(|(node, name)| format!("{node}:{name}:"));
        let earlier = std::mem::replace(&mut self.hidden_id_prefixes, prefixes.collect());
        let changed = &earlier ^ &self.hidden_id_prefixes;
        self.republish(|instance| has_id_prefix(instance, &changed));
    }

    /// Replaces the instances with the names of groups.
    pub(crate) fn set_group_names(&mut self, instances: Vec<Instance>) {
        let ids = instances.iter().map(|instance| instance.id.clone());
        let earlier = std::mem::replace(&mut self.group_ids, ids.collect());
        for id in &earlier - &self.group_ids {
            self.remove(&id);
        }
        for instance in instances {
            self.upsert(instance);
        }
    }

    fn republish(&mut self, is_affected: impl Fn(&Instance) -> bool) {
        let affected = self.instances.values().filter(|it| is_affected(it));
        for instance in Vec::from_iter(affected.cloned()) {
            self.unpublish(&instance);
            self.publish(&instance);
        }
    }

    /// Applies a change of instances.
    pub(crate) fn apply_instances(&mut self, change: Change<InstanceId, Instance>) {
        match change {
            Change::Snapshot(set) => {
                let is_removed =
                    |id: &&InstanceId| !set.contains_key(*id) && !self.group_ids.contains(*id);
                let removed: Vec<_> = self.instances.keys().filter(is_removed).cloned().collect();
                for id in removed {
                    self.remove(&id);
                }
                for instance in set.into_values() {
                    self.upsert(instance);
                }
            }
            Change::Upsert(_, instance) => self.upsert(instance),
            Change::Removed(id) => self.remove(&id),
            // Stale data is still the best available.
            _ => {}
        }
    }

    /// Applies a change of members.
    pub(crate) fn apply_members(&mut self, change: Change<NodeAddr, Member>) {
        match change {
            Change::Snapshot(set) => self.members = set,
            Change::Upsert(node, member) => {
                self.members.insert(node, member);
            }
            Change::Removed(node) => {
                self.members.remove(&node);
            }
            _ => return,
        }
        let nodes = self
            .members
            .values()
            .filter(|member| is_reachable(member))
            .map(|member| (member.name.as_str().into(), member.node))
            .collect();
        // Most changes of members, such as endpoints and suspicions, affect no response.
        if self.nodes_by_name == nodes {
            return;
        }
        let old = std::mem::replace(&mut self.nodes_by_name, nodes);
        let [old, new]: [BTreeSet<NodeAddr>; 2] =
            [&old, &self.nodes_by_name].map(|nodes| nodes.values().copied().collect());
        self.republish(|instance| old.contains(&instance.node) != new.contains(&instance.node));
    }

    fn upsert(&mut self, instance: Instance) {
        if self.instances.get(&instance.id) == Some(&instance) {
            return;
        }
        self.remove(&instance.id);
        if let Some(net) = instance.net {
            self.nets.entry(net.cidr().network()).or_insert((net, 0)).1 += 1;
        }
        self.publish(&instance);
        self.instances.insert(instance.id.clone(), instance);
    }

    fn remove(&mut self, id: &InstanceId) {
        let Some(instance) = self.instances.remove(id) else {
            return;
        };
        self.unpublish(&instance);
        if let Some(net) = instance.net
            && let Some((_, count)) = self.nets.get_mut(&net.cidr().network())
        {
            *count -= 1;
            if *count == 0 {
                self.nets.remove(&net.cidr().network());
            }
        }
    }

    /// Adds an instance under all its names.
    fn publish(&mut self, instance: &Instance) {
        if instance
            .net
            .is_some_and(|net| self.hidden.contains(&(instance.node, net)))
            || has_id_prefix(instance, &self.hidden_id_prefixes)
        {
            return;
        }
        let health = match self.members.get(&instance.node).is_some_and(is_reachable) {
            true => instance.health,
            false => Health::Suspended,
        };
        for (number, name) in instance.names().enumerate() {
            let entry = self.names.entry(name.into()).or_default();
            let Err(position) = entry.position(&instance.id) else {
                continue;
            };
            let spellings = instance.exact_aliases.iter().filter(|exact| {
                spelling_distance(exact.as_str(), name).is_some() && name.contains('-')
            });
            let target = IndexedInstance {
                spellings: spellings.cloned().collect(),
                ip: instance.ip,
                port: instance.port,
                id: instance.id.clone(),
                net: instance.net,
                is_service: instance.is_service(),
                is_first_name: number == 0 && !self.group_ids.contains(&instance.id),
                health,
                tags: instance
                    .tags
                    .iter()
                    .map(|tag| tag.as_str().into())
                    .collect(),
            };
            entry.spelled += usize::from(!target.spellings.is_empty());
            entry.targets.insert(position, target);
            let names = self.names_by_ip.entry(instance.ip).or_default();
            let count = names.entry(name.into()).or_default();
            entry.duplicate_ips += usize::from(*count > 0);
            *count += 1;
        }
    }

    /// Removes an instance from all its names.
    fn unpublish(&mut self, instance: &Instance) {
        for name in instance.names() {
            let Some(entry) = self.names.get_mut(name) else {
                continue;
            };
            let Ok(position) = entry.position(&instance.id) else {
                continue;
            };
            let target = entry.targets.remove(position);
            entry.spelled -= usize::from(!target.spellings.is_empty());
            if let Some(names) = self.names_by_ip.get_mut(&instance.ip)
                && let Some(count) = names.get_mut(name)
            {
                entry.duplicate_ips -= usize::from(*count > 1);
                *count -= 1;
                if *count == 0 {
                    names.remove(name);
                }
                if names.is_empty() {
                    self.names_by_ip.remove(&instance.ip);
                }
            }
            if entry.targets.is_empty() {
                self.names.remove(name);
            }
        }
    }

    /// Looks up a name without the domain, such as `web` or `db.internal`.
    pub(crate) fn bare_name<'a>(
        &'a self,
        name: &'a str,
        client: DnsClient<'a>,
    ) -> MatchingInstances<'a> {
        let matching = self.matching(name, None, NameForm::Bare, self.networks_of_client(client));
        match (client, matching.network) {
            // Only the container engine has the addresses in a host-local network.
            (DnsClient::Container(container), Some(net))
                if self.declared.is_local_before(container.ip, name, net) =>
            {
                MatchingInstances {
                    entry: None,
                    network: None,
                    rank: None,
                    count: 0,
                    ..matching
                }
            }
            _ => matching,
        }
    }

    /// Looks up `[TAG.]NAME.service.DOMAIN`.
    pub(crate) fn service<'a>(
        &'a self,
        name: &'a str,
        tag: Option<&'a str>,
        client: DnsClient<'a>,
    ) -> MatchingInstances<'a> {
        let form = match client {
            DnsClient::Address(_) => NameForm::Expanded,
            DnsClient::Container(_) | DnsClient::HostResolver => NameForm::Service,
        };
        self.matching(name, tag, form, self.networks_of_client(client))
    }

    /// Looks up a name for a container with these networks, or for a host.
    pub(crate) fn matching<'a>(
        &'a self,
        name: &'a str,
        tag: Option<&'a str>,
        form: NameForm,
        networks: Option<&'a [AppNet]>,
    ) -> MatchingInstances<'a> {
        let mut matching = MatchingInstances {
            entry: self.names.get(&*with_hyphens(name)),
            name,
            service_distance: name.bytes().filter(|byte| *byte == b'_').count(),
            distance: 0,
            tag,
            scope: NameScope::new(networks, form),
            network: None,
            rank: None,
            count: 0,
        };
        if matching.service_distance > 0 || matching.entry.is_some_and(|entry| entry.spelled > 0) {
            let visible = matching.visible();
            matching.distance = matching.scope.closest_spelling(
                visible.filter_map(|(_, target)| Some((target.net, matching.distance_to(target)?))),
            );
        }
        matching.network = self.first_network(matching);
        for (rank, _) in matching.ranked() {
            if matching.rank.is_none_or(|best| rank < best) {
                (matching.rank, matching.count) = (Some(rank), 0);
            }
            matching.count += usize::from(matching.rank == Some(rank));
        }
        if matching.network.is_some() && matching.is_empty() {
            matching.rank = Some(NameRank::OwnUnavailable);
        }
        matching
    }

    /// Returns the first of the client's networks that has the name. `None` if none of them has a matching instance or a group of that name.
    ///
    /// Health and tags do not affect the choice, because the name can belong to another project in the next network.
    fn first_network(&self, matching: MatchingInstances<'_>) -> Option<AppNet> {
        let networks = matching.scope.networks?;
        let has_instance = |matching: MatchingInstances<'_>, net: AppNet| {
            matching.ranked().any(|(_, target)| target.net == Some(net))
        };
        // While no member of a group runs, its writers must not reach a service of another project, or a server outside.
        let found = networks.iter().position(|net| {
            has_instance(matching, *net)
                || self
                    .declared
                    .has_group(*net, matching.name, matching.scope.form)
        })?;
        let with_any_tag = MatchingInstances {
            tag: None,
            ..matching
        };
        let has_name = |net: &&AppNet| {
            (self.declared).contains(**net, matching.name, matching.scope.form)
                || has_instance(with_any_tag, **net)
        };
        let earlier = networks[..found].iter().find(has_name);
        Some(*earlier.unwrap_or(&networks[found]))
    }

    /// Returns the networks of a container. `None` for hosts and plugins, which see the names of all networks.
    pub(crate) fn networks_of_client<'a>(&'a self, client: DnsClient<'a>) -> Option<&'a [AppNet]> {
        let ip = match client {
            DnsClient::Container(container) => return Some(&container.networks),
            DnsClient::Address(ip) => ip?,
            DnsClient::HostResolver => return None,
        };
        if ip.is_loopback() || SystemSubnet::containing(ip).is_some() {
            return None;
        }
        let known = self.client_networks.get(&ip).map(Vec::as_slice);
        Some(known.unwrap_or_else(|| self.network_of(ip).map_or(&[], std::slice::from_ref)))
    }

    /// Whether a member has this name, even if it is unreachable.
    pub(crate) fn is_member(&self, name: &str) -> bool {
        self.members
            .values()
            .any(|member| spelling_distance(member.name.as_str(), name).is_some())
    }

    /// Returns the reachable node with this name.
    pub(crate) fn node(&self, name: &str) -> Option<NodeAddr> {
        self.nodes_by_name.get(&*with_hyphens(name)).copied()
    }

    /// Returns the name of a node if it is reachable.
    pub(crate) fn node_name(&self, node: NodeAddr) -> Option<&str> {
        self.members
            .get(&node)
            .filter(|member| is_reachable(member))
            .map(|member| member.name.as_str())
    }

    /// Returns the names for a reverse lookup: those of services in the form `Service`, otherwise the name of the container.
    pub(crate) fn names_at<'a>(
        &'a self,
        ip: Ipv4Addr,
        form: NameForm,
        client: DnsClient<'a>,
    ) -> impl Iterator<Item = &'a str> {
        let is_returned = move |target: &&IndexedInstance| {
            target.ip == ip
                && target.is_first_name
                && target.is_service == (form == NameForm::Service)
        };
        let names = self
            .names_by_ip
            .get(&ip)
            .into_iter()
            .flat_map(BTreeMap::keys);
        let names = names.filter_map(move |name| {
            let mut targets = self.names.get(name)?.targets.iter();
            let target = targets.find(is_returned)?;
            Some(target.spellings.first().map_or(&**name, ExactName::as_str))
        });
        // An address keeps its names, even if an earlier network of the client has them, too.
        let networks = self.networks_of_client(client).map(|all| {
            let own = all.iter().find(|net| net.contains(ip));
            own.map_or(all, std::slice::from_ref)
        });
        names.filter(move |name| {
            let mut targets = self.matching(name, None, form, networks).targets();
            targets.any(|target| is_returned(&target))
        })
    }

    /// Returns the network that contains the address, if an instance is in it.
    fn network_of(&self, ip: Ipv4Addr) -> Option<&AppNet> {
        let (_, (net, _)) = self.nets.range(..=ip).next_back()?;
        net.contains(ip).then_some(net)
    }
}

impl NameEntry {
    /// Returns the position of an instance, or where to insert it.
    fn position(&self, id: &InstanceId) -> Result<usize, usize> {
        self.targets.binary_search_by(|target| target.id.cmp(id))
    }
}

impl<'a> MatchingInstances<'a> {
    /// Whether there is no address to return.
    pub(crate) fn is_empty(&self) -> bool {
        !self.rank.is_some_and(NameRank::is_available)
    }

    /// Whether the client can see instances of the name, even unavailable ones.
    pub(crate) const fn is_known(&self) -> bool {
        self.rank.is_some()
    }

    /// Whether the name belongs to the client's networks.
    pub(crate) fn is_own_network(&self) -> bool {
        self.rank.is_some_and(NameRank::is_own_network)
    }

    /// Whether the instances have the name as the client has spelled it. Also true without instances.
    pub(crate) const fn is_exact(&self) -> bool {
        self.distance == 0
    }

    /// Whether Consul's DNS would return other instances. It knows neither networks, nor aliases, nor starting instances.
    pub(crate) fn needs_local_answer(&self) -> bool {
        let mut all = self.entry.iter().flat_map(|entry| &entry.targets);
        self.rank == Some(NameRank::OwnUnavailable)
            || (self.network.is_some() && all.any(|target| target.net != self.network))
            || self
                .targets()
                .any(|target| !target.is_service || target.health == Health::Starting)
    }

    /// Whether several instances can have the same address.
    pub(crate) fn has_duplicate_ips(&self) -> bool {
        self.entry.is_some_and(|entry| entry.duplicate_ips > 0)
    }

    /// Iterates over all instances, and starts with another one each time.
    ///
    /// In a large service, the start jumps far. A client that receives only a subset therefore sees all instances after few queries.
    pub(crate) fn round_robin(&self) -> impl Iterator<Item = &'a IndexedInstance> + use<'a> {
        let turn = self
            .entry
            .map_or(0, |entry| entry.next_start.fetch_add(1, Ordering::Relaxed));
        let first = match self.count {
            ..=MAX_SMALL_SERVICE => turn as usize % self.count.max(1),
            count => {
                ((u64::from(turn.wrapping_mul(GOLDEN_STEP)) * count as u64) >> u32::BITS) as usize
            }
        };
        self.targets().skip(first).chain(self.targets().take(first))
    }

    fn targets(&self) -> impl Iterator<Item = &'a IndexedInstance> + use<'a> {
        let best = self.rank.filter(|rank| rank.is_available());
        self.ranked()
            .filter_map(move |(rank, target)| (Some(rank) == best).then_some(target))
    }

    /// Returns the spelling distance of an instance's name, if it is known.
    fn distance_to(&self, target: &IndexedInstance) -> Option<usize> {
        if target.is_service {
            return Some(self.service_distance);
        }
        let distance = |exact: &ExactName| spelling_distance(exact.as_str(), self.name);
        target.spellings.iter().filter_map(distance).min()
    }

    /// Iterates over the visible instances with the selected spelling.
    fn ranked(&self) -> impl Iterator<Item = (NameRank, &'a IndexedInstance)> + use<'a> {
        let query = *self;
        self.visible().filter(move |(_, target)| {
            let distance = query.distance_to(target);
            distance.is_none_or(|distance| distance == query.distance)
        })
    }

    fn visible(&self) -> impl Iterator<Item = (NameRank, &'a IndexedInstance)> + use<'a> {
        let Self {
            tag,
            scope,
            network,
            ..
        } = *self;
        let tag = tag.map(with_hyphens);
        let targets = self.entry.map_or(&[][..], |entry| &entry.targets);
        targets
            .iter()
            .filter(move |target| network.is_none() || target.net == network)
            .filter(move |target| tag.as_deref().is_none_or(|tag| target.tags.contains(tag)))
            .filter_map(move |target| {
                Some((
                    scope.rank(target.net, target.is_service, target.health)?,
                    target,
                ))
            })
    }
}

/// Whether instances on this node are reachable.
fn is_reachable(member: &Member) -> bool {
    member.reachable && matches!(member.state, MemberState::Alive | MemberState::Suspect)
}
