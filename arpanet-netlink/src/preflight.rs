//! Finds addresses, routes and DNS servers of the host that conflict with the overlay's addresses.

use std::fmt;
use std::net::IpAddr;

use arpanet_core::{AppNet, Error, ErrorKind, Result, SystemSubnet};
use ipnet::{IpNet, Ipv4Net};

use crate::{HostSnapshot, Netlink, PROTOCOL_KERNEL, RouteKind, TABLE_LOCAL};

/// Routes with a shorter prefix, such as the default route, do not conflict.
const MIN_PREFIX_LENGTH: u8 = 8;

/// A conflict between the host's network configuration and a system subnet or an application network. `Display` describes it in
/// a sentence.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct AddressConflict {
    /// The conflicting part of the host's configuration.
    pub resource: ConflictingResource,
    /// The overlapping system subnet or application network.
    pub subnet: Ipv4Net,
    /// Whether `subnet` is a system subnet. Otherwise it is a declared application network.
    pub is_system_subnet: bool,
}

/// A part of the host's network configuration that conflicts with the overlay.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConflictingResource {
    /// An IP address.
    Address {
        /// The link's name.
        link: String,
        /// The address.
        address: IpNet,
    },
    /// A route.
    Route {
        /// The link's name, if the route has one.
        link: Option<String>,
        /// The route's destination.
        destination: Ipv4Net,
    },
    /// A DNS server that the host uses.
    Resolver(IpAddr),
}

impl fmt::Display for AddressConflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.resource {
            ConflictingResource::Address { link, address } => {
                write!(f, "this host's address {address} on {link}")?
            }
            ConflictingResource::Route {
                link: Some(link),
                destination,
            } => write!(f, "this host's route to {destination} via {link}")?,
            ConflictingResource::Route {
                link: None,
                destination,
            } => write!(f, "this host's route to {destination}")?,
            ConflictingResource::Resolver(ip) => write!(f, "this host's DNS server {ip}")?,
        }
        let kind = if self.is_system_subnet {
            "system subnet"
        } else {
            "application network"
        };
        write!(f, " conflicts with the {kind} {}", self.subnet)
    }
}

impl From<AddressConflict> for Error {
    fn from(conflict: AddressConflict) -> Self {
        let hint = match (&conflict.resource, conflict.is_system_subnet) {
            (ConflictingResource::Resolver(_), _) => {
                "configure another DNS server for the host, in /etc/resolv.conf"
            }
            (_, true) => {
                "arpanet2 uses 10.241.0.0 to 10.255.255.255 itself: change the addresses of this host's network"
            }
            (_, false) => "choose another application network between 10.0.0.0 and 10.240.255.255",
        };
        Self::new(ErrorKind::Conflict, conflict.to_string())
            .operation("preflight")
            .with_hint(hint)
    }
}

/// Finds the conflicts of a host. `own_links` are links of arpanet2 itself, which may exist from an earlier start; their
/// addresses and routes are ignored.
#[must_use]
pub fn find_conflicts(
    host: &HostSnapshot,
    declared: &[AppNet],
    resolvers: &[IpAddr],
    own_links: &[&str],
) -> Vec<AddressConflict> {
    let reserved: Vec<(Ipv4Net, bool)> = SystemSubnet::all()
        .map(|subnet| (subnet.cidr(), true))
        .chain(declared.iter().map(|network| (network.cidr(), false)))
        .collect();
    let find = |net: Ipv4Net| {
        let overlaps =
            |other: &Ipv4Net| other.contains(&net.network()) || net.contains(&other.network());
        reserved.iter().find(|(other, _)| overlaps(other)).copied()
    };
    let mut conflicts = Vec::new();
    let mut add = |resource, net| {
        if let Some((subnet, is_system_subnet)) = find(net) {
            conflicts.push(AddressConflict {
                resource,
                subnet,
                is_system_subnet,
            });
        }
    };
    for address in host
        .addresses
        .iter()
        .filter(|address| !own_links.contains(&address.link.as_str()))
    {
        if let IpNet::V4(net) = address.address {
            let resource = ConflictingResource::Address {
                link: address.link.clone(),
                address: address.address,
            };
            add(resource, Ipv4Net::from(net.addr()));
        }
    }
    for route in &host.routes {
        let is_ours = route
            .link
            .as_deref()
            .is_some_and(|link| own_links.contains(&link));
        let is_forwarding = route.kind == RouteKind::Unicast && route.table != TABLE_LOCAL;
        if is_ours || !is_forwarding || route.destination.prefix_len() < MIN_PREFIX_LENGTH {
            continue;
        }
        // The conflict of the address that this route belongs to is already in the list.
        let source_address = route.source.filter(|_| route.protocol == PROTOCOL_KERNEL);
        if source_address.is_some_and(|source| find(Ipv4Net::from(source)).is_some()) {
            continue;
        }
        add(
            ConflictingResource::Route {
                link: route.link.clone(),
                destination: route.destination,
            },
            route.destination,
        );
    }
    for resolver in resolvers {
        if let IpAddr::V4(ip) = resolver {
            add(ConflictingResource::Resolver(*resolver), Ipv4Net::from(*ip));
        }
    }
    conflicts
}

impl Netlink {
    /// Reads the host's configuration and [finds its conflicts](find_conflicts).
    ///
    /// # Errors
    /// If the configuration can't be read.
    pub async fn preflight(
        &self,
        declared: &[AppNet],
        resolvers: &[IpAddr],
        own_links: &[&str],
    ) -> Result<Vec<AddressConflict>> {
        Ok(find_conflicts(
            &self.snapshot().await?,
            declared,
            resolvers,
            own_links,
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Address, Route};

    /// Creates a host with an address on `eth0`, the route that the kernel adds with it, and a default route.
    fn host(address: &str) -> HostSnapshot {
        let net: Ipv4Net = address.parse().unwrap();
        let mut connected = Route::new(net.trunc()).link("eth0").source(net.addr());
        connected.protocol = PROTOCOL_KERNEL;
        let default = Route::new("0.0.0.0/0".parse().unwrap())
            .link("eth0")
            .via(net.hosts().next().unwrap());
        HostSnapshot {
            addresses: [Address {
                link: "eth0".to_owned(),
                address: net.into(),
            }]
            .into(),
            routes: [connected, default].into(),
            ..HostSnapshot::default()
        }
    }

    fn conflict_messages(
        host: &HostSnapshot,
        declared: &[&str],
        resolvers: &[&str],
    ) -> Vec<String> {
        let declared: Vec<AppNet> = declared.iter().map(|net| net.parse().unwrap()).collect();
        let resolvers: Vec<IpAddr> = resolvers.iter().map(|ip| ip.parse().unwrap()).collect();
        find_conflicts(host, &declared, &resolvers, &["arpanet0"])
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    #[test]
    fn allows_a_host_address_in_the_application_range() {
        let none: Vec<String> = Vec::new();
        assert_eq!(
            conflict_messages(
                &host("10.128.0.7/20"),
                &["10.1.0.0/16"],
                &["10.128.0.2", "8.8.8.8", "::1"]
            ),
            none
        );
        assert_eq!(
            conflict_messages(&host("192.168.8.120/24"), &["10.1.0.0/16"], &[]),
            none
        );
    }

    #[test]
    fn reports_an_address_in_a_system_subnet_once() {
        assert_eq!(
            conflict_messages(&host("10.253.7.7/24"), &[], &[]),
            [
                "this host's address 10.253.7.7/24 on eth0 conflicts with the system subnet 10.253.0.0/16"
            ]
        );
    }

    #[test]
    fn reports_an_address_in_an_application_network() {
        assert_eq!(
            conflict_messages(&host("10.1.9.9/24"), &["10.1.0.0/16"], &[]),
            [
                "this host's address 10.1.9.9/24 on eth0 conflicts with the application network 10.1.0.0/16"
            ]
        );
    }

    #[test]
    fn reports_routes_to_system_subnets_except_the_default_route() {
        let mut routed = host("192.168.8.120/24");
        routed
            .routes
            .insert(Route::new("10.254.3.0/24".parse().unwrap()).link("vpn0"));
        routed
            .routes
            .insert(Route::new("128.0.0.0/1".parse().unwrap()).link("vpn0"));
        assert_eq!(
            conflict_messages(&routed, &[], &[]),
            [
                "this host's route to 10.254.3.0/24 via vpn0 conflicts with the system subnet 10.254.0.0/16"
            ]
        );
        // Some clouds route all of 10.0.0.0/8 to a gateway. The overlay would replace that route.
        routed
            .routes
            .insert(Route::new("10.0.0.0/8".parse().unwrap()).link("eth1"));
        assert_eq!(conflict_messages(&routed, &[], &[]).len(), 2);
    }

    #[test]
    fn reports_a_resolver_in_a_system_subnet_with_a_hint() {
        let conflict = find_conflicts(
            &host("192.168.8.120/24"),
            &[],
            &["10.255.0.53".parse().unwrap()],
            &[],
        )
        .remove(0);
        let error = Error::from(conflict);
        assert_eq!(error.kind(), ErrorKind::Conflict);
        assert!(
            error.to_string().contains("10.255.0.53")
                && error.hint().unwrap().contains("resolv.conf")
        );
    }

    #[test]
    fn ignores_links_and_routes_of_an_earlier_start() {
        let mut running = host("192.168.8.120/24");
        running.addresses.insert(Address {
            link: "arpanet0".to_owned(),
            address: "10.255.0.1/32".parse().unwrap(),
        });
        running.routes.insert(
            Route::new("10.0.0.0/8".parse().unwrap())
                .link("arpanet0")
                .table(1010),
        );
        assert!(conflict_messages(&running, &[], &[]).is_empty());
    }
}
