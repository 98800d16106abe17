//! Weave as the overlay network of a node.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

use arpanet_core::{Overlay, Result};
use arpanet_docker::{DockerConfig, DockerHostContainers};
use arpanet_gossip::UdpTransport;
use arpanet_netlink::{TransportProtocol, process_using_port};
use arpanet_router::{RouterConfig, UNDERLAY_MARK};
use arpanet_weave::{ExistingRouter, Weave, WeaveConfig, WeaveOverlay};

use super::OverlayParts;
use super::gossip_socket::GossipSocket;
use crate::config::settings::NodeSettings;
use crate::host::underlay_addresses::WEAVE_BRIDGE;
use crate::{HostConfig, Paths, host};

/// The API of weave routers that others have launched. Routers of arpanet2 have a Unix socket instead.
const WEAVE_API: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::LOCALHOST, 6784);

#[derive(Debug)]
pub(crate) struct WeaveSettings {
    config: WeaveConfig,
    port: u16,
    /// The engine that runs the router if the host has no program for it.
    pub(super) engine: Option<DockerConfig>,
}

impl WeaveSettings {
    pub(super) fn new(
        config: &HostConfig,
        node: &NodeSettings,
        router: RouterConfig,
    ) -> Result<Self> {
        let mut weave = weave_config(&config.paths(), router).image(config.weave_image());
        if process_using_port(TransportProtocol::Tcp, WEAVE_API.port()).is_some() {
            weave = weave.http_addr(WEAVE_API.to_string());
        }
        let program = host::find_weaver(config.weaver.as_deref())?;
        let engine = program.is_none().then(|| config.docker_config());
        if let Some(program) = program {
            weave = weave.binary(program);
        }
        if let Some(password) = node.weave_password.clone() {
            weave = weave
                .password(password)
                .existing_router(ExistingRouter::Use);
        }
        Ok(Self {
            config: weave,
            port: node.port,
            engine,
        })
    }

    pub(super) fn build(&self, is_engine_starting: bool) -> Result<OverlayParts> {
        host::require_free_port(TransportProtocol::Udp, self.port)?;
        let overlay = open(
            self.config.clone(),
            self.engine.as_ref(),
            is_engine_starting,
        )?;
        let overlay = Arc::new(overlay);
        // With the mark, packets to nodes in 10.0.0.0/8 do not enter the overlay.
        let socket = UdpTransport::bind(([0, 0, 0, 0], self.port).into())?;
        let socket = GossipSocket::new(socket.with_fwmark(UNDERLAY_MARK)?);
        let mut parts = OverlayParts::from_routed(Arc::clone(&overlay), Arc::clone(&socket) as _);
        parts.status.weave = Some(overlay);
        parts.status.gossip_socket = Some(socket);
        Ok(parts)
    }
}

fn weave_config(paths: &Paths, router: RouterConfig) -> WeaveConfig {
    WeaveConfig::new(router, paths.weave_dir())
        .http_addr(paths.weave_socket().display().to_string())
        .bridge(WEAVE_BRIDGE)
}

fn open(
    config: WeaveConfig,
    engine: Option<&DockerConfig>,
    is_engine_starting: bool,
) -> Result<WeaveOverlay> {
    let Some(engine) = engine.filter(|engine| is_engine_starting || engine.socket.exists()) else {
        return WeaveOverlay::new(config);
    };
    let weave = Weave::with_engine(config, Arc::new(DockerHostContainers::new(engine)))?;
    WeaveOverlay::with_transport(weave.with_starting_engine(is_engine_starting))
}

/// Ends a router that an agent has launched, and undoes the changes in the undo log.
pub(super) async fn reset(paths: &Paths, engine: &DockerConfig) -> Result<()> {
    let router = RouterConfig::new(paths.undo_log()).pin(paths.router_namespace());
    let overlay = open(weave_config(paths, router), Some(engine), false)?;
    overlay.reset().await
}
