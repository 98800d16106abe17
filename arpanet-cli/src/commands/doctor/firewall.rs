//! Checks whether the host's firewall accepts packets from Docker's bridge and from the overlay.
//!
//! The checks send real packets, so they work with any firewall.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use arpanet_core::Result;
use arpanet_netlink::{Namespace, Netlink, VethEnd};
use arpanet_node::state_files::NodeState;
use arpanet_node::systemd::{self, run_program};
use ipnet::{IpNet, Ipv4Net};

use super::Finding;
use crate::context::CommandContext;

const BRIDGE: &str = "docker0";
const PROBE_LINK: &str = "probe0";
/// A DNS header without a question. Servers respond with an error.
const PROBE: [u8; 12] = [0; 12];
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// Enough for two ARP requests.
const PROBE_COUNT: u32 = 15;

/// Omits the checks that are not possible on this host.
pub(super) async fn findings(context: &CommandContext) -> Vec<Finding> {
    check_bridge()
        .await
        .into_iter()
        .chain(check_overlay(context))
        .collect()
}

async fn check_bridge() -> Option<Finding> {
    let host = Namespace::current().ok()?.netlink().ok()?;
    let mut addresses = host.addresses().await.ok()?.into_iter();
    let bridge = addresses.find_map(|address| match address.address {
        // The probe borrows the last address, which a container could have in a small network.
        IpNet::V4(net) if address.link == BRIDGE && net.prefix_len() <= 24 => Some(net),
        _ => None,
    })?;
    let (ip, port) = (bridge.addr(), format!("arpanet{}", std::process::id()));
    let container = connect_namespace(&host, &port, bridge).await;
    let is_accepted = container
        .ok()
        .and_then(|container| is_accepted(&container, (ip, 53).into()));
    host.delete_link(&port).await.ok()?;
    Some(match is_accepted? {
        true => Finding::pass("firewall", "DNS queries from Docker's bridge are accepted"),
        false => Finding::note(
            "firewall",
            format!(
                "the firewall drops DNS queries to {ip}, so containers on Docker's own networks cannot use the DNS of the cluster"
            ),
            rule_hint(
                &format!("to {ip} port 53"),
                "--zone=docker --add-service=dns",
                &format!("ip daddr {ip} th dport 53"),
            ),
        ),
    })
}

/// Creates a namespace that is connected to the bridge like a container.
async fn connect_namespace(host: &Netlink, port: &str, bridge: Ipv4Net) -> Result<Namespace> {
    let namespace = Namespace::create()?;
    let inside = namespace.netlink()?;
    // A bridge takes the lowest MTU and the lowest Ethernet address of its ports.
    let mtu = host.require_link(BRIDGE).await?.mtu;
    let near = VethEnd::new(port, host.namespace())
        .mtu(mtu)
        .mac(arpanet_netlink::MacAddr::new([0xFE; 6]));
    host.add_veth(&near, &VethEnd::new(PROBE_LINK, &namespace).mtu(mtu))
        .await?;
    host.set_master(port, Some(BRIDGE)).await?;
    let ip = Ipv4Addr::from_bits(bridge.broadcast().to_bits() - 1);
    inside
        .add_address(PROBE_LINK, Ipv4Net::new_assert(ip, bridge.prefix_len()))
        .await?;
    inside.set_link_up(PROBE_LINK, true).await?;
    host.set_link_up(port, true).await?;
    for link in [port, BRIDGE] {
        host.wait_for_carrier(link, Duration::from_secs(2)).await?;
    }
    Ok(namespace)
}

fn check_overlay(context: &CommandContext) -> Option<Finding> {
    let paths = context.paths();
    let ip = NodeState::read(&paths)
        .ok()??
        .membership
        .local_node
        .node
        .overlay();
    let router = Namespace::open(paths.router_namespace()).ok()?;
    Some(match is_accepted(&router, (ip, 0).into())? {
        true => Finding::pass("firewall", "packets from the overlay are accepted"),
        false => Finding::note(
            "firewall",
            format!(
                "the firewall drops packets of other nodes to {ip}; if that includes ping, no node can join through this one"
            ),
            rule_hint(
                "in on arpanet0",
                "--zone=trusted --add-interface=arpanet0",
                "iifname arpanet0",
            ),
        ),
    })
}

/// Whether a datagram from the namespace reaches an address of the host. If the address is in use, its server has to respond.
fn is_accepted(sender: &Namespace, mut target: SocketAddr) -> Option<bool> {
    let client = sender
        .run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))
        .ok()?
        .ok()?;
    let receiver = match UdpSocket::bind(target) {
        Ok(server) => {
            target = server.local_addr().ok()?;
            server
        }
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => client.try_clone().ok()?,
        Err(_) => return None,
    };
    receiver.set_read_timeout(Some(PROBE_INTERVAL)).ok()?;
    for _ in 0..PROBE_COUNT {
        client.send_to(&PROBE, target).ok()?;
        if receiver.recv(&mut [0]).is_ok() {
            return Some(true);
        }
    }
    Some(false)
}

/// Returns the command for the active firewall.
pub(super) fn rule_hint(ufw: &str, firewalld: &str, nftables: &str) -> String {
    if run_program("ufw", &["status"]).is_ok_and(|status| status.starts_with("Status: active")) {
        format!("run: ufw allow {ufw}")
    } else if systemd::is_active("firewalld.service") {
        format!("run: firewall-cmd --permanent {firewalld} && firewall-cmd --reload")
    } else {
        format!(
            "add a rule to the input chain of your firewall, and to its configuration; for nftables, run: nft insert rule inet filter input {nftables} accept"
        )
    }
}
