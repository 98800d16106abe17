//! Reasons why the agent leaves `resolv.conf` unchanged, and what the operator can configure instead.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use arpanet_core::{Error, NodeAddr};
use arpanet_dns::DnsConfig;

use crate::HostConfig;
use crate::host::resolv_conf::{
    AGENT_ADDRESS, RESOLV_CONF, RESOLVED_STUB, ResolvConf, TAILSCALE_SERVERS, is_forwarder,
    is_host_address,
};

/// Distributions of Kubernetes. Their pods get the host's servers, where a loopback address is useless. With one, k3s uses a
/// public server instead of all others.
const KUBERNETES_PROGRAMS: [&str; 5] = ["k3s", "rke2", "k0s", "microk8s", "kubelet"];
const PROGRAM_DIRECTORIES: [&str; 4] = ["/usr/local/bin", "/usr/bin", "/opt/bin", "/snap/bin"];
/// Their files, for programs in other directories.
const KUBERNETES_FILES: [&str; 4] = [
    "/etc/rancher/k3s",
    "/var/lib/rancher/k3s",
    "/var/lib/rancher/rke2",
    "/var/lib/kubelet",
];

const LINK_TO_STUB: &str = "ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf";

/// The settings that decide how the host resolves names of the cluster.
#[derive(Debug, Clone)]
pub(crate) struct HostDnsSettings {
    pub(super) node: NodeAddr,
    pub(super) domain: String,
    /// Whether the agent forwards other names to the host's own DNS servers.
    uses_host_resolvers: bool,
    /// Whether the operator has allowed changes of a file that another program generates.
    edits_generated_file: bool,
}

/// A reason why the agent is not added to `resolv.conf`.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
pub(super) enum Obstacle {
    /// systemd-resolved gets the domain by a setting of the link.
    #[display("systemd-resolved does not forward them")]
    ResolvedStub,
    /// The file lists the upstreams of systemd-resolved.
    #[display("{RESOLV_CONF} bypasses the stub of systemd-resolved")]
    ResolvedUpstreams,
    /// Tailscale restores its file after a change, and forwards to the servers of the previous one.
    #[display("Tailscale manages {RESOLV_CONF}")]
    Tailscale,
    /// The server can read its upstreams from the file, which would cause a loop.
    #[display("{RESOLV_CONF} lists the local DNS server {_0}")]
    LocalServer(IpAddr),
    #[display("{RESOLV_CONF} lists no DNS server")]
    NoServers,
    /// Contains the file that shows it.
    #[display("Kubernetes ({}) cannot use a loopback address in {RESOLV_CONF}", _0.display())]
    Kubernetes(PathBuf),
    #[display("the agent cannot forward to the server {_0:?} of {RESOLV_CONF}")]
    UnsupportedServer(String),
    #[display("{RESOLV_CONF} has the option rotate")]
    Rotate,
    #[display("config.toml sets other upstreams than {RESOLV_CONF}")]
    OtherUpstreams,
    #[display(
        "this host lacks the address {AGENT_ADDRESS}, which the agent would add to {RESOLV_CONF}"
    )]
    NoIpv6,
    /// Contains the comment or the target of the link that shows it.
    #[display("another program manages {RESOLV_CONF} ({_0})")]
    Generated(String),
}

impl HostDnsSettings {
    /// Returns `None` if `host_dns` is disabled.
    pub(crate) fn new(config: &HostConfig, node: NodeAddr) -> Option<Self> {
        (config.host_dns != Some(false)).then(|| Self {
            node,
            domain: config
                .domain
                .clone()
                .unwrap_or_else(|| DnsConfig::default().domain),
            uses_host_resolvers: config.upstreams.is_none(),
            edits_generated_file: config.host_dns == Some(true),
        })
    }

    /// Returns the first obstacle. Its advice must work in spite of all later ones.
    pub(super) fn find_obstacle(&self, file: &ResolvConf) -> Option<Obstacle> {
        let link_target = std::fs::canonicalize(RESOLV_CONF).unwrap_or_default();
        let comment = file.generator_comment.as_deref().unwrap_or_default();
        let servers = || file.servers.iter().copied();
        Some(if file.servers.contains(&RESOLVED_STUB) {
            Obstacle::ResolvedStub
        } else if link_target.starts_with("/run/systemd/resolve") {
            Obstacle::ResolvedUpstreams
        } else if comment.contains("by tailscale")
            || servers().any(|ip| TAILSCALE_SERVERS.contains(&ip))
        {
            Obstacle::Tailscale
        } else if let Some(server) = servers().find(|ip| is_forwarder(*ip)) {
            Obstacle::LocalServer(server)
        } else if let Some(server) = file.unsupported_servers.first() {
            Obstacle::UnsupportedServer(Error::sanitize(server))
        } else if file.servers.is_empty() {
            Obstacle::NoServers
        } else if let Some(path) = find_kubernetes() {
            Obstacle::Kubernetes(path)
        } else if file.rotates {
            Obstacle::Rotate
        } else if !self.uses_host_resolvers {
            Obstacle::OtherUpstreams
        } else if !is_host_address(AGENT_ADDRESS.into()) {
            Obstacle::NoIpv6
        } else if self.edits_generated_file {
            return None;
        } else if !comment.is_empty() {
            Obstacle::Generated(Error::sanitize(comment))
        } else if link_target.starts_with("/run") {
            Obstacle::Generated(format!("a link to {}", link_target.display()))
        } else {
            return None;
        })
    }

    /// Returns what the operator can configure so that the host resolves names of the cluster.
    pub(super) fn advice(&self, obstacle: &Obstacle, file: &ResolvConf) -> String {
        let forward = || {
            let (domain, server) = (&self.domain, self.node.discovery());
            format!(
                "forward the domain {domain} to {server}; for dnsmasq: server=/{domain}/{server}"
            )
        };
        match obstacle {
            Obstacle::ResolvedStub => "resolvectl status arpanet0 must list the domain; the agent's log shows why setting it fails".to_owned(),
            Obstacle::ResolvedUpstreams => format!("run: {LINK_TO_STUB}"),
            Obstacle::Tailscale => format!("{} && systemctl restart tailscaled", switch_to_resolved(file)),
            Obstacle::LocalServer(_) => format!("let that server {}", forward()),
            Obstacle::NoServers => format!("add a nameserver line, or let a server on 127.0.0.1 {}", forward()),
            Obstacle::Kubernetes(path) if path.ends_with("kubelet") => {
                format!("set kubelet's resolvConf to /run/systemd/resolve/resolv.conf, {}", switch_to_resolved(file))
            }
            Obstacle::Generated(_) => "to let the agent add itself after each rewrite, set host_dns = true in config.toml and restart the agent".to_owned(),
            _ => switch_to_resolved(file),
        }
    }
}

fn find_kubernetes() -> Option<PathBuf> {
    let programs = PROGRAM_DIRECTORIES
        .iter()
        .flat_map(|directory| KUBERNETES_PROGRAMS.map(|name| Path::new(directory).join(name)));
    programs
        .chain(KUBERNETES_FILES.map(PathBuf::from))
        .find(|path| path.exists())
}

/// Returns the steps that move the servers and search domains of the file to systemd-resolved.
fn switch_to_resolved(file: &ResolvConf) -> String {
    // The words become a part of a shell command, and of the format of printf.
    let join = |words: &[String]| {
        let is_plain = |letter: char| letter.is_ascii_alphanumeric() || ".:-_%".contains(letter);
        let words = words.iter().filter(|word| word.chars().all(is_plain));
        Vec::from_iter(words.map(|word| word.replace('%', "%%"))).join(" ")
    };
    let upstreams = file
        .servers_with_upstreams()
        .into_iter()
        .filter(|ip| !is_forwarder(*ip));
    let servers = upstreams
        .map(|ip| ip.to_string())
        .chain(file.unsupported_servers.iter().cloned());
    let (servers, domains) = (join(&Vec::from_iter(servers)), join(&file.search));
    let directory = "/etc/systemd/resolved.conf.d";
    format!(
        "install systemd-resolved, and run: mkdir -p {directory} \
         && printf '[Resolve]\\nDNS={servers}\\nDomains={domains}\\n' > {directory}/servers.conf \
         && systemctl enable systemd-resolved && systemctl restart systemd-resolved && {LINK_TO_STUB}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moves_servers_and_plain_search_domains_to_resolved() {
        let file = ResolvConf::from_bytes(
            b"nameserver 192.0.2.1\nnameserver fe80::1%eth0\nsearch a.example it's b\n",
        );
        let advice = switch_to_resolved(&file);
        let settings = r"printf '[Resolve]\nDNS=192.0.2.1 fe80::1%%eth0\nDomains=a.example b\n' >";
        assert!(advice.contains(settings), "{advice}");
    }
}
