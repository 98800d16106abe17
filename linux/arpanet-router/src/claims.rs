//! Decides which destinations the host and its containers send to the router, without I/O.
//!
//! The *claimed* prefixes are those that the cluster uses, without those that the host uses for something else.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use arpanet_core::addr::{
    PluginBlock, application_range, is_application, node_range, system_range,
};
use arpanet_core::overlay::AttachAddr;
use arpanet_core::{AppNet, NodeAddr, SystemSubnet};
use arpanet_netlink::{AddressConflict, HostDestination};
use ipnet::Ipv4Net;

use crate::prefixes::{aggregate, subtract};
use crate::routing_policy::networks_of;
use crate::routing_state::RoutingState;

/// The inputs of [`Claims`] that the router does not need for its own routes.
#[derive(Debug, Default)]
pub(crate) struct ClaimInputs {
    /// Networks of the cluster, also those without containers.
    pub(crate) networks: BTreeSet<AppNet>,
    pub(crate) resolvers: Vec<IpAddr>,
    /// The host's own addresses and routes.
    pub(crate) destinations: Vec<HostDestination>,
    pub(crate) peers: BTreeMap<NodeAddr, PeerHost>,
    /// The prefixes of a previous process. They stay claimed until its peers have been configured again.
    pub(crate) adopted: Vec<Ipv4Net>,
}

/// The underlay address and the plugin subnets of a peer.
#[derive(Debug)]
pub(crate) struct PeerHost {
    pub(crate) ip: Option<IpAddr>,
    /// `None` if unknown.
    pub(crate) plugins: Option<BTreeSet<PluginBlock>>,
}

/// The claimed prefixes, each list aggregated.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Claims {
    pub(crate) all: Vec<Ipv4Net>,
    /// The parts of the three subnets of nodes.
    pub(crate) nodes: Vec<Ipv4Net>,
    /// The parts of plugin subnets, and flat addresses.
    pub(crate) privileged: Vec<Ipv4Net>,
}

impl RoutingState {
    pub(crate) fn claims(&self, node: NodeAddr) -> Claims {
        let destinations = self.host_destinations(node);
        let excluded = aggregate(destinations.iter().map(HostDestination::prefix));
        let adopted = match self.stale_routes.is_empty() {
            true => &[][..],
            false => &self.claim_inputs.adopted,
        };
        let without_plugins = aggregate(application_range().into_iter().chain(node_range()));
        let adopted_plugins = subtract(adopted.iter().copied(), &without_plugins);
        let all = self.used_prefixes().chain(adopted.iter().copied());
        Claims {
            all: subtract(all, &excluded),
            nodes: subtract(node_range(), &excluded),
            privileged: subtract(self.privileged_prefixes().chain(adopted_plugins), &excluded),
        }
    }

    /// Returns the conflicts of the host with the prefixes that the cluster uses, and with the `declared` networks.
    pub(crate) fn conflicts(&self, node: NodeAddr, declared: &[AppNet]) -> Vec<AddressConflict> {
        let declared = declared.iter().map(|net| net.cidr());
        let used: Vec<Ipv4Net> = self.used_prefixes().chain(declared).collect();
        let exists = |other| other == node || self.claim_inputs.peers.contains_key(&other);
        HostDestination::conflicts_with_nodes(&self.host_destinations(node), &used, exists)
    }

    fn used_prefixes(&self) -> impl Iterator<Item = Ipv4Net> {
        let addresses = self
            .local_app_addrs()
            .chain(self.peer_allowed_ips.values().flatten());
        let mut networks = networks_of(addresses);
        networks.extend(&self.claim_inputs.networks);
        let networks = networks.into_iter().map(AppNet::cidr);
        node_range()
            .into_iter()
            .chain(self.privileged_prefixes())
            .chain(networks)
    }

    /// Returns the plugin subnets that have a container, and the flat addresses.
    fn privileged_prefixes(&self) -> impl Iterator<Item = Ipv4Net> {
        let peers = || self.claim_inputs.peers.values();
        let mut blocks: BTreeSet<PluginBlock> = BTreeSet::new();
        blocks.extend(peers().filter_map(|peer| peer.plugins.as_ref()).flatten());
        blocks.extend(self.links.attached.keys().filter_map(|addr| match addr {
            AttachAddr::Plugin(block) => Some(block),
            _ => None,
        }));
        let is_unknown = peers().any(|peer| peer.plugins.is_none());
        let is_used = move |subnet: &SystemSubnet| matches!(subnet, SystemSubnet::Plugin(block) if is_unknown || blocks.contains(block));
        let plugins = SystemSubnet::all().filter(is_used).map(SystemSubnet::cidr);
        plugins.chain(self.all_flat_addresses().into_iter().map(Ipv4Net::from))
    }

    /// Returns the parts of 10.0.0.0/8 that the host uses without arpanet2.
    fn host_destinations(&self, node: NodeAddr) -> Vec<HostDestination> {
        let inputs = &self.claim_inputs;
        let is_cluster_dns = |ip: Ipv4Addr| match NodeAddr::owner_of(ip) {
            Some((owner, SystemSubnet::Discovery)) => {
                owner == node
                    || inputs.peers.contains_key(&owner)
                    || self.stale_routes.contains_key(&ip)
            }
            _ => false,
        };
        let resolvers = inputs.resolvers.iter().copied();
        let resolvers = resolvers.filter(|ip| !matches!(ip, IpAddr::V4(ip) if is_cluster_dns(*ip)));
        // A forged endpoint must not divert the host's packets, so it cannot take an address that the host can connect to.
        let peers = inputs
            .peers
            .iter()
            .filter_map(|(node, peer)| match peer.ip? {
                IpAddr::V4(ip) if is_application(ip) && !self.flat_addresses.contains(&ip) => {
                    HostDestination::peer(*node, ip)
                }
                _ => None,
            });
        let own = inputs.destinations.iter().cloned();
        own.chain(resolvers.filter_map(HostDestination::resolver))
            .chain(peers)
            .collect()
    }
}

/// Returns the prefixes that a previous process has claimed, from those in the kernel. Older versions claimed all system subnets.
pub(crate) fn adopted_prefixes(installed: impl IntoIterator<Item = Ipv4Net>) -> Vec<Ipv4Net> {
    let prefixes = aggregate(installed);
    match prefixes.is_empty() {
        true => system_range().to_vec(),
        false => prefixes,
    }
}
