//! Lets programs of the host resolve the names in the cluster's domain.
//!
//! systemd-resolved gets a route for the domain on the link `arpanet0`, which disappears with the link. On other hosts, a loopback address
//! of the agent becomes the first server in `/etc/resolv.conf`. Without an agent, that address rejects queries at once, so resolvers
//! use the next server without a delay.

use std::net::{IpAddr, Ipv4Addr, TcpListener, UdpSocket};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use arpanet_core::blocking::{SerialExecutor, run_blocking};
use arpanet_core::{Error, ErrorKind, NodeAddr, Result};
use arpanet_dns::DnsServer;
use arpanet_netlink::Namespace;
use arpanet_router::HOST_LINK;
use arpanet_util::file::replace_file;
use arpanet_util::sandbox::with_host_mounts;
use tokio::sync::watch;

use crate::files::{file_error, if_exists};
use crate::resolv_conf::{AGENT_ADDRESS, DNS_PORT, RESOLV_CONF, ResolvConf, with_entry};
use crate::systemd::run_program;

const RESOLVED_STUB: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 53);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Keeps the resolver of the host configured.
#[derive(Debug)]
pub(crate) struct HostDns {
    pub(crate) node: NodeAddr,
    pub(crate) domain: String,
    pub(crate) server: Arc<DnsServer>,
    /// Whether the server forwards other names to the host's own DNS servers.
    pub(crate) uses_host_resolvers: bool,
    /// Orders the changes of `resolv.conf`, which continue after a cancellation.
    pub(crate) writes: SerialExecutor,
}

#[derive(Debug, Default)]
struct HostDnsState {
    /// The index of the link that systemd-resolved has settings for.
    resolved_link: Option<u32>,
    is_listening: bool,
}

impl HostDns {
    /// Applies the settings, and again after each change of `resolv.conf` or the host's links.
    pub(crate) async fn run(self, mut file_changes: watch::Receiver<()>) {
        let Ok(mut link_changes) = Namespace::current().and_then(|host| host.monitor()) else {
            return tracing::warn!("could not monitor the links of this host");
        };
        let mut state = HostDnsState::default();
        let mut last_problem = None;
        loop {
            let problem = self
                .apply(&mut state)
                .await
                .err()
                .map(|error| error.message_with_causes());
            if problem.is_some() && problem != last_problem {
                tracing::warn!(
                    error = problem,
                    "programs of this host cannot resolve names of the cluster"
                );
            }
            last_problem = problem;
            tokio::select! {
                Ok(()) = file_changes.changed() => {}
                Ok(()) = link_changes.changed(), if state.resolved_link.is_some() => {}
                () = tokio::time::sleep(RETRY_INTERVAL), if last_problem.is_some() => {}
                else => return,
            }
        }
    }

    async fn apply(&self, state: &mut HostDnsState) -> Result<()> {
        let config = ResolvConf::of_host();
        let obstacle = self.obstacle(&config);
        if obstacle.is_none() && !state.is_listening {
            self.listen()?;
            state.is_listening = true;
        }
        self.writes
            .run(move || set_entry(obstacle.is_none()))
            .await?;
        if config.servers.contains(&RESOLVED_STUB.into()) {
            return self.configure_resolved(state).await;
        }
        obstacle.map_or(Ok(()), |obstacle| {
            let message = format!(
                "{obstacle}; forward the domain {} to {} yourself",
                self.domain,
                self.node.discovery()
            );
            Err(Error::new(ErrorKind::Unsupported, message))
        })
    }

    /// Returns why the agent cannot be added to `resolv.conf`.
    fn obstacle(&self, config: &ResolvConf) -> Option<&'static str> {
        if config.servers.is_empty() || config.servers.iter().any(IpAddr::is_loopback) {
            // It may read its own upstreams from the file, which would cause a loop.
            Some("the host has a local DNS server")
        } else if config.has_unsupported_server {
            Some("resolv.conf has a server that the agent cannot use")
        } else if config.rotates {
            Some("resolv.conf has the option rotate")
        } else {
            (!self.uses_host_resolvers).then_some("the agent has other upstreams than the host")
        }
    }

    fn listen(&self) -> Result<()> {
        let addr = (AGENT_ADDRESS, DNS_PORT);
        let (udp, tcp) = UdpSocket::bind(addr)
            .and_then(|udp| Ok((udp, TcpListener::bind(addr)?)))
            .map_err(|source| {
                Error::new(
                    ErrorKind::Unavailable,
                    format!("DNS could not listen on {AGENT_ADDRESS}"),
                )
                .with_source(source)
            })?;
        self.server.listen_for_host(udp, tcp)
    }

    async fn configure_resolved(&self, state: &mut HostDnsState) -> Result<()> {
        let link = nix::net::if_::if_nametoindex(HOST_LINK).ok();
        if link == state.resolved_link {
            return Ok(());
        }
        // The server is last, so that it never receives other domains.
        let settings = [
            ("domain", format!("~{}", self.domain)),
            ("default-route", "no".to_owned()),
            ("dnssec", "no".to_owned()),
            ("dnsovertls", "no".to_owned()),
            ("dns", self.node.discovery().to_string()),
        ];
        run_blocking(move || {
            settings.iter().try_for_each(|(name, value)| {
                run_program("resolvectl", &[name, HOST_LINK, value]).map(drop)
            })
        })
        .await?;
        state.resolved_link = link;
        Ok(())
    }
}

/// Adds the agent to `resolv.conf`, or removes it. Blocks while it writes.
pub(crate) fn set_entry(is_present: bool) -> Result<()> {
    let update = || -> io::Result<()> {
        let path = fs::canonicalize(RESOLV_CONF)?;
        let text = fs::read(&path)?;
        let updated = with_entry(&text, is_present);
        if updated != text {
            let mode = fs::metadata(&path)?.mode();
            with_host_mounts(|| replace_file(&path, &updated, mode))?;
        }
        Ok(())
    };
    if_exists(update())
        .map(drop)
        .map_err(file_error("update", Path::new(RESOLV_CONF)))
}
