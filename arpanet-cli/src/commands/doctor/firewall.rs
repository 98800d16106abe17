//! Checks whether the host's firewall accepts packets from Docker's bridge and from the overlay.
//!
//! The checks send real packets, so they work with any firewall.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use arpanet_netlink::Namespace;
use arpanet_node::state_files::NodeState;
use arpanet_node::systemd::{self, run_program};

use super::Finding;
use super::bridge::Bridge;
use crate::context::CommandContext;

const BRIDGE: &str = "docker0";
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
    let bridge = Bridge::find(&host, BRIDGE).await?;
    if let Some((message, hint)) = bridge.routing_problem().await {
        return Some(Finding::note("routing", message, hint));
    }
    let ip = bridge.address.addr();
    let test = async |container: &Namespace| is_accepted(container, (ip, 53).into());
    Some(match bridge.probe(test).await? {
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
    // The agent responds at port 53 without a socket at that port.
    let mut receivers = vec![client.try_clone().ok()?];
    match UdpSocket::bind(target) {
        Ok(server) => {
            target = server.local_addr().ok()?;
            receivers.insert(0, server);
        }
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
        Err(_) => return None,
    }
    let interval = PROBE_INTERVAL / receivers.len() as u32;
    for _ in 0..PROBE_COUNT {
        client.send_to(&PROBE, target).ok()?;
        for receiver in &receivers {
            receiver.set_read_timeout(Some(interval)).ok()?;
            if receiver.recv(&mut [0]).is_ok() {
                return Some(true);
            }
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
