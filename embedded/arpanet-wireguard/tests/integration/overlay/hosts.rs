//! Simulated hosts on one switch, each with an overlay.

use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::sync::Arc;

use arpanet_core::Overlay;
use arpanet_router::testing::{TestBackend, TestContainer, TestHost};
use arpanet_testkit::prerequisites;
use arpanet_wireguard::{
    RouterConfig, TunnelFactory, TunnelKind, WireGuardConfig, WireGuardOverlay, WireGuardTransport,
};

pub(crate) const PORT: u16 = 51820;
/// Port of the kernel's tunnel.
const TUNNEL_PORT: u16 = 51821;

/// Returns the factory for the kernel's WireGuard if `ARPANET_LIVE` requires it, otherwise for the one in this process.
pub(crate) fn default_tunnel_factory() -> Arc<dyn TunnelFactory> {
    match prerequisites::is_required("wireguard") {
        true => Arc::new(TunnelKind::Kernel),
        false => Arc::new(TunnelKind::Userspace),
    }
}

pub(crate) type OverlayHost = TestHost<WireGuardBackend>;

#[derive(Debug)]
pub(crate) struct WireGuardBackend {
    config: WireGuardConfig,
    tunnels: Arc<dyn TunnelFactory>,
}

impl TestBackend for WireGuardBackend {
    type Transport = WireGuardTransport;

    fn new(router: RouterConfig, _: &Path) -> Self {
        Self {
            config: WireGuardConfig::new(router),
            tunnels: default_tunnel_factory(),
        }
    }

    fn new_overlay(&self) -> WireGuardOverlay {
        let transport = WireGuardTransport::with_tunnels(self.config.clone(), self.tunnels.clone());
        WireGuardOverlay::with_transport(transport).unwrap()
    }

    fn is_released(&self) -> bool {
        UdpSocket::bind(("0.0.0.0", PORT)).is_ok()
    }

    fn leftover_changes(&self) -> Vec<String> {
        match UdpSocket::bind(("0.0.0.0", TUNNEL_PORT)) {
            Ok(_) => Vec::new(),
            Err(_) => vec!["+ the port of the kernel's tunnel".to_owned()],
        }
    }
}

/// Selects another tunnel factory. Must be called before the launch.
pub(crate) fn set_tunnel_factory(host: &mut OverlayHost, tunnels: Arc<dyn TunnelFactory>) {
    host.backend.tunnels = tunnels;
    host.replace_overlay();
}

/// Returns the tunnel's address on the underlay.
pub(crate) fn tunnel_endpoint(host: &OverlayHost) -> SocketAddr {
    match prerequisites::is_required("wireguard") {
        true => (host.underlay, TUNNEL_PORT).into(),
        false => host.endpoint(),
    }
}

/// Launches both overlays and connects them.
pub(crate) async fn connect(one: &OverlayHost, two: &OverlayHost) {
    let first = one.announced_peer(one.launch().await);
    let second = two.announced_peer(two.launch().await);
    one.overlay.connect(second).await.unwrap();
    two.overlay.connect(first).await.unwrap();
    one.wait_reachable(two.node).await;
    two.wait_reachable(one.node).await;
}

/// Like [`connect`], with a container in the same network on each host: 10.1.0.5 and 10.1.0.9.
pub(crate) async fn connect_containers(
    one: &mut OverlayHost,
    two: &mut OverlayHost,
) -> [TestContainer; 2] {
    one.launch().await;
    two.launch().await;
    let a = one.add_container("a", "10.1.0.5/16").await;
    let b = two.add_container("b", "10.1.0.9/16").await;
    connect(one, two).await;
    [a, b]
}
