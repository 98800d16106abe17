//! The DNS settings of this host, see resolv.conf(5).

use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::Duration;

use arpanet_dns::{DnsServer, SearchList};
use tokio::sync::watch;

pub(crate) const DNS_PORT: u16 = 53;
pub(crate) const RESOLV_CONF: &str = "/etc/resolv.conf";
/// Lists the upstream servers of systemd-resolved.
const RESOLVED_CONF: &str = "/run/systemd/resolve/resolv.conf";
/// The agent's own entry in the file, see [`host_dns`](crate::host_dns).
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
    /// Whether the agent cannot use one of the servers, such as `fe80::1%eth0`.
    pub(crate) has_unsupported_server: bool,
    /// Whether resolvers alternate between the servers.
    pub(crate) rotates: bool,
    search: Vec<String>,
    ndots: Option<u8>,
}

impl ResolvConf {
    /// Reads `/etc/resolv.conf`. A missing file counts as empty.
    pub(crate) fn of_host() -> Self {
        let text = std::fs::read(RESOLV_CONF).unwrap_or_default();
        Self::parse(&String::from_utf8_lossy(&with_entry(&text, false)))
    }

    /// Like [`of_host`](Self::of_host), but replaces the stub of systemd-resolved by its upstream servers, as Docker does.
    pub(crate) fn for_containers() -> Self {
        let mut config = Self::of_host();
        if config.servers.iter().all(IpAddr::is_loopback)
            && let Ok(text) = std::fs::read_to_string(RESOLVED_CONF)
        {
            let resolved = Self::parse(&text);
            config.servers = resolved.servers;
            config.search.extend(resolved.search);
        }
        config
    }

    fn parse(text: &str) -> Self {
        let mut config = Self::default();
        for mut words in text.lines().map(str::split_whitespace) {
            match words.next() {
                Some("nameserver") => match words.next().map(str::parse) {
                    Some(Ok(ip)) => config.servers.push(ip),
                    _ => config.has_unsupported_server = true,
                },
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

/// Adds the agent to a file as its first server, or removes it.
pub(crate) fn with_entry(text: &[u8], is_present: bool) -> Vec<u8> {
    let mut lines: Vec<&[u8]> = text.split_inclusive(|byte| *byte == b'\n').collect();
    if lines.contains(&AGENT_ENTRY[0]) {
        lines.retain(|line| !AGENT_ENTRY.contains(line));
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
            tokio::time::sleep(POLL_INTERVAL).await;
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
    }

    #[test]
    fn parses_only_valid_lines() {
        let text = "# nameserver 1.1.1.1\nsearch lan a.b\nnameserver 192.168.8.1\n nameserver ::1 \nnameserver fe80::1%eth0\noptions edns0 ndots:2 rotate\n";
        let expected = ResolvConf {
            rotates: true,
            has_unsupported_server: true,
            servers: ["192.168.8.1", "::1"].map(|ip| ip.parse().unwrap()).into(),
            search: vec!["lan".to_owned(), "a.b".to_owned()],
            ndots: Some(2),
        };
        assert_eq!(ResolvConf::parse(text), expected);
    }
}
