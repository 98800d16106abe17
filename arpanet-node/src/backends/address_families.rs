//! Publishes the underlay addresses of this node, and finds members that have no address family in common.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::discovery::{Member, MemberState, Record, RecordKey};
use arpanet_core::task::JoinSetExt;
use arpanet_core::{Discovery, Error, ErrorKind, NodeAddr, Result};
use arpanet_gossip::GossipDiscovery;
use arpanet_netlink::{Namespace, Netlink};
use tokio::task::JoinSet;

use crate::host::underlay_addresses::{is_underlay_address, underlay_addresses};
use crate::ticks::next_tick;

/// The record with a node's endpoints, as a JSON list.
pub(crate) const ADDRESSES_KEY: &str = "underlay-addresses";
const MAX_ADDRESSES_PER_FAMILY: usize = 3;
/// Interval at which the addresses of this host are read.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the usable endpoints in a record.
pub(crate) fn decode_addresses(record: &Record) -> Vec<SocketAddr> {
    limit_addresses(serde_json::from_slice(&record.value).unwrap_or_default())
}

fn limit_addresses(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let mut limited: Vec<SocketAddr> = Vec::new();
    for address in addresses
        .into_iter()
        .map(arpanet_util::dual_stack::canonical)
    {
        let of_family = limited
            .iter()
            .filter(|other| other.is_ipv4() == address.is_ipv4());
        if of_family.count() < MAX_ADDRESSES_PER_FAMILY
            && is_underlay_address(address.ip())
            && !limited.contains(&address)
        {
            limited.push(address);
        }
    }
    limited
}

/// Keeps this node's record up to date, and informs gossip about the members that it cannot reach.
#[derive(Debug, Clone)]
pub(crate) struct AddressFamilies {
    pub(crate) gossip: Arc<GossipDiscovery>,
    pub(crate) local_node: NodeAddr,
    pub(crate) port: u16,
    pub(crate) advertise: Option<SocketAddr>,
}

impl AddressFamilies {
    /// Publishes the record, and adds the background work to `tasks`.
    pub(crate) async fn start(&self, tasks: &mut JoinSet<()>) -> Result<()> {
        let host = Namespace::current()?.netlink()?;
        self.publish(&host).await;
        let this = self.clone();
        tasks.spawn_boxed(async move {
            loop {
                next_tick(REFRESH_INTERVAL).await;
                this.publish(&host).await;
            }
        });
        let this = self.clone();
        tasks.spawn_boxed(async move {
            if let Err(error) = this.report_unroutable_members().await {
                tracing::debug!(%error, "stopped comparing the address families of members");
            }
        });
        Ok(())
    }

    /// Gossip sends nothing if the record is unchanged.
    async fn publish(&self, host: &Netlink) {
        let published = async {
            let local = underlay_addresses(host).await?.into_iter();
            let local = local.map(|ip| SocketAddr::new(ip, self.port));
            let addresses = limit_addresses(self.advertise.into_iter().chain(local).collect());
            let value = serde_json::to_vec(&addresses).unwrap_or_default();
            self.gossip.publish(ADDRESSES_KEY, value.into()).await
        };
        if let Err(error) = published.await {
            tracing::debug!(%error, "could not publish the addresses of this host");
        }
    }

    async fn report_unroutable_members(&self) -> Result<()> {
        let mut members = self.gossip.watch_members().await?;
        let mut records = self.gossip.watch_records(ADDRESSES_KEY).await?;
        let mut table = FamilyTable::new(self.local_node);
        let mut reported = BTreeSet::new();
        loop {
            tokio::select! {
                Some(change) = members.next() => change.apply_to(&mut table.members),
                Some(change) = records.next() => change.apply_to(&mut table.records),
                else => return Ok(()),
            }
            while let Some(Some(change)) = members.try_next() {
                change.apply_to(&mut table.members);
            }
            while let Some(Some(change)) = records.try_next() {
                change.apply_to(&mut table.records);
            }
            let mut unroutable = BTreeSet::from_iter(table.unroutable_members());
            // Without a member that reaches both families, no node would report the others as down.
            if !unroutable.is_empty() && !table.has_dual_stack_peer() {
                unroutable.clear();
            }
            if unroutable != reported {
                self.gossip.set_unroutable_members(unroutable.clone())?;
                reported = unroutable;
            }
        }
    }

    /// Returns the current address families of all members.
    pub(crate) async fn table(&self) -> Result<FamilyTable> {
        let mut table = FamilyTable::new(self.local_node);
        let members = self.gossip.members().await?.into_iter();
        table.members = members.map(|member| (member.node, member)).collect();
        if let Some(snapshot) = self.gossip.watch_records(ADDRESSES_KEY).await?.next().await {
            snapshot.apply_to(&mut table.records);
        }
        Ok(table)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Families {
    Ipv4,
    Ipv6,
    Both,
}

/// The members, and the addresses that they have published.
#[derive(Debug)]
pub(crate) struct FamilyTable {
    local_node: NodeAddr,
    members: BTreeMap<NodeAddr, Member>,
    records: BTreeMap<(NodeAddr, RecordKey), Record>,
    /// The pairs of other nodes that are known to have a relay.
    pub(crate) relayed_pairs: BTreeSet<(NodeAddr, NodeAddr)>,
}

impl FamilyTable {
    const fn new(local_node: NodeAddr) -> Self {
        Self {
            local_node,
            members: BTreeMap::new(),
            records: BTreeMap::new(),
            relayed_pairs: BTreeSet::new(),
        }
    }

    fn record(&self, node: NodeAddr) -> Option<&Record> {
        self.records.get(&(node, ADDRESSES_KEY.into()))
    }

    fn families(&self, node: NodeAddr) -> Option<Families> {
        let Some(record) = self.record(node) else {
            // Earlier releases publish no record, and listen only on IPv4.
            let is_running = self.members.get(&node)?.state != MemberState::Down;
            return is_running.then_some(Families::Ipv4);
        };
        let addresses = decode_addresses(record);
        let has_ipv4 = addresses.iter().any(SocketAddr::is_ipv4);
        match (has_ipv4, addresses.iter().any(SocketAddr::is_ipv6)) {
            (true, true) => Some(Families::Both),
            (true, false) => Some(Families::Ipv4),
            (false, true) => Some(Families::Ipv6),
            (false, false) => None,
        }
    }

    fn is_connected(&self, node: NodeAddr) -> bool {
        let member = self.members.get(&node);
        member.is_some_and(|member| {
            member.reachable && (member.endpoint.is_some() || member.is_relayed)
        })
    }

    fn has_dual_stack_peer(&self) -> bool {
        let mut members = self.members.keys();
        members.any(|node| self.is_connected(*node) && self.families(*node) == Some(Families::Both))
    }

    /// Whether one node has only IPv4, and the other only IPv6. A working connection of this node, as through NAT64 or a relay, overrides
    /// the records.
    fn lack_common_family(&self, one: NodeAddr, other: NodeAddr) -> bool {
        let has_connection = |from, to| {
            (from == self.local_node && self.is_connected(to))
                || self.relayed_pairs.contains(&(from, to))
        };
        !has_connection(one, other)
            && !has_connection(other, one)
            && matches!(
                (self.families(one), self.families(other)),
                (Some(Families::Ipv4), Some(Families::Ipv6))
                    | (Some(Families::Ipv6), Some(Families::Ipv4))
            )
    }

    /// Whether some members have only IPv4, and others only IPv6.
    pub(crate) fn is_mixed(&self) -> bool {
        let exists = |families| {
            self.members
                .keys()
                .any(|node| self.families(*node) == Some(families))
        };
        exists(Families::Ipv4) && exists(Families::Ipv6)
    }

    fn unroutable_members(&self) -> Vec<NodeAddr> {
        let members = self.members.keys().copied();
        members
            .filter(|node| self.lack_common_family(self.local_node, *node))
            .collect()
    }

    /// Describes the members that have no address family in common with this node.
    pub(crate) fn local_mismatch(&self) -> Option<Error> {
        self.mismatch(self.local_node, &self.unroutable_members())
    }

    /// Describes the mismatch if a node has no address family in common with any of the others.
    pub(crate) fn mismatch(&self, node: NodeAddr, others: &[NodeAddr]) -> Option<Error> {
        let is_cut_off = |other: &NodeAddr| self.lack_common_family(node, *other);
        if others.is_empty() || !others.iter().all(is_cut_off) {
            return None;
        }
        let (own, missing) = match self.families(node)? {
            Families::Ipv6 => ("IPv6", "IPv4"),
            _ => ("IPv4", "IPv6"),
        };
        let listed = describe_nodes(others);
        let message = format!(
            "no common address family: node {node} has only {own}, and {listed} only {missing}"
        );
        let mut hint = format!("give {node} an {missing} address, or {listed} an {own} address");
        let mut outdated = [&[node], others].concat();
        outdated.retain(|node| self.record(*node).is_none());
        if !outdated.is_empty() {
            let outdated = describe_nodes(&outdated);
            hint += &format!("; IPv6 also needs an upgrade of arpanet2 on {outdated}");
        }
        Some(Error::new(ErrorKind::Unavailable, message).with_hint(hint))
    }
}

fn describe_nodes(nodes: &[NodeAddr]) -> String {
    let addresses: Vec<_> = nodes.iter().map(NodeAddr::to_string).collect();
    let noun = if nodes.len() == 1 { "node" } else { "nodes" };
    format!("{noun} {}", addresses.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ignores_unusable_and_excess_addresses_of_a_member() {
        let decode = |text: &'static str| decode_addresses(&Record::new(text.into()));
        let addresses = decode(
            r#"["[ff02::1]:1", "[fe80::1]:1", "127.0.0.1:1", "[::ffff:192.0.2.1]:1", "192.0.2.1:1",
                "192.0.2.2:1", "192.0.2.3:1", "192.0.2.4:1", "[2001:db8::1]:1"]"#,
        );
        let expected = [
            "192.0.2.1:1",
            "192.0.2.2:1",
            "192.0.2.3:1",
            "[2001:db8::1]:1",
        ];
        assert_eq!(addresses, expected.map(|text| text.parse().unwrap()));
        assert_eq!(decode("{"), []);
    }
}
