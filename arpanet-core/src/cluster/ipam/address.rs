//! Assignment of a requested address, or of any free one in a network.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use crate::cluster::networks::unknown_network_error;
use crate::cluster::node_view::NodeView;
use crate::runtime::NetRequest;
use crate::{AppAddr, Claim, ContainerName, Error, ErrorKind, NodeAddr, Result};

/// Returns the error for an address that another container holds.
pub(super) fn address_held_error(holder: &Claim) -> Error {
    let (ip, container, node) = (holder.addr.ip(), &holder.container, holder.node);
    let message = format!("the address {ip} is held by {container} on node {node}");
    Error::new(ErrorKind::Conflict, message)
        .with_hint("choose another address, or specify only the network")
}

impl NodeView {
    /// Returns the requested address if it is free or belongs to this container, or assigns one of the requested network.
    /// The assigned address is none of `excluded`.
    pub(crate) fn assign_address(
        &mut self,
        local_node: NodeAddr,
        name: &ContainerName,
        request: &NetRequest,
        excluded: &BTreeSet<Ipv4Addr>,
    ) -> Result<AppAddr> {
        let addr = match self.resolve_net(request)? {
            NetRequest::Addr(addr) => addr,
            NetRequest::Net(net) => {
                let mut in_use = self.addresses_in_use(net);
                in_use.extend(excluded);
                return self.assign_free_address(local_node, net, &in_use);
            }
            NetRequest::Named(name) => return Err(unknown_network_error(&name)),
        };
        let settings = addr.net().and_then(|net| self.settings_of(net));
        if settings.is_some_and(|settings| settings.excluded_addresses().any(|ip| ip == addr.ip()))
        {
            let message = format!(
                "{} is the gateway or an auxiliary address of its network",
                addr.ip()
            );
            return Err(Error::new(ErrorKind::Conflict, message)
                .with_hint("choose another address, or specify only the network"));
        }
        match self.records.holder(addr.ip()) {
            Some(holder) if (holder.node, &holder.container) != (local_node, name) => {
                Err(address_held_error(holder))
            }
            _ => Ok(addr),
        }
    }
}
