//! Puts a host behind NAT. The rules are in the host's own namespace, and the switch delivers only to its public address.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::switch::HOST_LINK;

/// A kind of NAT for IPv4. Both accept only replies, from the address and the port to which the host has sent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Nat {
    /// The host has a public address.
    #[default]
    None,
    /// Each port of the host has one public port, as in most routers at home (a port-restricted cone).
    Cone,
    /// Each destination sees another port, as in many mobile and company networks.
    Symmetric,
}

impl Nat {
    /// Returns the address at which others see a host: 198.18.8.120 for 192.168.8.120.
    pub(crate) const fn public_ip(self, ip: Ipv4Addr) -> Ipv4Addr {
        match (self, ip.octets()) {
            (Self::None, _) => ip,
            (_, [_, _, network, host]) => Ipv4Addr::new(198, 18, network, host),
        }
    }

    /// Returns the input for nft(8) that replaces the rules of a host.
    pub(crate) fn rules(self, ip: Ipv4Addr) -> String {
        let (public, clear) = (
            self.public_ip(ip),
            "table ip lab-nat; delete table ip lab-nat",
        );
        let flags = match self {
            Self::None => return clear.to_owned(),
            Self::Cone => "",
            Self::Symmetric => "fully-random",
        };
        format!(
            "{clear}
            table ip lab-nat {{
                chain outbound {{ type nat hook postrouting priority 90; oifname {HOST_LINK} snat to {public} {flags}; }}
                chain inbound {{ type filter hook prerouting priority -110; iifname {HOST_LINK} ct state != {{ established, related }} drop; }}
            }}"
        )
    }
}
