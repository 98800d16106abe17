//! Permanent entries of the neighbour (ARP) table.

use std::net::Ipv4Addr;

use arpanet_core::Result;
use rtnetlink::packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};

use crate::error::IoContext;
use crate::{MacAddr, Netlink};

impl Netlink {
    /// Sets the Ethernet addresses of neighbours on a link and replaces existing entries. ARP is not used for them. The entries
    /// exist until the link is deleted or disabled.
    ///
    /// # Errors
    /// [`NotFound`](arpanet_core::ErrorKind::NotFound) if the link does not exist.
    pub async fn set_neighbours(
        &self,
        link: &str,
        neighbours: impl IntoIterator<Item = (Ipv4Addr, MacAddr)>,
    ) -> Result<()> {
        let index = self.require_link(link).await?.index;
        for (ip, mac) in neighbours {
            let mut message = NeighbourMessage::default();
            message.header.family = AddressFamily::Inet;
            message.header.ifindex = index;
            message.header.state = NeighbourState::Permanent;
            message.attributes = vec![
                NeighbourAttribute::Destination(NeighbourAddress::Inet(ip)),
                NeighbourAttribute::LinkLayerAddress(mac.bytes().to_vec()),
            ];
            let message = RouteNetlinkMessage::NewNeighbour(message);
            let result = self.replace(message).await;
            let failure = format!("can't set the neighbour {ip} on the link {link}");
            result.context("set a neighbour", failure)?;
        }
        Ok(())
    }
}
