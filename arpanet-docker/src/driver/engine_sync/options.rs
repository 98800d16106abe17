//! Refuses the options of `docker network create` that would have no effect.

use std::collections::BTreeMap;

use arpanet_core::Result;

use crate::driver::invalid_request;

/// Options that describe how all networks of the driver work, with the values that do so.
const TRUE_OPTIONS: [(&str, bool); 6] = [
    ("com.docker.network.enable_ipv4", true),
    ("com.docker.network.enable_ipv6", false),
    ("com.docker.network.bridge.enable_icc", true),
    ("com.docker.network.bridge.enable_ip_masquerade", true),
    ("com.docker.network.bridge.default_bridge", false),
    ("encrypted", true),
];

/// Parses a boolean like Docker. Swarm's option `encrypted` needs no value.
fn parse_bool(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "" | "1" | "t" | "true" => Some(true),
        "0" | "f" | "false" => Some(false),
        _ => None,
    }
}

/// Checks the options of the network driver (`--opt`).
pub(super) fn check_driver_options(options: &BTreeMap<String, String>) -> Result<()> {
    let is_true = |(name, value): &(&String, &String)| {
        parse_bool(value).is_some_and(|value| TRUE_OPTIONS.contains(&(name.as_str(), value)))
    };
    let Some((name, value)) = options.iter().find(|option| !is_true(option)) else {
        return Ok(());
    };
    let (reason, hint) = match name.strip_prefix("com.docker.network.").unwrap_or_default() {
        "driver.mtu" => (
            "the overlay derives its MTU from the links between the hosts",
            "omit it; for traffic that leaves the cluster, set the MTU of docker_gwbridge",
        ),
        "bridge.enable_icc" => (
            "the containers of a network always reach each other",
            "omit it, and put containers that must not reach each other into different networks",
        ),
        "bridge.enable_ip_masquerade" => (
            "traffic that leaves the cluster takes docker_gwbridge",
            "omit it; --internal creates a network without a way out",
        ),
        "bridge.host_binding_ipv4" => (
            "ports are published on docker_gwbridge",
            "omit it, and give the address with each port: -p 127.0.0.1:80:80",
        ),
        option if option.starts_with("bridge.") => ("the network is no bridge", "omit it"),
        _ if name == "encrypted" => ("traffic between hosts is always encrypted", "omit it"),
        _ => (
            "the driver arpanet has no such option",
            "omit it; use --label for data of your own",
        ),
    };
    let message = format!("the option {name}={value} is not supported, because {reason}");
    Err(invalid_request(message).with_hint(hint))
}

/// Checks the options of the IPAM driver (`--ipam-opt`).
pub(super) fn check_ipam_options(options: &BTreeMap<String, String>) -> Result<()> {
    let Some(name) = options.keys().next() else {
        return Ok(());
    };
    let message =
        format!("the IPAM option {name} is not supported, because the driver arpanet has none");
    Err(invalid_request(message).with_hint("omit it"))
}
