//! Checks of the Docker engine.

use std::net::{Ipv4Addr, SocketAddrV4};

use arpanet_core::addr::SystemSubnet;
use arpanet_core::{AppNet, Result, Runtime};
use arpanet_docker::driver::DRIVER_NAME;
use arpanet_docker::{DockerRuntime, EngineInfo, EngineNetwork};
use arpanet_netlink::{
    Link, Namespace, TransportProtocol, process_using_address, process_using_port,
};
use arpanet_node::settings::RuntimeKind;
use ipnet::Ipv4Net;

use super::Finding;
use crate::context::CommandContext;

/// The oldest supported version.
const MIN_MAJOR_VERSION: u32 = 20;

/// The usual port of engines that serve their API without authentication.
const PLAINTEXT_API_PORT: u16 = 2375;

/// Returns no findings if the configuration selects another runtime, or if no engine is installed.
pub(super) async fn findings(context: &CommandContext) -> Result<Vec<Finding>> {
    let config = context.config.docker_config();
    if context.config.runtime_kind() != RuntimeKind::Docker {
        return Ok(Vec::new());
    }
    let info = match EngineInfo::fetch(&config).await {
        Ok(info) => info,
        Err(error) => {
            let hint = "start the engine, or set runtime = \"process\" in config.toml";
            return Ok(vec![Finding::fail("docker", error.to_string(), hint)]);
        }
    };
    let mut findings = vec![
        check_version(&info.version),
        check_storage(&info.storage_driver),
        check_cgroups(&info.cgroup_driver),
        check_forwarding(info.ipv4_forwarding),
    ];
    findings.extend(check_networks(&info.networks, &context.config.networks));
    findings.push(check_plaintext_api(process_using_port(
        TransportProtocol::Tcp,
        PLAINTEXT_API_PORT,
    )));
    let bridge = DockerRuntime::open(config)?.bridge_address().await?;
    findings.extend(bridge.map(|ip| check_dns(ip, dns_process(ip))));
    findings.extend(check_mtu().await?);
    Ok(findings)
}

fn check_version(version: &str) -> Finding {
    let major: Option<u32> = version
        .split('.')
        .next()
        .and_then(|major| major.parse().ok());
    match major {
        Some(major) if major < MIN_MAJOR_VERSION => Finding::fail(
            "docker",
            format!("the engine is {version}"),
            format!("install docker {MIN_MAJOR_VERSION}.10 or later"),
        ),
        _ => Finding::pass("docker", format!("the engine is {version}")),
    }
}

fn check_storage(driver: &str) -> Finding {
    let message = format!("layers are stored by {driver}");
    match driver {
        "vfs" => Finding::note(
            "storage",
            message,
            "it copies each layer: move the engine's data-root to a file system that supports overlay2",
        ),
        "devicemapper" | "aufs" => Finding::note(
            "storage",
            message,
            "new engines do not support it: change to overlay2",
        ),
        _ => Finding::pass("storage", message),
    }
}

fn check_cgroups(driver: &str) -> Finding {
    let message = format!("the cgroup driver is {driver}");
    match driver {
        "none" => Finding::fail(
            "cgroups",
            "the engine does not support cgroups",
            "mount /sys/fs/cgroup before the engine starts; rootless engines are not supported",
        ),
        _ => Finding::pass("cgroups", message),
    }
}

fn check_forwarding(is_enabled: bool) -> Finding {
    if is_enabled {
        return Finding::pass("forwarding", "the host forwards IPv4 for containers");
    }
    Finding::note(
        "forwarding",
        "the host does not forward IPv4: containers can reach only the cluster",
        "run sysctl -w net.ipv4.ip_forward=1, and add net.ipv4.ip_forward = 1 to /etc/sysctl.d",
    )
}

/// Networks of Docker in this range can hide parts of the overlay.
const OVERLAY_NETWORK: Ipv4Net = Ipv4Net::new_assert(std::net::Ipv4Addr::new(10, 0, 0, 0), 8);

fn check_networks(networks: &[EngineNetwork], app_networks: &[AppNet]) -> Vec<Finding> {
    let other_drivers = networks
        .iter()
        .filter(|network| network.driver != DRIVER_NAME);
    let mut findings = Vec::new();
    for network in other_drivers {
        for subnet in network
            .subnets
            .iter()
            .filter(|net| overlap(**net, OVERLAY_NETWORK))
        {
            let name = &network.name;
            let hint = "create the network again with a --subnet outside of 10.0.0.0/8; for automatic addresses, change default-address-pools in daemon.json";
            let system_subnet = SystemSubnet::all()
                .map(SystemSubnet::cidr)
                .find(|net| overlap(*net, *subnet));
            let net = app_networks.iter().find(|net| overlap(net.cidr(), *subnet));
            let subject = format!("the Docker network {name}, {subnet},");
            let conflict = system_subnet.map(|net| format!("the system subnet {net}"));
            let conflict = conflict.or(net.map(|net| format!("the application network {net}")));
            findings.push(match conflict {
                Some(other) => {
                    Finding::fail("networks", format!("{subject} overlaps {other}"), hint)
                }
                None => {
                    let message =
                        format!("{subject} hides that part of the overlay from this host");
                    Finding::note("networks", message, hint)
                }
            });
        }
    }
    if findings.is_empty() {
        findings.push(Finding::pass(
            "networks",
            "no Docker network conflicts with the overlay",
        ));
    }
    findings
}

fn overlap(a: Ipv4Net, b: Ipv4Net) -> bool {
    a.contains(&b.network()) || b.contains(&a.network())
}

/// The API of the node is in another network namespace.
fn check_plaintext_api(process: Option<String>) -> Finding {
    match process {
        None => Finding::pass("docker api", "port 2375 of this host is not in use"),
        Some(process) => Finding::note(
            "docker api",
            format!("port {PLAINTEXT_API_PORT} of this host is in use by {process}"),
            "all users of a Docker API can become root: remove the tcp:// host from Docker's configuration, and use the API at 10.254.A.B",
        ),
    }
}

fn dns_process(ip: Ipv4Addr) -> Option<String> {
    let addr = SocketAddrV4::new(ip, 53);
    [TransportProtocol::Udp, TransportProtocol::Tcp]
        .into_iter()
        .find_map(|transport| process_using_address(transport, addr))
}

/// Containers that are not attached to the overlay use the DNS server on the bridge.
fn check_dns(bridge: Ipv4Addr, process: Option<String>) -> Finding {
    match process {
        None => Finding::pass(
            "dns",
            format!("port 53 is free on Docker's bridge {bridge}"),
        ),
        Some(process) if process.starts_with("arpanet2 ") => Finding::pass(
            "dns",
            format!("DNS is available on Docker's bridge {bridge}"),
        ),
        Some(process) => Finding::note(
            "dns",
            format!("port 53 on Docker's bridge {bridge} is in use by {process}"),
            "attached containers use 169.254.1.1 and are not affected; for others, configure that process not to listen on the bridge",
        ),
    }
}

/// Compares the MTU of the bridge with the one of the default route.
async fn check_mtu() -> Result<Vec<Finding>> {
    let netlink = Namespace::current()?.netlink()?;
    let links = netlink.links().await?;
    let mtu_of = |name: &str| {
        let link = links.iter().find(|link: &&Link| link.name == name);
        link.map(|link| link.mtu)
    };
    let Some(bridge) = mtu_of("docker0") else {
        return Ok(Vec::new());
    };
    let routes = netlink.routes().await?;
    let uplink = routes
        .iter()
        .filter(|route| route.destination.prefix_len() == 0)
        .filter_map(|route| mtu_of(route.link.as_deref()?))
        .min();
    Ok(vec![match uplink {
        Some(uplink) if uplink < bridge => Finding::note(
            "mtu",
            format!(
                "the MTU of Docker's bridge is {bridge}, but the one of the default route is {uplink}"
            ),
            format!("set \"mtu\": {uplink} in Docker's daemon.json"),
        ),
        _ => Finding::pass("mtu", format!("the MTU of Docker's bridge is {bridge}")),
    }])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::doctor::render;

    fn network(driver: &str, subnet: &str) -> EngineNetwork {
        let json = serde_json::json!({ "name": "shop", "driver": driver, "subnets": [subnet] });
        serde_json::from_value(json).unwrap()
    }

    #[test]
    fn distinguishes_conflicting_and_shadowing_networks() {
        let app_networks = ["10.1.0.0/16".parse().unwrap()];
        let check =
            |driver, subnet| render(&check_networks(&[network(driver, subnet)], &app_networks));
        assert!(check("bridge", "172.18.0.0/16").starts_with("ok"));
        assert!(check("arpanet", "10.1.0.0/16").starts_with("ok"));
        assert!(check("bridge", "10.7.0.0/24").starts_with("note"));
        assert!(check("bridge", "10.1.2.0/24").starts_with("FAIL"));
        assert!(check("overlay", "10.254.0.0/16").starts_with("FAIL"));
        assert!(check("bridge", "10.0.0.0/8").starts_with("FAIL"));
    }

    #[test]
    fn gives_a_hint_for_every_problem() {
        for finding in [
            check_version("19.03.1"),
            check_storage("vfs"),
            check_cgroups("none"),
            check_forwarding(false),
            check_plaintext_api(Some("dockerd (7)".to_owned())),
            check_dns([172, 17, 0, 1].into(), Some("dnsmasq (8)".to_owned())),
        ] {
            assert!(finding.hint.is_some(), "{finding:?}");
        }
        assert!(check_version("20.10.24").ok && check_version("27.1.0-rc1").ok);
    }
}
