//! The settings that `node.json` stores: their values, and the conditions under which they can change.

use std::net::{Ipv6Addr, SocketAddr};

use arpanet_core::addr::UNDERLAY_PORT;
use arpanet_core::{Error, ErrorKind, HostName, Result};
use arpanet_netlink::TransportProtocol;
use arpanet_util::dual_stack::canonical;
use arpanet_wireguard::tunnel::kernel_has_wireguard;

use crate::HostConfig;
use crate::config::settings::{
    DiscoveryKind, DnsKind, OverlayKind, RuntimeKind, StackKind, TunnelMode, name_of,
};
use crate::host::{is_underlay_address, require_free_port};
use crate::process::start_protocol::NodeSpec;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Setting {
    Name,
    Port,
    Advertise,
    Runtime,
    Overlay,
    Tunnel,
    Discovery,
    Dns,
}

impl Setting {
    /// The port precedes the advertised address, which depends on it.
    pub(super) const ALL: [Self; 8] = [
        Self::Name,
        Self::Port,
        Self::Advertise,
        Self::Runtime,
        Self::Overlay,
        Self::Tunnel,
        Self::Discovery,
        Self::Dns,
    ];

    pub(super) const fn key(self) -> &'static str {
        match self {
            Self::Name => "name",
            Self::Port => "port",
            Self::Advertise => "advertise",
            Self::Runtime => "runtime",
            Self::Overlay => "overlay",
            Self::Tunnel => "tunnel",
            Self::Discovery => "discovery",
            Self::Dns => "dns",
        }
    }

    /// Returns the value of a node, for comparisons and messages.
    pub(super) fn value(self, node: &NodeSpec) -> String {
        let settings = &node.settings;
        match self {
            Self::Name => node.name.to_string(),
            Self::Port => settings.port.to_string(),
            Self::Advertise => advertised(node).unwrap_or_else(|| "unset".to_owned()),
            Self::Runtime => name_of(settings.runtime),
            Self::Overlay => name_of(settings.overlay),
            Self::Tunnel => name_of(settings.tunnel),
            Self::Discovery => name_of(settings.discovery),
            Self::Dns => name_of(settings.dns),
        }
    }

    /// Returns the value that the configuration sets, also through `stack`.
    pub(super) fn configured(self, config: &HostConfig) -> Option<String> {
        let stack = config.stack;
        match self {
            Self::Name => config.name.clone(),
            Self::Port => config.port.map(|port| port.to_string()),
            Self::Advertise => config.advertise.clone(),
            Self::Runtime => configured_runtime(config).map(name_of),
            Self::Overlay => config
                .overlay
                .or(stack.map(StackKind::overlay))
                .map(name_of),
            Self::Tunnel => config.tunnel.map(name_of),
            Self::Discovery => config
                .discovery
                .or(stack.map(StackKind::discovery))
                .map(name_of),
            Self::Dns => config.dns.map(name_of),
        }
    }

    /// Sets the configured value, or the default. The defaults of name and runtime depend on the host, and apply only to new nodes.
    pub(super) fn configure(self, config: &HostConfig, mut node: NodeSpec) -> Result<NodeSpec> {
        let settings = &mut node.settings;
        match self {
            Self::Name => node.name = config.name.as_deref().map_or(Ok(node.name), str::parse)?,
            Self::Port => settings.port = config.port.unwrap_or(UNDERLAY_PORT),
            Self::Advertise => {
                let endpoint = config.advertise.as_deref();
                let endpoint = endpoint.map(|text| parse_endpoint(text, settings.port));
                set_advertised(&mut node, endpoint.transpose()?);
            }
            Self::Runtime => {
                settings.runtime = configured_runtime(config).unwrap_or(settings.runtime)
            }
            Self::Overlay => settings.overlay = config.overlay_kind(),
            Self::Tunnel => settings.tunnel = config.tunnel.unwrap_or_default(),
            Self::Discovery => settings.discovery = config.discovery_kind(),
            Self::Dns => settings.dns = config.dns.unwrap_or_default(),
        }
        Ok(node)
    }

    /// Checks that a member can restart as `edited`, in which this setting has changed. Each error has a hint.
    pub(super) async fn check(self, config: &HostConfig, edited: &NodeSpec) -> Result<()> {
        let (settings, flag) = (
            &edited.settings,
            format!("--{} {}", self.key(), self.value(edited)),
        );
        let is_weave = settings.overlay == OverlayKind::Weave;
        let as_new_node = format!(
            "to change it, run arpanet2 reset, which disconnects the containers of this host, and boot or join again with {flag}"
        );
        match self {
            Self::Name => refuse("a node keeps its name while it is a member", as_new_node),
            Self::Overlay | Self::Discovery => refuse(
                "all nodes of a cluster keep the one with which it was created",
                format!(
                    "to change it, run arpanet2 reset on all nodes, and create a new cluster with {flag}"
                ),
            ),
            Self::Port => check_port(settings.port, config),
            Self::Advertise if is_weave && edited.advertise.is_some_and(|at| at.is_ipv6()) => {
                refuse(
                    "the overlay weave does not work over IPv6",
                    "advertise an IPv4 address",
                )
            }
            Self::Runtime if settings.runtime == RuntimeKind::Process => {
                refuse("the Docker engine depends on this node", as_new_node)
            }
            Self::Runtime => check_move_to_docker(config),
            Self::Tunnel if is_weave => refuse(
                "it applies only to the overlay wireguard",
                "remove the line",
            ),
            Self::Tunnel if settings.tunnel == TunnelMode::Kernel => {
                match kernel_has_wireguard().await {
                    Ok(true) => Ok(()),
                    _ => refuse(
                        "this host's kernel has no WireGuard",
                        "run modprobe wireguard, and restart the agent",
                    ),
                }
            }
            Self::Dns
                if settings.dns == DnsKind::Consul
                    && settings.discovery != DiscoveryKind::Consul =>
            {
                refuse(
                    "it requires the service discovery consul",
                    "remove the line, or create a new cluster with --discovery consul",
                )
            }
            Self::Advertise | Self::Tunnel | Self::Dns => Ok(()),
        }
    }
}

fn refuse<T>(reason: impl Into<String>, hint: impl Into<String>) -> Result<T> {
    Err(Error::new(ErrorKind::InvalidInput, reason).with_hint(hint))
}

fn configured_runtime(config: &HostConfig) -> Option<RuntimeKind> {
    config.runtime.or(config.stack.and_then(StackKind::runtime))
}

fn check_port(port: u16, config: &HostConfig) -> Result<()> {
    if port == 0 || config.tunnel_port == Some(port) {
        return refuse(
            "it can be neither 0 nor the tunnel_port",
            "choose another port",
        );
    }
    [TransportProtocol::Tcp, TransportProtocol::Udp]
        .into_iter()
        .try_for_each(|transport| require_free_port(transport, port))
        .map_err(|error| error.with_hint("choose a free port, and restart the agent"))
}

fn check_move_to_docker(config: &HostConfig) -> Result<()> {
    let socket = config.docker_config().socket;
    if !socket.exists() {
        let reason = format!("{} does not exist", socket.display());
        return refuse(reason, "install and start Docker, and restart the agent");
    }
    let entries = std::fs::read_dir(config.paths().containers_dir());
    let mut entries = entries.into_iter().flatten().flatten();
    if entries.any(|entry| entry.path().is_dir()) {
        return refuse(
            "this node has containers of the runtime process",
            "remove those that arpanet2 ps lists with arpanet2 rm, and restart the agent",
        );
    }
    Ok(())
}

/// Returns the advertised `HOST:PORT`.
fn advertised(node: &NodeSpec) -> Option<String> {
    let address = node.advertise.map(|address| address.to_string());
    address.or_else(|| node.settings.advertised_name.clone())
}

/// An address also becomes the advertised name, because the roster keeps the address of the admission.
fn set_advertised(node: &mut NodeSpec, endpoint: Option<String>) {
    node.advertise = endpoint.as_ref().and_then(|text| text.parse().ok());
    node.settings.advertised_name = endpoint;
}

/// Moves an advertised endpoint from the former port of the node to its current one. Returns whether it has changed.
pub(super) fn follow_port(node: &mut NodeSpec, old_port: u16) -> bool {
    let (port, endpoint) = (node.settings.port, advertised(node).unwrap_or_default());
    let host = endpoint.strip_suffix(&format!(":{old_port}"));
    let Some(host) = host.filter(|_| port != old_port) else {
        return false;
    };
    set_advertised(node, Some(format!("{host}:{port}")));
    true
}

/// Converts `HOST[:PORT]` to `HOST:PORT`. Does not resolve names, because DNS can be unavailable at a start.
pub(crate) fn parse_endpoint(text: &str, default_port: u16) -> Result<String> {
    let endpoint = match text.parse::<Ipv6Addr>() {
        Ok(ip) => format!("[{ip}]:{default_port}"),
        Err(_) if text.ends_with(']') || !text.contains(':') => format!("{text}:{default_port}"),
        Err(_) => text.to_owned(),
    };
    let is_name = |(host, port): (&str, &str)| {
        host.contains(char::is_alphabetic)
            && host.parse::<HostName>().is_ok()
            && port.parse::<u16>().is_ok()
    };
    match endpoint.parse::<SocketAddr>().map(canonical) {
        Ok(at) if at.is_ipv4() || is_underlay_address(at.ip()) => Ok(at.to_string()),
        Err(_) if endpoint.split_once(':').is_some_and(is_name) => Ok(endpoint),
        _ => refuse(
            "that is no address that other nodes can use",
            "use HOST or HOST:PORT, such as 192.0.2.7 or node1.example.com:51820",
        ),
    }
}
