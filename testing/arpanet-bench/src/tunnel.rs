//! The WireGuard implementation of arpanet2 between the first two hosts, without the rest of arpanet2.

use std::net::{Ipv4Addr, UdpSocket};
use std::sync::{Arc, Mutex, PoisonError};

use arpanet_wireguard::tunnel::{
    PeerConfig, PrivateKey, PublicKey, Tunnel as _, UserspaceTunnel, UserspaceTunnelConfig,
};

use crate::failure::Outcome;
use crate::lab_hosts::LabHosts;
use crate::system::{System, SystemKind};
use crate::traffic::TrafficPath;

const LINK: &str = "bench-tunnel";
const PORT: u16 = 51_998;

/// Two tunnels in this process, one in the network namespace of each host.
pub(crate) struct TunnelSystem {
    hosts: Arc<LabHosts>,
    tunnels: Mutex<Vec<UserspaceTunnel>>,
}

impl TunnelSystem {
    pub(crate) fn new(hosts: Arc<LabHosts>) -> Self {
        let tunnels = Mutex::default();
        Self { hosts, tunnels }
    }

    fn start(
        &self,
        host: u8,
        key: PrivateKey,
        peer: u8,
        peer_key: PublicKey,
    ) -> Outcome<UserspaceTunnel> {
        let namespace = self.hosts.namespace(host)?;
        let socket = namespace.run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PORT)))??;
        let config = UserspaceTunnelConfig::new(key, socket, namespace.clone())
            .device(LINK)
            .default_threads(namespace);
        let tunnel = UserspaceTunnel::launch(config)?;
        let endpoint = (LabHosts::ip(peer), PORT).into();
        let allowed_ips = vec![inner_ip(peer).into()];
        tunnel.set_peer(PeerConfig::new(peer_key, Some(endpoint), allowed_ips))?;
        let ip = inner_ip(host);
        let script = format!("ip address add {ip}/24 dev {LINK} && ip link set {LINK} up");
        self.hosts.shell(host, &script)?;
        Ok(tunnel)
    }
}

/// Returns the address of a host in the tunnel.
const fn inner_ip(host: u8) -> Ipv4Addr {
    Ipv4Addr::new(172, 31, 97, host)
}

impl System for TunnelSystem {
    fn kind(&self) -> SystemKind {
        SystemKind::Tunnel
    }

    fn prepare(&self) -> Outcome<()> {
        let (first_key, second_key) = (PrivateKey::generate()?, PrivateKey::generate()?);
        let (first_public, second_public) = (first_key.public_key(), second_key.public_key());
        let first = self.start(1, first_key, 2, second_public)?;
        let second = self.start(2, second_key, 1, first_public)?;
        let mut tunnels = self.tunnels.lock().unwrap_or_else(PoisonError::into_inner);
        *tunnels = vec![first, second];
        Ok(())
    }

    fn traffic_path(&self) -> Outcome<TrafficPath> {
        self.hosts.path_between_hosts(inner_ip(2))
    }
}
