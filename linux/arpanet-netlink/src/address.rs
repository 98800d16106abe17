//! IP addresses of links.

use arpanet_core::Result;
use ipnet::{IpNet, Ipv4Net};
use rtnetlink::packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use serde::{Deserialize, Serialize};

use crate::error::IoContext;
use crate::{Link, Netlink};

/// An IP address of a link.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Address {
    /// The link's name.
    pub link: String,
    /// The address with its prefix length, IPv4 or IPv6.
    pub address: IpNet,
}

impl Netlink {
    /// Lists all IPv4 and IPv6 addresses.
    ///
    /// # Errors
    /// [`arpanet_core::ErrorKind::Unavailable`] if addresses change during every attempt to read them.
    pub async fn addresses(&self) -> Result<Vec<Address>> {
        self.addresses_on(&self.links().await?).await
    }

    /// Lists the addresses of these links. This saves the list of all links, which grows with the containers.
    ///
    /// # Errors
    /// Same as [`addresses`](Self::addresses).
    pub async fn addresses_on(&self, links: &[Link]) -> Result<Vec<Address>> {
        let request = RouteNetlinkMessage::GetAddress(AddressMessage::default());
        let entries = self.dump(request, "addresses").await?;
        let address = |entry| {
            let RouteNetlinkMessage::NewAddress(message) = entry else {
                return None;
            };
            let link = links
                .iter()
                .find(|link| link.index == message.header.index)?
                .name
                .clone();
            let (mut local, mut peer) = (None, None);
            for attribute in message.attributes {
                match attribute {
                    AddressAttribute::Local(ip) => local = Some(ip),
                    AddressAttribute::Address(ip) => peer = Some(ip),
                    _ => {}
                }
            }
            let address = IpNet::new(local.or(peer)?, message.header.prefix_len).ok()?;
            Some(Address { link, address })
        };
        Ok(entries.into_iter().filter_map(address).collect())
    }

    /// Adds an address to a link. Succeeds if the link already has the address.
    ///
    /// # Errors
    /// [`arpanet_core::ErrorKind::NotFound`] if the link does not exist.
    pub async fn add_address(&self, link: &str, address: Ipv4Net) -> Result<()> {
        self.add_ip_address(link, address.into()).await
    }

    pub(crate) async fn add_ip_address(&self, link: &str, address: IpNet) -> Result<()> {
        let message = self.address_message(link, address).await?;
        let result = self.replace(RouteNetlinkMessage::NewAddress(message)).await;
        let message = format!("the address {address} can't be added to the link {link}");
        result.context("add an address", message)
    }

    /// Removes an address from a link. Succeeds if the address or the link does not exist.
    ///
    /// # Errors
    /// Other errors of the kernel.
    pub async fn delete_address(&self, link: &str, address: Ipv4Net) -> Result<()> {
        if self.link(link).await?.is_none() {
            return Ok(());
        }
        self.delete_ip_address(link, address.into()).await
    }

    pub(crate) async fn delete_ip_address(&self, link: &str, address: IpNet) -> Result<()> {
        let message = self.address_message(link, address).await?;
        let result = self.delete(RouteNetlinkMessage::DelAddress(message)).await;
        let message = format!("the address {address} can't be removed from the link {link}");
        result.context("delete an address", message)
    }

    async fn address_message(&self, link: &str, address: IpNet) -> Result<AddressMessage> {
        let mut message = AddressMessage::default();
        message.header.prefix_len = address.prefix_len();
        message.header.index = self.require_link(link).await?.index;
        let ip = address.addr();
        message.attributes.push(AddressAttribute::Local(ip));
        if ip.is_ipv4() {
            message.header.family = AddressFamily::Inet;
            message.attributes.push(AddressAttribute::Address(ip));
        } else {
            message.header.family = AddressFamily::Inet6;
            message.header.flags = AddressHeaderFlags::NoDad;
        }
        Ok(message)
    }
}
