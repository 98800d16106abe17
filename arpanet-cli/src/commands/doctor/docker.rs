//! Checks of the Docker engine.

pub(super) mod settings;

use std::net::Ipv4Addr;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use arpanet_core::addr::node_range;
use arpanet_core::{AppNet, Result, Runtime};
use arpanet_docker::driver::DRIVER_NAME;
use arpanet_docker::{
    DockerRuntime, EngineInfo, EngineNetwork, EngineSettings, containers_with_unlimited_logs,
    local_path,
};
use arpanet_netlink::{Link, Namespace, TransportProtocol, process_using_port};
use arpanet_node::process_serving_dns;
use arpanet_node::settings::{DiscoveryKind, OverlayKind, RuntimeKind};
use ipnet::Ipv4Net;

use super::egress::is_forwarding_enabled;
use super::{Finding, is_arpanet};
use crate::context::CommandContext;

/// The oldest supported versions, as major and minor number.
const MIN_DOCKER_VERSION: (u32, u32) = (20, 10);
const MIN_PODMAN_VERSION: (u32, u32) = (4, 0);

/// The usual port of engines that serve their API without authentication.
const PLAINTEXT_API_PORT: u16 = 2375;

/// Returns no findings if the configuration selects another runtime, or if no engine is installed.
pub(super) async fn findings(
    context: &CommandContext,
    is_running: bool,
    is_embedded: bool,
) -> Result<Vec<Finding>> {
    let config = context.config.docker_config();
    if context.config.runtime_kind() != RuntimeKind::Docker {
        return Ok(Vec::new());
    }
    let info = match EngineInfo::fetch(&config).await {
        Ok(info) => info,
        Err(error) => {
            let hint = match is_embedded {
                true => "start the engine",
                false => "start the engine, or set runtime = \"process\" in config.toml",
            };
            return Ok(vec![Finding {
                is_engine_unavailable: true,
                ..Finding::fail("docker", error.to_string(), hint)
            }]);
        }
    };
    let mut findings = vec![
        check_version(&info.version, info.is_podman),
        check_storage(&info.storage_driver),
        check_cgroups(&info.cgroup_driver),
        check_forwarding(is_forwarding_enabled().unwrap_or(info.ipv4_forwarding)),
    ];
    findings.extend(check_networks(&info.networks, &context.config.networks));
    findings.push(check_plaintext_api(process_using_port(
        TransportProtocol::Tcp,
        PLAINTEXT_API_PORT,
    )));
    let engine_settings = EngineSettings::fetch(&config.socket).await;
    findings.extend(settings::findings(&engine_settings, &info.networks));
    findings.extend(check_logs(
        &containers_with_unlimited_logs(&config)
            .await
            .unwrap_or_default(),
    ));
    if context.config.overlay_kind() == OverlayKind::Weave
        || context.config.discovery_kind() == DiscoveryKind::Consul
    {
        findings.extend(check_mounts(&config.socket));
    }
    let bridge = DockerRuntime::open(config)?.bridge_address().await?;
    findings.extend(bridge.map(|ip| check_dns(ip, process_serving_dns(ip), is_running)));
    findings.extend(check_mtu(&info.networks).await?);
    Ok(findings)
}

fn check_version(version: &str, is_podman: bool) -> Finding {
    let (name, (major, minor), message) = match is_podman {
        true => (
            "Podman",
            MIN_PODMAN_VERSION,
            format!("the engine is Podman {version}"),
        ),
        false => (
            "docker",
            MIN_DOCKER_VERSION,
            format!("the engine is {version}"),
        ),
    };
    match version.split('.').next().map(str::parse::<u32>) {
        Some(Ok(actual)) if actual < major => Finding::fail(
            "docker",
            message,
            format!("install {name} {major}.{minor} or later"),
        ),
        _ => Finding::pass("docker", message),
    }
}

/// The containers of Consul and Weave mount directories in `/var/lib`, which Docker's snap does not share with the host.
fn check_mounts(socket: &Path) -> Option<Finding> {
    let identity = |path: &Path| path.metadata().ok().map(|file| (file.dev(), file.ino()));
    let directory = Path::new("/var/lib");
    (identity(directory)? != identity(&local_path(socket, directory))?).then(|| {
        Finding::note(
            "docker",
            "the engine does not see /var/lib of this host, as in a snap, so it cannot run Consul or Weave from their images",
            "set consul and weaver in config.toml to programs on this host, or install Docker from a package",
        )
    })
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

fn check_logs(containers: &[String]) -> Option<Finding> {
    let names = match containers {
        [] => return None,
        [name] => name.clone(),
        [first, others @ ..] => format!("{first} and {} more", others.len()),
    };
    Some(Finding::note(
        "logs",
        format!("these containers log without a limit of size, and can fill the disk: {names}"),
        r#"set "log-opts": {"max-size": "10m"} in Docker's daemon.json and restart Docker, or set that option below logging: in the compose file; then create the containers again"#,
    ))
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

/// Networks of Docker in this range can collide with networks of the cluster.
const OVERLAY_NETWORK: Ipv4Net = Ipv4Net::new_assert(std::net::Ipv4Addr::new(10, 0, 0, 0), 8);

fn check_networks(networks: &[EngineNetwork], app_networks: &[AppNet]) -> Vec<Finding> {
    // Networks of `docker network create --config-only` have the driver null, and no routes.
    let other_drivers = networks
        .iter()
        .filter(|network| ![DRIVER_NAME, "null"].contains(&network.driver.as_str()));
    let mut findings = Vec::new();
    for network in other_drivers {
        for subnet in network
            .subnets
            .iter()
            .filter(|net| overlap(**net, OVERLAY_NETWORK))
        {
            let name = &network.name;
            let hint = "create the network again with a --subnet outside of 10.0.0.0/8; for automatic addresses, change default-address-pools in daemon.json";
            let system_subnet = node_range().into_iter().find(|net| overlap(*net, *subnet));
            let net = app_networks.iter().find(|net| overlap(net.cidr(), *subnet));
            let subject = format!("the Docker network {name}, {subnet},");
            let conflict = system_subnet.map(|net| format!("the system subnet {net}"));
            let conflict = conflict.or(net.map(|net| format!("the application network {net}")));
            findings.push(match conflict {
                Some(other) => {
                    Finding::fail("networks", format!("{subject} overlaps {other}"), hint)
                }
                None => {
                    let message = format!(
                        "{subject} is in the range of the cluster, whose networks must avoid it"
                    );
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

/// Containers that are not attached to the overlay use the DNS server on the bridge.
fn check_dns(bridge: Ipv4Addr, process: Option<String>, is_running: bool) -> Finding {
    match process {
        None => Finding::pass(
            "dns",
            format!("port 53 is free on Docker's bridge {bridge}"),
        ),
        Some(process) if is_arpanet(&process) && !is_running => Finding::pass(
            "dns",
            format!("port 53 on Docker's bridge {bridge} is kept for the next agent"),
        ),
        Some(process) if is_arpanet(&process) => Finding::pass(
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
async fn check_mtu(networks: &[EngineNetwork]) -> Result<Vec<Finding>> {
    let netlink = Namespace::current()?.netlink()?;
    let links = netlink.links().await?;
    let mtu_of = |name: &str| {
        let link = links.iter().find(|link: &&Link| link.name == name);
        link.map(|link| link.mtu)
    };
    let network = networks.iter().find(|network| network.name == "bridge");
    let name = network.and_then(|network| network.options.get(settings::NAME_OPTION));
    let Some(bridge) = name.and_then(|name| mtu_of(name)) else {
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
        assert!(check("null", "10.1.0.0/16").starts_with("ok"));
        assert!(check("bridge", "10.7.0.0/24").starts_with("note"));
        assert!(check("bridge", "10.1.2.0/24").starts_with("FAIL"));
        assert!(check("overlay", "10.254.0.0/16").starts_with("FAIL"));
        assert!(check("bridge", "10.0.0.0/8").starts_with("FAIL"));
    }

    #[test]
    fn gives_a_hint_for_every_problem() {
        for finding in [
            check_version("19.03.1", false),
            check_version("3.4.4", true),
            check_storage("vfs"),
            check_cgroups("none"),
            check_forwarding(false),
            check_plaintext_api(Some("dockerd (7)".to_owned())),
            check_dns([172, 17, 0, 1].into(), Some("dnsmasq (8)".to_owned()), true),
        ] {
            assert!(finding.hint.is_some(), "{finding:?}");
        }
        assert!(check_version("20.10.24", false).ok && check_version("27.1.0-rc1", false).ok);
        assert!(check_version("4.3.1", true).ok && !check_version("4.3.1", false).ok);
    }
}
