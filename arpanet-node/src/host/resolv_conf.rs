//! The DNS settings of this host, see resolv.conf(5).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;

use arpanet_dns::{DnsServer, SearchList};
use arpanet_util::input::{self, MAX_SETTINGS_BYTES};
use nix::ifaddrs::getifaddrs;
use tokio::sync::watch;

use crate::ticks::next_tick;

pub(crate) const DNS_PORT: u16 = 53;
pub(crate) const RESOLV_CONF: &str = "/etc/resolv.conf";
/// Lists the upstream servers of systemd-resolved.
const RESOLVED_CONF: &str = "/run/systemd/resolve/resolv.conf";
/// The file that Tailscale has replaced. Tailscale forwards to its servers, and restores it when it stops.
pub(crate) const TAILSCALE_BACKUP: &str = "/etc/resolv.pre-tailscale-backup.conf";
/// The same for NetBird.
pub(crate) const NETBIRD_BACKUP: &str = "/etc/resolv.conf.original.netbird";
/// Files in which programs that forward DNS queries list their upstream servers.
const UPSTREAM_FILES: [&str; 5] = [
    RESOLVED_CONF,
    "/run/NetworkManager/no-stub-resolv.conf",
    "/run/dnsmasq/resolv.conf",
    TAILSCALE_BACKUP,
    NETBIRD_BACKUP,
];
pub(crate) const RESOLVED_STUB: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 53));
/// The addresses at which Tailscale forwards queries on each host.
pub(crate) const TAILSCALE_SERVERS: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(100, 100, 100, 100)),
    IpAddr::V6(Ipv6Addr::new(0xfd7a, 0x115c, 0xa1e0, 0, 0, 0, 0, 0x53)),
];
/// The agent's own entry in the file, see [`host_dns`](crate::dns::host).
///
/// With an IPv4 loopback address, Docker before 26 would forward queries from internal networks (CVE-2024-29018).
pub(crate) const AGENT_ADDRESS: Ipv6Addr = Ipv6Addr::LOCALHOST;
const AGENT_ENTRY: [&[u8]; 2] = [
    b"# Added by arpanet2 (host_dns in /etc/arpanet2/config.toml):\n",
    b"nameserver ::1\n",
];
/// The files are polled, because programs replace them by renames, symbolic links and mounts.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ResolvConf {
    /// All servers except the agent.
    pub(crate) servers: Vec<IpAddr>,
    /// Servers that the agent cannot use, such as `fe80::1%eth0`.
    pub(crate) unsupported_servers: Vec<String>,
    /// Whether resolvers alternate between the servers.
    pub(crate) rotates: bool,
    /// The first comment that marks the file as the output of a program.
    pub(crate) generator_comment: Option<String>,
    pub(crate) search: Vec<String>,
    pub(crate) ndots: Option<u8>,
}

impl ResolvConf {
    /// Reads `/etc/resolv.conf`. A missing file counts as empty.
    pub(crate) fn of_host() -> Self {
        Self::read(RESOLV_CONF)
    }

    fn read(path: &str) -> Self {
        Self::from_bytes(&input::read(path, MAX_SETTINGS_BYTES).unwrap_or_default())
    }

    /// Parses a file, except for the agent's entry.
    pub(crate) fn from_bytes(text: &[u8]) -> Self {
        Self::parse(&String::from_utf8_lossy(&with_entry(text, false)))
    }

    /// Returns the servers, followed by those behind a forwarder on this host, such as the stub of systemd-resolved.
    pub(crate) fn servers_with_upstreams(&self) -> Vec<IpAddr> {
        let mut servers = self.servers.clone();
        if servers.iter().copied().any(is_forwarder) {
            for upstream in UPSTREAM_FILES
                .into_iter()
                .flat_map(|path| Self::read(path).servers)
            {
                if !servers.contains(&upstream) {
                    servers.push(upstream);
                }
            }
        }
        servers
    }

    /// Like [`of_host`](Self::of_host), but replaces the stub of systemd-resolved by its upstream servers, as Docker does.
    pub(crate) fn for_containers() -> Self {
        let mut config = Self::of_host();
        if config.servers.iter().all(IpAddr::is_loopback)
            && let Ok(text) = input::read(RESOLVED_CONF, MAX_SETTINGS_BYTES)
        {
            let resolved = Self::from_bytes(&text);
            config.servers = resolved.servers;
            config.search.extend(resolved.search);
        }
        config
    }

    fn parse(text: &str) -> Self {
        let mut config = Self::default();
        for line in text.lines() {
            let mut words = line.split_whitespace();
            match words.next() {
                Some(word) if word.starts_with(['#', ';']) => {
                    let comment = line.trim_matches(['#', ';', ' ', '\t']);
                    if config.generator_comment.is_none() && marks_generated_file(comment) {
                        config.generator_comment = Some(comment.to_owned());
                    }
                }
                Some("nameserver") => {
                    let server = words.next().unwrap_or_default();
                    match server.parse() {
                        Ok(ip) => config.servers.push(ip),
                        Err(_) => config.unsupported_servers.push(server.to_owned()),
                    }
                }
                Some("search" | "domain") => config.search.extend(words.map(str::to_owned)),
                Some("options") => {
                    config.rotates |= words.clone().any(|option| option == "rotate");
                    let ndots =
                        words.find_map(|option| option.strip_prefix("ndots:")?.parse().ok());
                    config.ndots = ndots.or(config.ndots);
                }
                _ => {}
            }
        }

        config
    }
}

/// Recognizes the headers of NetworkManager, resolvconf, dhcpcd, cloud-init, Tailscale and similar programs.
fn marks_generated_file(comment: &str) -> bool {
    let comment = comment.to_ascii_lowercase();
    let phrases = ["generated", "managed", "created by", "do not edit"];
    phrases.iter().any(|phrase| comment.contains(phrase))
}

/// Whether a program on this host receives the queries to a server. Such a program can read its own upstreams from the file.
pub(crate) fn is_forwarder(server: IpAddr) -> bool {
    let server = server.to_canonical();
    server.is_loopback()
        || server.is_unspecified()
        || TAILSCALE_SERVERS.contains(&server)
        || is_host_address(server)
}

/// Whether a link of this host has the address.
pub(crate) fn is_host_address(ip: IpAddr) -> bool {
    let is_listed = || {
        let mut addresses = getifaddrs()
            .into_iter()
            .flatten()
            .filter_map(|entry| entry.address);
        addresses.any(|address| match ip {
            IpAddr::V4(ip) => address
                .as_sockaddr_in()
                .is_some_and(|address| address.ip() == ip),
            IpAddr::V6(ip) => address
                .as_sockaddr_in6()
                .is_some_and(|address| address.ip() == ip),
        })
    };
    // Binding is faster than listing, but always succeeds with `ip_nonlocal_bind`.
    UdpSocket::bind((ip, 0)).is_ok() && is_listed()
}

/// Adds the agent to a file as its first server, or removes it.
pub(crate) fn with_entry(text: &[u8], is_present: bool) -> Vec<u8> {
    let mut lines: Vec<&[u8]> = text.split_inclusive(|byte| *byte == b'\n').collect();
    while let Some(comment) = lines.iter().position(|line| *line == AGENT_ENTRY[0]) {
        lines.remove(comment);
        // A further line with this address is not the agent's.
        if let Some(offset) = lines[comment..]
            .iter()
            .position(|line| *line == AGENT_ENTRY[1])
        {
            lines.remove(comment + offset);
        }
    }
    // Network managers recognize their file by its first comment.
    if is_present
        && let Some(first) = lines
            .iter()
            .position(|line| line.starts_with(b"nameserver"))
    {
        lines.splice(first..first, AGENT_ENTRY);
    }
    lines.concat()
}

/// Applies the host's settings to a DNS server at once, and returns the future that applies their changes.
///
/// Without `sets_upstreams`, the server keeps the upstream resolvers of its configuration.
pub(crate) fn follow(
    server: Arc<DnsServer>,
    sets_upstreams: bool,
    file_changes: watch::Sender<()>,
) -> impl Future<Output = ()> {
    let mut applied = ResolvConf::default();
    // Former domains stay in the list, because running containers still use them.
    let mut search_list = SearchList::default();
    let mut update = move || {
        let config = ResolvConf::for_containers();
        if config == applied {
            return;
        }
        tracing::info!(servers = ?config.servers, search = ?config.search, "read the DNS settings of the host");
        config
            .search
            .iter()
            .for_each(|domain| search_list.add(domain));
        search_list.is_searched_first |= config.ndots > Some(0);
        server.set_search_list(search_list.clone());
        if sets_upstreams {
            server.set_upstreams(
                config
                    .servers
                    .iter()
                    .map(|ip| SocketAddr::new(*ip, DNS_PORT))
                    .collect(),
            );
        }
        applied = config;
    };
    let file_versions = || {
        [RESOLV_CONF, RESOLVED_CONF].map(|path| {
            let file = std::fs::metadata(path).ok()?;
            Some((
                file.dev(),
                file.ino(),
                file.ctime(),
                file.ctime_nsec(),
                file.len(),
            ))
        })
    };
    let mut versions = file_versions();
    update();
    async move {
        loop {
            next_tick(POLL_INTERVAL).await;
            if std::mem::replace(&mut versions, file_versions()) != versions {
                update();
                file_changes.send_replace(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adds_the_first_server_once_and_restores_every_byte() {
        let original = b"# Generated\nnameserver 192.0.2.1";
        let changed = with_entry(original, true);
        assert!(
            changed.starts_with(b"# Generated")
                && changed.ends_with(b"nameserver ::1\nnameserver 192.0.2.1")
        );
        assert_eq!(with_entry(&changed, true), changed);
        assert_eq!(with_entry(&changed, false), original);
        assert_eq!(with_entry(b"nameserver ::1\n", false), b"nameserver ::1\n");
        let with_own_line = b"nameserver 192.0.2.1\nnameserver ::1\n";
        assert_eq!(
            with_entry(&with_entry(with_own_line, true), false),
            with_own_line
        );
    }

    #[test]
    fn recognizes_generated_files() {
        let comment = |text: &str| ResolvConf::from_bytes(text.as_bytes()).generator_comment;
        for header in [
            "Generated by NetworkManager",
            "resolv.conf(5) file generated by tailscale",
            "Dynamic resolv.conf(5) file for glibc resolver(3) generated by resolvconf(8)",
            "Created by cloud-init on instance boot automatically, do not edit.",
            "Ansible managed",
        ] {
            for mark in ["#", "; ", "### "] {
                assert_eq!(
                    comment(&format!("{mark}{header}\n# DO NOT EDIT\n")).as_deref(),
                    Some(header)
                );
            }
        }
        assert_eq!(
            comment("# The servers of our office\nsearch managed.example\n"),
            None
        );
    }

    #[test]
    fn parses_only_valid_lines() {
        let text = "# nameserver 1.1.1.1\nsearch lan a.b\nnameserver 192.168.8.1\n nameserver ::1 \nnameserver fe80::1%eth0\noptions edns0 ndots:2 rotate\n";
        let expected = ResolvConf {
            rotates: true,
            unsupported_servers: vec!["fe80::1%eth0".to_owned()],
            generator_comment: None,
            servers: ["192.168.8.1", "::1"].map(|ip| ip.parse().unwrap()).into(),
            search: vec!["lan".to_owned(), "a.b".to_owned()],
            ndots: Some(2),
        };
        assert_eq!(ResolvConf::parse(text), expected);
    }
}
