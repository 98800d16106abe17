//! Consul as a backend of the node. Its agent listens on 10.253.A.B, in the network namespace of the router.
//!
//! [`ConsulSetup`] adds it to a node. [`ConsulInstallation`] decides between a program and a container.
//! After a partition or a rotation of the cluster key, [`rejoin`] and [`key_rotation`] connect the agents again.

mod advice;
pub mod container;
mod installation;
mod key_rotation;
mod port_forward;
mod rejoin;
mod settings;
pub(crate) mod snapshot;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arpanet_consul::agent::{ConsulAgentConfig, SpawnFn};
use arpanet_consul::{ConsulAgent, ConsulConfig, ConsulDiscovery, ConsulKeyValue, ManagedConsul};
use arpanet_core::addr::CONSUL_HTTP_PORT;
use arpanet_core::cluster::{ClusterBuilder, SubsystemContext};
use arpanet_core::discovery::LayeredDiscovery;
use arpanet_core::task::JoinSetExt;
use arpanet_core::{Discovery, Error, ErrorKind, Result};
use arpanet_macros::async_impl;
use arpanet_netlink::{Namespace, TransportProtocol, process_using_port};
use tokio::sync::Notify;
use tokio::task::JoinSet;

use self::installation::ConsulInstallation;
pub use self::installation::consul_image;
use self::key_rotation::ConsulKeyRotation;
use self::rejoin::rejoin_servers;
use crate::backends::consul::port_forward::{AllowedUsers, forward_port};
use crate::backends::consul::settings::ConsulSettings;
use crate::config::HostConfig;
use crate::config::settings::RuntimeKind;
use crate::host::resolv_conf::ResolvConf;
use crate::task_subsystem::{TaskSubsystem, with_tasks};

/// Consul's port for requests to servers.
const RPC_PORT: u16 = 8300;
/// Consul's port for gossip.
const SERF_PORT: u16 = 8301;
/// Consul's port for its API with TLS.
const HTTPS_PORT: u16 = 8501;
/// Services that are watched by a blocking query each. The node's Consul accepts 4,096 connections.
const WATCH_CONNECTIONS: u32 = 512;
/// Consul can end a session before its TTL, when its node fails. The holder of a lock stops within 12 s, see `api/handlers/kv.rs`.
const LOCK_DELAY_MS: u32 = 15_000;

/// The settings of Consul on this host.
#[derive(Debug)]
pub(crate) struct ConsulSetup {
    installation: ConsulInstallation,
    client: ConsulConfig,
    agent: ConsulAgentConfig,
    users: AllowedUsers,
    router_namespace: PathBuf,
}

impl ConsulSetup {
    /// Finds the program or the image, and reads the token.
    pub(crate) fn new(config: &HostConfig, runtime: RuntimeKind, domain: &str) -> Result<Self> {
        let installation = ConsulInstallation::from_config(config, runtime)?;
        let paths = config.paths();
        let socket = installation.socket(config);
        let settings = ConsulSettings::from_config(config)?;
        let mut client = ConsulConfig::default()
            .address(format!("unix:{}", socket.display()))
            // `members` detects failures faster than Consul.
            .node_health(false);
        client.watch_connections = WATCH_CONNECTIONS;
        client.lists_servers = true;
        client.lock_delay_ms = LOCK_DELAY_MS;
        let recursors = ResolvConf::for_containers().servers;
        let mut agent = ConsulAgentConfig::new(installation.program(), paths.consul_dir(), socket)
            .domain(domain)
            .recursors(recursors);
        if let Some(datacenter) = settings.datacenter {
            agent = agent.datacenter(datacenter);
        }
        client.token.clone_from(&settings.token);
        agent.token = settings.token;
        agent.tls = settings.tls;
        // Consul's API is as powerful as a Docker API.
        let users = match config.unprivileged_api_access {
            true => AllowedUsers::All,
            false => AllowedUsers::Root,
        };
        Ok(Self {
            installation,
            client,
            agent,
            users,
            router_namespace: paths.router_namespace(),
        })
    }

    /// Whether the start runs a container.
    pub(crate) const fn needs_container(&self) -> bool {
        matches!(self.installation, ConsulInstallation::Container(_))
    }

    /// Gives a node a discovery with services from Consul and members from `members`. Starts nothing. A new node pulls the image.
    ///
    /// # Errors
    /// [`Conflict`](ErrorKind::Conflict) if the host is new and already runs Consul.
    pub(crate) async fn add_to(
        &self,
        cluster: ClusterBuilder,
        members: Arc<dyn Discovery>,
        is_new: bool,
        is_engine_starting: bool,
    ) -> Result<(ClusterBuilder, Arc<ConsulSubsystem>)> {
        if is_new {
            self.installation.prepare().await?;
            require_free_consul_port()?;
        }
        let spawner = self.installation.spawner(&self.router_namespace);
        let agent = Arc::new(ConsulAgent::new(self.agent.clone(), spawner)?);
        let services = ConsulDiscovery::new(self.client.clone())?;
        let services = ManagedConsul::new(Arc::clone(&agent), services);
        let mut discovery = LayeredDiscovery::new(members, Arc::new(services));
        if is_engine_starting {
            discovery = discovery.resume_timeout(Duration::ZERO);
        }
        let subsystem = Arc::new(ConsulSubsystem {
            agent,
            users: self.users,
            has_tls: self.agent.tls.is_some(),
        });
        let cluster = cluster
            .discovery(Arc::new(discovery))
            .key_value(Arc::new(ConsulKeyValue::new(self.client.clone())?))
            .subsystem(with_tasks(Arc::clone(&subsystem)));
        Ok((cluster, subsystem))
    }
}

/// Ends the Consul of an earlier agent, and removes its container.
pub(crate) async fn remove(config: &HostConfig) -> Result<()> {
    arpanet_consul::agent::stop_process(&config.paths().consul_dir()).await?;
    container::remove_container(config).await
}

fn require_free_consul_port() -> Result<()> {
    let Some(process) = process_using_port(TransportProtocol::Tcp, CONSUL_HTTP_PORT) else {
        return Ok(());
    };
    let message = format!("TCP port {CONSUL_HTTP_PORT} is in use by {process}");
    Err(Error::new(ErrorKind::Conflict, message).with_hint(
        "each node runs its own Consul, which uses this port: stop the other process, or use --discovery gossip",
    ))
}

fn spawn_in_router(router: PathBuf) -> SpawnFn {
    Arc::new(move |command| {
        let router = Namespace::open(&router).map_err(std::io::Error::other)?;
        router
            .run(|| command.spawn())
            .map_err(std::io::Error::other)?
    })
}

/// Forwards Consul's ports on the loopback interface to its agent, and keeps the agent connected to the other ones.
#[derive(Debug)]
pub(crate) struct ConsulSubsystem {
    agent: Arc<ConsulAgent>,
    users: AllowedUsers,
    has_tls: bool,
}

#[async_impl]
impl TaskSubsystem for ConsulSubsystem {
    fn name(&self) -> &'static str {
        "consul"
    }

    async fn start(&self, context: &SubsystemContext, tasks: &mut JoinSet<()>) -> Result<()> {
        let info = &context.membership.local_node;
        let node = info.node;
        // The node serves DNS itself.
        let mut ports = vec![SERF_PORT, CONSUL_HTTP_PORT];
        ports.extend(info.role.admits().then_some(RPC_PORT));
        ports.extend(self.has_tls.then_some(HTTPS_PORT));
        for port in ports {
            let from = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
            let to = SocketAddr::from((node.discovery(), port));
            let warn = |error: &Error| context.warn(error.to_string());
            tasks.spawn_boxed(forward_port(from, to, self.users, &warn));
        }
        let (agent, discovery) = (Arc::clone(&self.agent), Arc::clone(&context.discovery));
        tasks.spawn_boxed(async move { agent.follow_roster(&*discovery).await });
        let members = context.discovery.watch_members().await?;
        let rotated = Arc::new(Notify::new());
        let rejoin = rejoin_servers(Arc::clone(&self.agent), node, members, Arc::clone(&rotated));
        tasks.spawn_boxed(rejoin);
        match context.discovery.watch_keys().await {
            Ok(keys) => {
                let key = context.membership.key.clone();
                let agent = Arc::clone(&self.agent);
                let rotation = ConsulKeyRotation::new(agent, key, rotated);
                tasks.spawn_boxed(rotation.follow(keys));
            }
            // The key never changes.
            Err(error) if error.kind() == ErrorKind::Unsupported => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }
}
