//! Lets programs of the host resolve the names in the cluster's domain.
//!
//! systemd-resolved gets a route for the domain on the link `arpanet0`, which disappears with the link. On other hosts, a loopback address
//! of the agent becomes the first server in `/etc/resolv.conf`, unless there is an [`Obstacle`]. Queries to that address wait during a
//! restart. Without an agent, it rejects them, so resolvers use the next server without a delay.

mod entry;
mod obstacle;

use std::sync::Arc;
use std::time::Duration;

use arpanet_core::blocking::{SerialExecutor, run_blocking};
use arpanet_core::task::JoinSetExt;
use arpanet_core::{Error, ErrorKind, NodeAddr, Result};
use arpanet_dns::DnsServer;
use arpanet_netlink::Namespace;
use arpanet_router::HOST_LINK;
use arpanet_util::input::{self, MAX_SETTINGS_BYTES};
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::entry::add_entry;
pub(crate) use self::entry::remove_entry;
pub(crate) use self::obstacle::HostDnsSettings;
use self::obstacle::Obstacle;
use crate::HostConfig;
use crate::dns::redirect::HostSockets;
use crate::host::resolv_conf::{AGENT_ADDRESS, DNS_PORT, RESOLV_CONF, ResolvConf};
use crate::process::descriptor_store::DescriptorStore;
use crate::process::systemd::run_program;
use crate::ticks::next_tick;

/// Interval between checks for obstacles outside of the file, such as a newly installed program.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Explains why programs of this host do not resolve names of the cluster, and what to configure.
///
/// Call it after a lookup has failed while the agent of `node` is running. Returns the cause and the advice, or `None` if
/// `host_dns` is disabled.
#[must_use]
pub fn explain_host_dns_failure(config: &HostConfig, node: NodeAddr) -> Option<(String, String)> {
    let settings = HostDnsSettings::new(config, node)?;
    let file = ResolvConf::of_host();
    Some(match settings.find_obstacle(&file) {
        Some(obstacle) => (obstacle.to_string(), settings.advice(&obstacle, &file)),
        None => (
            format!(
                "the agent cannot listen on [{AGENT_ADDRESS}]:{DNS_PORT}, cannot write {RESOLV_CONF}, or uses an older config.toml"
            ),
            "its log has the cause; restart the agent after a change of config.toml".to_owned(),
        ),
    })
}

/// Keeps the resolver of the host configured.
#[derive(Debug)]
pub(crate) struct HostDns {
    pub(crate) settings: HostDnsSettings,
    pub(crate) server: Arc<DnsServer>,
    /// Orders the changes of `resolv.conf`, which continue after a cancellation.
    pub(crate) writes: SerialExecutor,
    pub(crate) descriptors: DescriptorStore,
}

#[derive(Debug, Default)]
struct HostDnsState {
    /// The index of the link that systemd-resolved has settings for.
    resolved_link: Option<u32>,
    /// The task that serves the agent's address, if any.
    listener: JoinSet<()>,
}

impl HostDns {
    /// Applies the settings, and again after each change of `resolv.conf`, the obstacles or the host's links.
    pub(crate) async fn run(self, mut file_changes: watch::Receiver<()>) {
        let Ok(mut link_changes) = Namespace::current().and_then(|host| host.monitor()) else {
            return tracing::warn!("could not monitor the links of this host");
        };
        let mut state = HostDnsState::default();
        let mut last_problem = None;
        loop {
            let (problem, interval) = match self.apply(&mut state).await {
                Ok(obstacle) => (
                    obstacle.map(|obstacle| obstacle.to_string()),
                    CHECK_INTERVAL,
                ),
                Err(error) => (Some(error.message_with_causes()), RETRY_INTERVAL),
            };
            if problem.is_some() && problem != last_problem {
                tracing::warn!(
                    error = problem,
                    "programs of this host may not resolve names of the cluster; see arpanet2 doctor"
                );
            }
            last_problem = problem;
            tokio::select! {
                Ok(()) = file_changes.changed() => {}
                Ok(()) = link_changes.changed(), if state.resolved_link.is_some() => {}
                () = next_tick(interval) => {}
            }
        }
    }

    /// Returns the obstacle if the host cannot be configured.
    async fn apply(&self, state: &mut HostDnsState) -> Result<Option<Obstacle>> {
        let settings = self.settings.clone();
        let inspect = move || {
            let text = input::read(RESOLV_CONF, MAX_SETTINGS_BYTES).unwrap_or_default();
            let obstacle = settings.find_obstacle(&ResolvConf::from_bytes(&text));
            Ok::<_, Error>((text, obstacle))
        };
        let (text, obstacle) = run_blocking(inspect).await?;
        if obstacle.is_some() {
            // A local server that has already read the entry would forward the agent's queries back to it.
            state.listener.shutdown().await;
            self.writes.run(remove_entry).await?;
        } else if let Err(error) = self.listen(state) {
            self.writes.run(remove_entry).await?;
            return Err(error);
        } else {
            self.writes.run(move || add_entry(&text)).await?;
        }
        if obstacle == Some(Obstacle::ResolvedStub) {
            return self.configure_resolved(state).await.map(|()| None);
        }
        Ok(obstacle)
    }

    /// Serves the agent's address. A second call does nothing.
    fn listen(&self, state: &mut HostDnsState) -> Result<()> {
        if !state.listener.is_empty() {
            return Ok(());
        }
        let HostSockets { udp, tcp, held } =
            HostSockets::open(&self.descriptors, AGENT_ADDRESS.into(), |_| Ok(())).map_err(
                |source| {
                    let message = format!("DNS could not listen on {AGENT_ADDRESS}");
                    Error::new(ErrorKind::Unavailable, message).with_source(source)
                },
            )?;
        let serve = self.server.serve_host(udp, tcp)?;
        state.listener.spawn_boxed(async move {
            let _held = held;
            serve.await;
        });
        Ok(())
    }

    async fn configure_resolved(&self, state: &mut HostDnsState) -> Result<()> {
        let link = nix::net::if_::if_nametoindex(HOST_LINK).ok();
        if link == state.resolved_link {
            return Ok(());
        }
        // The server is last, so that it never receives other domains.
        let settings = [
            ("domain", format!("~{}", self.settings.domain)),
            ("default-route", "no".to_owned()),
            ("dnssec", "no".to_owned()),
            ("dnsovertls", "no".to_owned()),
            ("dns", self.settings.node.discovery().to_string()),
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
