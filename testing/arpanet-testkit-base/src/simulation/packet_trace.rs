//! Traces a packet through the simulated overlay.

use std::net::Ipv4Addr;
use std::time::Duration;

use super::state::WorldState;
use super::underlay_state::HostIndex;
use arpanet_core::overlay::AttachAddr;
use arpanet_core::{AppNet, ContainerName, Error, ErrorKind, NodeAddr, Result, SystemSubnet};

/// The isolation of an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AddressScope {
    /// A host or plugin.
    System,
    /// A container with a flat address.
    Flat,
    /// A container in an application network.
    Isolated(AppNet),
}

fn scope(addr: AttachAddr) -> AddressScope {
    match addr {
        AttachAddr::Application(addr) => addr
            .net()
            .map_or(AddressScope::Flat, AddressScope::Isolated),
        _ => AddressScope::System,
    }
}

fn prohibited(to: Ipv4Addr, reason: &str) -> Error {
    let message = format!("{to} is not allowed: {reason}");
    Error::new(ErrorKind::PermissionDenied, message)
}

fn no_reply(to: Ipv4Addr, reason: &str) -> Error {
    Error::new(
        ErrorKind::Timeout,
        format!("no response from {to}: {reason}"),
    )
}

fn no_route(to: Ipv4Addr) -> Error {
    Error::new(ErrorKind::NotFound, format!("{to} is not in use"))
}

impl WorldState {
    /// Returns the destination host and round-trip time of a packet.
    pub(super) fn trace(
        &self,
        host: HostIndex,
        container: Option<&ContainerName>,
        to: Ipv4Addr,
    ) -> Result<(HostIndex, Duration)> {
        let node = self.node_of(host);
        let (from, source) = match container {
            None => (node.overlay(), AddressScope::System),
            Some(container) => self.source(host, node, container, to)?,
        };
        let system = NodeAddr::owner_of(to);
        match source {
            AddressScope::Isolated(net) if !net.contains(to) => {
                let reason = format!("it is outside of {net}");
                return Err(prohibited(to, &reason));
            }
            _ => {}
        }
        let target = self.route(host, node, system, to)?;
        self.check_delivery(target, host, (from, source), system, to)?;
        Ok((target, self.network.delay(host, target) * 2))
    }

    fn node_of(&self, host: HostIndex) -> NodeAddr {
        self.overlay(host)
            .map_or(self.hosts[host].node, |overlay| overlay.node)
    }

    fn source(
        &self,
        host: HostIndex,
        node: NodeAddr,
        container: &ContainerName,
        to: Ipv4Addr,
    ) -> Result<(Ipv4Addr, AddressScope)> {
        let own = || {
            self.hosts[host]
                .router
                .attached()
                .iter()
                .filter(|attached| attached.container == *container)
                .map(|attached| (attached.addr.ip(node), scope(attached.addr)))
        };
        own()
            .find(|(_, reach)| matches!(reach, AddressScope::Isolated(net) if net.contains(to)))
            .or_else(|| own().find(|(_, reach)| !matches!(reach, AddressScope::Isolated(_))))
            .or_else(|| own().next())
            .ok_or_else(|| {
                let message = format!("{container} has no address on the overlay");
                Error::new(ErrorKind::NotFound, message)
            })
    }

    /// Returns the host to which a packet is routed.
    fn route(
        &self,
        host: HostIndex,
        node: NodeAddr,
        system: Option<(NodeAddr, SystemSubnet)>,
        to: Ipv4Addr,
    ) -> Result<HostIndex> {
        let here = match system {
            Some((owner, _)) => owner == node,
            None => self.attachment(host, node, to).is_some(),
        };
        if here {
            return Ok(host);
        }
        let overlay = self
            .overlay(host)
            .ok_or_else(|| no_reply(to, "this node is not on the overlay"))?;
        let peer = match system {
            Some((owner, _)) => overlay.peers.contains_key(&owner).then_some(owner),
            None => overlay
                .peers
                .values()
                .find(|peer| peer.allows(to))
                .map(|configured| configured.spec.node),
        };
        let peer = peer.ok_or_else(|| no_route(to))?;
        match self.tunnel(host, peer) {
            Some((target, _)) => Ok(target),
            None => Err(no_reply(to, "its node is unreachable")),
        }
    }

    fn attachment(&self, host: HostIndex, node: NodeAddr, ip: Ipv4Addr) -> Option<AttachAddr> {
        self.hosts[host]
            .router
            .attached()
            .iter()
            .map(|attached| attached.addr)
            .find(|addr| addr.ip(node) == ip)
    }

    /// Applies the rules of the destination host.
    fn check_delivery(
        &self,
        host: HostIndex,
        sender: HostIndex,
        (from, source): (Ipv4Addr, AddressScope),
        system: Option<(NodeAddr, SystemSubnet)>,
        to: Ipv4Addr,
    ) -> Result<()> {
        let node = self.node_of(host);
        let sender_node = self.node_of(sender);
        if host != sender {
            let overlay = self
                .overlay(host)
                .ok_or_else(|| no_reply(to, "its node is not on the overlay"))?;
            let is_allowed = match NodeAddr::owner_of(from) {
                Some((owner, _)) => owner == sender_node,
                None => overlay
                    .peers
                    .get(&sender_node)
                    .is_some_and(|peer| peer.allows(from)),
            };
            if !is_allowed {
                return Err(no_reply(to, "its node has no route back"));
            }
            if source == AddressScope::Flat && !overlay.flat_ips.contains(&from) {
                return Err(prohibited(to, "its node does not allow this flat address"));
            }
        }
        match system {
            Some((_, SystemSubnet::Overlay)) => Ok(()),
            Some((_, subnet)) => {
                let is_enabled = self
                    .overlay(host)
                    .is_some_and(|overlay| overlay.enabled_subnets.contains(&subnet));
                if is_enabled || self.attachment(host, node, to).is_some() {
                    return Ok(());
                }
                Err(no_route(to))
            }
            None => {
                let target = self
                    .attachment(host, node, to)
                    .ok_or_else(|| no_reply(to, "no container on that node has the address"))?;
                match (source, scope(target)) {
                    (AddressScope::Isolated(net), AddressScope::Isolated(other))
                        if net == other =>
                    {
                        Ok(())
                    }
                    (AddressScope::System | AddressScope::Flat, AddressScope::Flat) => Ok(()),
                    _ => Err(no_reply(to, "it cannot respond outside of its network")),
                }
            }
        }
    }
}
