//! The [`PacketTransport`] implementation.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use arpanet_core::admission::Membership;
use arpanet_core::overlay::OverlayCapabilities;
use arpanet_core::{DatagramTransport, Error, ErrorKind, Result};
use arpanet_netlink::{Namespace, Netlink};
use arpanet_router::{
    LaunchContext, PacketTransport, PeerMonitor, RoutedOverlay, RouterConfig, Uplink, underlay_mtu,
};
use async_trait::async_trait;

use crate::config::{TunnelKind, WireGuardConfig};
use crate::preflight;
use crate::running::RunningWireGuard;
use crate::shared_port::SharedUdpPort;
use crate::tunnel::{is_kernel_device, tunnel_mtu};
use crate::tunnel_factory::{TunnelFactory, TunnelSpec};

pub(crate) const BACKEND: &str = "wireguard";

/// Name of the tunnel's device in the router's namespace.
pub(crate) const TUNNEL_LINK: &str = "wg0";

/// An encrypted overlay network on WireGuard. See the [crate documentation](crate).
pub type WireGuardOverlay = RoutedOverlay<WireGuardTransport>;

/// Connects the routers of hosts with WireGuard.
#[derive(Debug)]
pub struct WireGuardTransport {
    config: WireGuardConfig,
    tunnels: Arc<dyn TunnelFactory>,
    shared_port: Arc<SharedUdpPort>,
    active_kind: Mutex<Option<TunnelKind>>,
}

impl WireGuardTransport {
    /// Creates a transport with another tunnel factory.
    #[must_use]
    pub fn with_tunnels(mut config: WireGuardConfig, tunnels: Arc<dyn TunnelFactory>) -> Self {
        config.router.tunnel_port = Some(config.kernel_port());
        Self {
            config,
            tunnels,
            shared_port: Arc::new(SharedUdpPort::new()),
            active_kind: Mutex::default(),
        }
    }

    /// Returns the WireGuard implementation that the last launch selected. `None` before the first launch.
    #[must_use]
    pub fn tunnel_kind(&self) -> Option<TunnelKind> {
        *self
            .active_kind
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a transport for other datagrams on the overlay's UDP port. They must begin with
    /// [`DEMUX_MAGIC`](crate::tunnel::DEMUX_MAGIC).
    ///
    /// Receiving waits for the launch. Sending fails with [`Unavailable`](arpanet_core::ErrorKind::Unavailable) before it.
    #[must_use]
    pub fn datagram_transport(&self) -> Arc<dyn DatagramTransport> {
        Arc::clone(&self.shared_port) as Arc<dyn DatagramTransport>
    }
}

#[async_trait]
impl PacketTransport for WireGuardTransport {
    const NAME: &'static str = BACKEND;
    type Config = WireGuardConfig;
    type RunningTransport = RunningWireGuard;

    fn new(config: WireGuardConfig, _: &Namespace) -> Result<Self> {
        if config.kernel_port() == config.router.port {
            let message = format!(
                "tunnel_port can't be {}, which is the overlay's own port",
                config.router.port
            );
            return Err(Error::new(ErrorKind::InvalidInput, message)
                .with_hint("choose another tunnel_port, or omit it"));
        }
        let tunnels = Arc::new(config.tunnel);
        Ok(Self::with_tunnels(config, tunnels))
    }

    fn router_config(&self) -> &RouterConfig {
        &self.config.router
    }

    fn capabilities(&self) -> OverlayCapabilities {
        OverlayCapabilities::all()
    }

    async fn preflight(&self, host: &Namespace, is_running: bool) -> Result<()> {
        self.tunnels.preflight().await?;
        if !is_running {
            preflight::bind_underlay_port(host, self.config.router.port)?;
        }
        Ok(())
    }

    async fn mtu(&self, host: &Netlink, membership: &Membership) -> Result<u16> {
        let underlay = match self.config.underlay_mtu {
            Some(mtu) => mtu,
            None => underlay_mtu(host, membership.local_node.advertise).await?,
        };
        Ok(tunnel_mtu(underlay))
    }

    async fn launch(&self, context: LaunchContext) -> Result<RunningWireGuard> {
        // The port is the most likely conflict, so it is opened before anything is changed.
        let socket =
            preflight::bind_underlay_port(context.host.namespace(), self.config.router.port)?;
        let router = context.launch_router(Uplink::tunnel(TUNNEL_LINK)).await?;
        let (node, cluster) = (
            context.membership.local_node.node,
            context.membership.cluster,
        );
        let tunnel = self.tunnels.launch(TunnelSpec {
            host: context.host.namespace().clone(),
            socket,
            router: router.namespace().clone(),
            device: TUNNEL_LINK.to_owned(),
            mtu: context.mtu,
            owner: format!("arpanet2 {node} of {cluster}"),
            kernel_port: self.config.kernel_port(),
            ipv6_source: match context.membership.local_node.advertise {
                Some(SocketAddr::V6(endpoint)) => Some(*endpoint.ip()),
                _ => None,
            },
        });
        let tunnel = tunnel.await?;
        router.enable_uplink().await?;
        let kind = match is_kernel_device(router.namespace(), TUNNEL_LINK).await? {
            true => TunnelKind::Kernel,
            false => TunnelKind::Userspace,
        };
        *self
            .active_kind
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = Some(kind);
        let peers = PeerMonitor::new(context.host.namespace())?;
        let shared_port = Arc::clone(&self.shared_port);
        Ok(RunningWireGuard::new(
            context.membership,
            router,
            tunnel,
            shared_port,
            peers,
        ))
    }
}
