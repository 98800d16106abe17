//! A bridge of Docker, and a temporary namespace that is connected to it like a container.

use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use arpanet_core::Result;
use arpanet_netlink::{MacAddr, Namespace, Netlink, Route, RuleAction, TABLE_MAIN, VethEnd};
use ipnet::{IpNet, Ipv4Net};

const PROBE_LINK: &str = "probe0";

pub(super) struct Bridge<'a> {
    host: &'a Netlink,
    pub(super) name: &'a str,
    /// The address of the host on the bridge.
    pub(super) address: Ipv4Net,
}

impl<'a> Bridge<'a> {
    /// Returns `None` if the bridge has no address that is suitable for probes.
    pub(super) async fn find(host: &'a Netlink, name: &'a str) -> Option<Self> {
        let mut addresses = host.addresses().await.ok()?.into_iter();
        let address = addresses.find_map(|address| match address.address {
            // The probe borrows the last address, which a container could have in a small network.
            IpNet::V4(net) if address.link == name && net.prefix_len() <= 24 => Some(net),
            _ => None,
        })?;
        Some(Self {
            host,
            name,
            address,
        })
    }

    pub(super) fn probe_ip(&self) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.address.broadcast().to_bits() - 1)
    }

    /// Runs a test in a namespace on the bridge, and removes the namespace. Returns `None` if it cannot be created.
    pub(super) async fn probe<T>(
        &self,
        test: impl AsyncFnOnce(&Namespace) -> Option<T>,
    ) -> Option<T> {
        let port = format!("arpanet{}", std::process::id());
        let result = match self.connect_namespace(&port).await {
            Ok(namespace) => test(&namespace).await,
            Err(_) => None,
        };
        self.host.delete_link(&port).await.ok()?;
        result
    }

    async fn connect_namespace(&self, port: &str) -> Result<Namespace> {
        let host = self.host;
        let namespace = Namespace::create()?;
        let inside = namespace.netlink()?;
        // A bridge takes the lowest MTU and the lowest Ethernet address of its ports.
        let mtu = host.require_link(self.name).await?.mtu;
        let near = VethEnd::new(port, host.namespace())
            .mtu(mtu)
            .mac(MacAddr::new([0xFE; 6]));
        host.add_veth(&near, &VethEnd::new(PROBE_LINK, &namespace).mtu(mtu))
            .await?;
        host.set_master(port, Some(self.name)).await?;
        let address = Ipv4Net::new_assert(self.probe_ip(), self.address.prefix_len());
        inside.add_address(PROBE_LINK, address).await?;
        inside.set_link_up(PROBE_LINK, true).await?;
        host.set_link_up(port, true).await?;
        for link in [port, self.name] {
            host.wait_for_carrier(link, Duration::from_secs(2)).await?;
        }
        let default_route = Route::new(Ipv4Net::default()).link(PROBE_LINK);
        inside
            .set_route(&default_route.via(self.address.addr()))
            .await?;
        Ok(namespace)
    }

    /// Returns a message and a hint if the host does not route packets for containers to the bridge.
    pub(super) async fn routing_problem(&self) -> Option<(String, String)> {
        let (name, net, ip) = (self.name, self.address.trunc(), self.probe_ip());
        // Connecting selects a route and its source address, and sends nothing.
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
        let source = socket.connect((ip, 9)).and_then(|()| socket.local_addr());
        if source.is_ok_and(|source| source.ip() == self.address.addr()) {
            return None;
        }
        let host = self.host.snapshot().await.ok()?;
        let routes = host.routes.iter();
        let routes = routes.filter(|route| route.destination.contains(&ip));
        let is_on_bridge = |route: &Route| route.link.as_deref() == Some(name);
        if !routes.clone().any(is_on_bridge) {
            return Some((
                format!("the host has no route to the containers on {name}"),
                format!("run: ip link set {name} up && ip route replace {net} dev {name}"),
            ));
        }
        let mut rules = host.rules.iter();
        let diverting = rules.find(|rule| {
            let uses = |route: &Route| rule.action == RuleAction::Lookup(route.table);
            let mut others = routes.clone().filter(|route| route.table != TABLE_MAIN);
            rule.priority > 1 && rule.to.is_none_or(|to| to.contains(&ip)) && others.any(uses)
        });
        Some(match diverting {
            Some(rule) => (
                format!("the rule \"{rule}\" diverts the replies to the containers on {name}"),
                format!(
                    "exclude {net} from the VPN that has added the rule, or run: ip rule add priority {} to {net} lookup main",
                    rule.priority - 1
                ),
            ),
            None => (
                format!("another route diverts the replies to the containers on {name}"),
                format!("remove the route that ip route get {ip} shows"),
            ),
        })
    }
}
