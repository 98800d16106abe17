//! Checks whether containers reach destinations outside of the cluster. The host must forward and masquerade their packets.
//!
//! The check pings the default gateway like a container. Many gateways ignore pings, so a simulated neighbour is the second test.

use std::net::{Ipv4Addr, UdpSocket};
use std::time::Duration;

use arpanet_docker::driver::GATEWAY_BRIDGE;
use arpanet_docker::{EngineInfo, EngineSettings};
use arpanet_netlink::{Namespace, Netlink, TABLE_MAIN};
use arpanet_node::settings::RuntimeKind;
use arpanet_router::Pinger;

use super::bridge::Bridge;
use super::docker::settings::{MASQUERADE_OPTION, NAME_OPTION};
use super::{Finding, underlay};
use crate::context::CommandContext;

const CHECK: &str = "egress";
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
const PROBE_COUNT: u32 = 6;
const RESTORE_HINT: &str = "a restart of Docker restores its rules, and stops its containers unless live-restore is set; run: systemctl restart docker";

/// The fate of a datagram from a bridge to a neighbour of the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Forwarding {
    Works,
    Dropped,
    NotMasqueraded,
}

/// Tests the default bridge, and the one that containers in networks of the driver use. Omits tests that are not possible.
pub(super) async fn findings(context: &CommandContext) -> Option<Vec<Finding>> {
    if context.config.runtime_kind() != RuntimeKind::Docker {
        return None;
    }
    let config = context.config.docker_config();
    let info = EngineInfo::fetch(&config).await.ok()?;
    let has_own_rules = EngineSettings::fetch(&config.socket)
        .await
        .disables_iptables;
    let host = Namespace::current().ok()?.netlink().ok()?;
    let mut findings = Vec::new();
    for network in &info.networks {
        let option = |name: &str| network.options.get(name).map(String::as_str);
        if ["bridge", GATEWAY_BRIDGE].contains(&network.name.as_str())
            && option(MASQUERADE_OPTION) != Some("false")
            && let Some(name) = option(NAME_OPTION)
            && let Some(mut finding) = check_bridge(&host, name).await
        {
            // The operator's rules can select the real uplink, or isolate containers on purpose.
            if has_own_rules && !finding.ok {
                let hint = "Docker's setting iptables is false: forward and masquerade them in your own firewall";
                finding = Finding::note(CHECK, finding.message, hint);
            }
            findings.push(finding);
        }
    }
    Some(findings)
}

async fn check_bridge(host: &Netlink, name: &str) -> Option<Finding> {
    let subject = format!("containers on {name} reach nothing outside of the cluster");
    if host.link(name).await.ok()?.is_none() {
        let hint = "a restart of Docker creates it again; run: systemctl restart docker";
        let message = format!("{subject}: the bridge does not exist");
        return Some(Finding::fail(CHECK, message, hint));
    }
    let bridge = Bridge::find(host, name).await?;
    if let Some((message, hint)) = bridge.routing_problem().await {
        return Some(Finding::fail(CHECK, message, hint));
    }
    if !is_forwarding_enabled()? {
        let message = format!("{subject}: the host does not forward IPv4");
        let hint = "correct the setting in /etc/sysctl.d, and run: sysctl -w net.ipv4.ip_forward=1";
        return Some(Finding::fail(CHECK, message, hint));
    }
    let gateway = responding_gateway(host).await;
    let test = async |container: &Namespace| {
        if let Some(gateway) = gateway
            && replies(container, gateway).await
        {
            let message = format!("containers on {name} reach the host's gateway {gateway}");
            return Some(Finding::pass(CHECK, message));
        }
        let forwarding = test_forwarding(host, container, bridge.probe_ip()).await?;
        Some(explain(name, &subject, forwarding, gateway))
    };
    bridge.probe(test).await
}

/// `gateway` replies to the host, but not to containers.
fn explain(
    name: &str,
    subject: &str,
    forwarding: Forwarding,
    gateway: Option<Ipv4Addr>,
) -> Finding {
    let firewall_hint = format!("check the forward chain of your firewall; {RESTORE_HINT}");
    match (forwarding, gateway) {
        (Forwarding::Works, None) => Finding::pass(
            CHECK,
            format!("the host forwards and masquerades packets from {name}"),
        ),
        (Forwarding::Works, Some(gateway)) => Finding::note(
            CHECK,
            format!("the gateway {gateway} replies to the host, but not to containers on {name}"),
            "if this is not intended, check the forward chain of your firewall, and the chain DOCKER-USER",
        ),
        (Forwarding::NotMasqueraded, _) => Finding::fail(
            CHECK,
            format!("{subject}: Docker's rule that masquerades their packets is missing"),
            RESTORE_HINT,
        ),
        (Forwarding::Dropped, Some(_)) => Finding::fail(
            CHECK,
            format!("{subject}: the firewall drops their packets"),
            firewall_hint,
        ),
        (Forwarding::Dropped, None) => Finding::note(
            CHECK,
            format!(
                "the firewall drops packets from {name} to a new link, and probably to all others"
            ),
            firewall_hint,
        ),
    }
}

/// Reads the setting from the kernel, because an engine can report the value at its start.
pub(super) fn is_forwarding_enabled() -> Option<bool> {
    let value = std::fs::read_to_string("/proc/sys/net/ipv4/ip_forward").ok()?;
    Some(value.trim() != "0")
}

/// Returns the default gateway if it replies to the host's pings.
async fn responding_gateway(host: &Netlink) -> Option<Ipv4Addr> {
    let routes = host.routes().await.ok()?.into_iter();
    let defaults =
        routes.filter(|route| route.table == TABLE_MAIN && route.destination.prefix_len() == 0);
    let gateway = defaults.min_by_key(|route| route.metric)?.via?;
    replies(host.namespace(), gateway).await.then_some(gateway)
}

async fn replies(sender: &Namespace, to: Ipv4Addr) -> bool {
    let Ok(pinger) = Pinger::new(sender) else {
        return false;
    };
    for _ in 0..PROBE_COUNT {
        if pinger.ping(to, PROBE_INTERVAL).await.is_some() {
            return true;
        }
    }
    false
}

async fn test_forwarding(
    host: &Netlink,
    container: &Namespace,
    ip: Ipv4Addr,
) -> Option<Forwarding> {
    let link = underlay::probe_link_name();
    let neighbour = underlay::connect_namespace(host, &link).await;
    let result = neighbour
        .ok()
        .and_then(|neighbour| exchange(container, ip, &neighbour));
    host.delete_link(&link).await.ok()?;
    result
}

/// Sends a datagram from a container with this address, and a response.
fn exchange(container: &Namespace, ip: Ipv4Addr, neighbour: &Namespace) -> Option<Forwarding> {
    let bind = |namespace: &Namespace, ip| {
        let socket = namespace.run(|| UdpSocket::bind((ip, 0))).ok()?.ok()?;
        socket.set_read_timeout(Some(PROBE_INTERVAL)).ok()?;
        Some(socket)
    };
    let (client, server) = (bind(container, ip)?, bind(neighbour, underlay::PROBE_IPV4)?);
    for _ in 0..PROBE_COUNT {
        client.send_to(&[0], server.local_addr().ok()?).ok()?;
        let Ok((_, source)) = server.recv_from(&mut [0]) else {
            continue;
        };
        if source.ip() == ip {
            return Some(Forwarding::NotMasqueraded);
        }
        server.send_to(&[0], source).ok()?;
        if client.recv(&mut [0]).is_ok() {
            return Some(Forwarding::Works);
        }
    }
    Some(Forwarding::Dropped)
}
