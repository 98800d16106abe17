//! Creates the overlay network of a node: WireGuard or weave.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::Arc;

use arpanet_core::health::Prober;
use arpanet_core::network::HostPrefix;
use arpanet_core::runtime::HostContainerRuntime;
use arpanet_core::{AppNet, DatagramTransport, Error, Overlay, Result};
use arpanet_docker::DockerHostContainers;
use arpanet_gossip::UdpTransport;
use arpanet_netlink::{Namespace, TransportProtocol, UndoLog, process_using_port};
use arpanet_router::{PacketTransport, RoutedOverlay, RouterConfig, UNDERLAY_MARK};
use arpanet_weave::{ExistingRouter, Weave, WeaveConfig, WeaveOverlay};
use arpanet_wireguard::{WireGuardConfig, WireGuardOverlay, WireGuardTransport};
use async_trait::async_trait;

use crate::agent::descriptor_store::DescriptorStore;
use crate::config::HostConfig;
use crate::config::settings::{NodeSettings, OverlayKind};
use crate::host;
use crate::state::paths::Paths;

/// The bridge of weave on a host.
pub const WEAVE_BRIDGE: &str = "weave";
/// The API of weave routers that others have launched. Routers of arpanet2 have a Unix socket instead.
const WEAVE_API: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::LOCALHOST, 6784);

/// An overlay with a router namespace, in which servers for containers listen.
#[async_trait]
pub(crate) trait RouterHost: fmt::Debug + Send + Sync {
    /// Opens the namespace of the router.
    ///
    /// # Errors
    /// [`Unavailable`](arpanet_core::ErrorKind::Unavailable) before the overlay has started.
    async fn router_namespace(&self) -> Result<Namespace>;

    /// See [`RoutedOverlay::set_networks_and_resolvers`].
    async fn set_networks_and_resolvers(&self, _: Vec<AppNet>, _: Vec<IpAddr>) -> Result<()> {
        Ok(())
    }

    /// See [`RoutedOverlay::host_prefixes`].
    async fn host_prefixes(&self) -> Result<Vec<HostPrefix>> {
        Ok(Vec::new())
    }

    /// See [`RoutedOverlay::host_problems`].
    async fn host_problems(&self) -> Result<Vec<Error>> {
        Ok(Vec::new())
    }
}

#[async_trait]
impl<C: PacketTransport> RouterHost for RoutedOverlay<C> {
    async fn router_namespace(&self) -> Result<Namespace> {
        self.router_namespace().await
    }

    async fn set_networks_and_resolvers(
        &self,
        networks: Vec<AppNet>,
        resolvers: Vec<IpAddr>,
    ) -> Result<()> {
        self.set_networks_and_resolvers(networks, resolvers).await
    }

    async fn host_prefixes(&self) -> Result<Vec<HostPrefix>> {
        self.host_prefixes().await
    }

    async fn host_problems(&self) -> Result<Vec<Error>> {
        self.host_problems().await
    }
}

/// An overlay that has not started, as the interfaces that other parts of the node need.
pub(crate) struct OverlayParts {
    pub(crate) overlay: Arc<dyn Overlay>,
    pub(crate) router: Arc<dyn RouterHost>,
    pub(crate) prober: Arc<dyn Prober>,
    /// Sends gossip on the UDP port of the node.
    pub(crate) datagrams: Arc<dyn DatagramTransport>,
    /// `None` with weave.
    pub(crate) wireguard: Option<Arc<WireGuardOverlay>>,
    pub(crate) weave: Option<Arc<WeaveOverlay>>,
}

impl OverlayParts {
    /// Creates the overlay of these settings. Changes nothing on the host. With weave, binds the UDP port of the node.
    ///
    /// # Errors
    /// [`Conflict`](arpanet_core::ErrorKind::Conflict) if the port is in use.
    pub(crate) fn build(
        config: &HostConfig,
        settings: &NodeSettings,
        descriptors: &DescriptorStore,
        is_engine_starting: bool,
    ) -> Result<Self> {
        let router = router_config(config, settings.port);
        match settings.overlay {
            OverlayKind::Wireguard => {
                let mut wireguard = WireGuardConfig::new(router).tunnel(settings.tunnel.into());
                wireguard.tunnel_port = config.tunnel_port;
                let transport = WireGuardTransport::new(wireguard, &Namespace::current()?)?
                    .with_descriptor_store(Arc::new(descriptors.clone()));
                let overlay = Arc::new(WireGuardOverlay::with_transport(transport)?);
                let datagrams = overlay.transport().datagram_transport();
                Ok(Self {
                    wireguard: Some(Arc::clone(&overlay)),
                    ..Self::from_routed(overlay, datagrams)
                })
            }
            OverlayKind::Weave => {
                host::require_free_port(TransportProtocol::Udp, settings.port)?;
                let mut weave = weave_config(&config.paths(), router).image(config.weave_image());
                if process_using_port(TransportProtocol::Tcp, WEAVE_API.port()).is_some() {
                    weave = weave.http_addr(WEAVE_API.to_string());
                }
                let program = host::find_weaver(config.weaver.as_deref())?;
                let engine = host_engine(config, is_engine_starting).filter(|_| program.is_none());
                if let Some(program) = program {
                    weave = weave.binary(program);
                }
                if let Some(password) = settings.weave_password.clone() {
                    weave = weave
                        .password(password)
                        .existing_router(ExistingRouter::Use);
                }
                let overlay = Arc::new(weave_overlay(weave, engine, is_engine_starting)?);
                let addr = SocketAddr::from(([0, 0, 0, 0], settings.port));
                // With the mark, packets to nodes in 10.0.0.0/8 do not enter the overlay.
                let datagrams = UdpTransport::bind(addr)?.with_fwmark(UNDERLAY_MARK)?;
                Ok(Self {
                    weave: Some(Arc::clone(&overlay)),
                    ..Self::from_routed(overlay, Arc::new(datagrams))
                })
            }
        }
    }

    fn from_routed<C: PacketTransport>(
        overlay: Arc<RoutedOverlay<C>>,
        datagrams: Arc<dyn DatagramTransport>,
    ) -> Self {
        Self {
            prober: Arc::new(overlay.prober()),
            router: Arc::clone(&overlay) as _,
            overlay,
            datagrams,
            wireguard: None,
            weave: None,
        }
    }
}

fn router_config(config: &HostConfig, port: u16) -> RouterConfig {
    let paths = config.paths();
    RouterConfig::new(paths.undo_log())
        .pin(paths.router_namespace())
        .port(port)
        .networks(config.networks.clone())
        .resolvers(host::host_resolvers())
        .accepts_conflicts(paths.node_file().exists())
        .unprivileged_api_access(config.unprivileged_api_access)
}

fn weave_config(paths: &Paths, router: RouterConfig) -> WeaveConfig {
    WeaveConfig::new(router, paths.weave_dir())
        .http_addr(paths.weave_socket().display().to_string())
        .bridge(WEAVE_BRIDGE)
}

fn weave_overlay(
    config: WeaveConfig,
    engine: Option<Arc<dyn HostContainerRuntime>>,
    is_engine_starting: bool,
) -> Result<WeaveOverlay> {
    match engine {
        Some(engine) => WeaveOverlay::with_transport(
            Weave::with_engine(config, engine)?.with_starting_engine(is_engine_starting),
        ),
        None => WeaveOverlay::new(config),
    }
}

/// The Docker engine of this host, if it has one.
fn host_engine(config: &HostConfig, is_starting: bool) -> Option<Arc<dyn HostContainerRuntime>> {
    let docker = config.docker_config();
    let engine = || Arc::new(DockerHostContainers::new(&docker)) as Arc<dyn HostContainerRuntime>;
    (is_starting || docker.socket.exists()).then(engine)
}

/// Undoes the changes in the undo log, and ends a weave router that an agent has launched.
pub(crate) async fn undo_host_changes(config: &HostConfig) -> Result<()> {
    let paths = config.paths();
    if paths.weave_dir().exists() {
        let router = RouterConfig::new(paths.undo_log()).pin(paths.router_namespace());
        let overlay = weave_overlay(
            weave_config(&paths, router),
            host_engine(config, false),
            false,
        )?;
        return overlay.reset().await;
    }
    if !paths.undo_log().exists() {
        return Ok(());
    }
    let host = Namespace::current()?.netlink()?;
    let undo_log = UndoLog::open(paths.undo_log(), host.clone())?;
    arpanet_router::undo_host_changes(&undo_log, &host).await
}
