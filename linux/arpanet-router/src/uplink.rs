//! The router's link to the routers of other nodes.

use arpanet_core::NodeAddr;
use arpanet_netlink::MacAddr;

use crate::routing_policy::mac_address_for;

/// The link to the routers of other nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Uplink {
    /// Name of the link in the router's namespace. The transport creates it.
    pub link: String,
    /// How packets reach the right peer.
    pub kind: UplinkKind,
    pub(crate) has_client_prefixes: bool,
}

/// How a packet on the uplink reaches the right peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum UplinkKind {
    /// By destination IP address: the tunnel knows the addresses of each peer.
    Tunnel,
    /// By MAC address: each router has the one that [`uplink_mac_address`] returns. ARP is not used, because the peer's host
    /// could answer for its own address if it is on the same Ethernet.
    Ethernet,
}

/// Returns the MAC address of a node's uplink on an Ethernet.
#[must_use]
pub fn uplink_mac_address(node: NodeAddr) -> MacAddr {
    mac_address_for(node.docker())
}

impl Uplink {
    /// Creates an uplink that selects peers by IP address.
    #[must_use]
    pub fn tunnel(link: impl Into<String>) -> Self {
        Self {
            link: link.into(),
            kind: UplinkKind::Tunnel,
            has_client_prefixes: false,
        }
    }

    /// Creates an uplink that is a port of an Ethernet with the routers of all nodes.
    #[must_use]
    pub fn ethernet(link: impl Into<String>) -> Self {
        Self {
            link: link.into(),
            kind: UplinkKind::Ethernet,
            has_client_prefixes: false,
        }
    }

    /// Declares that the tunnel treats the [`client_prefix`](crate::client_prefix) of each peer like its addresses. TCP packets of
    /// ingress then need no VXLAN.
    #[must_use]
    pub const fn with_client_prefixes(mut self) -> Self {
        self.has_client_prefixes = true;
        self
    }
}
