//! Connects the tunnel to the relays. The kernel's WireGuard can only send to a UDP address, so each relayed peer has one on loopback.

use std::io::{self, IoSlice};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;

use arpanet_core::NodeAddr;
use arpanet_netlink::Namespace;
use arpanet_util::dual_stack::open_socket;
use nix::sys::socket::{MsgFlags, setsockopt, sockopt};
use socket2::Type;

use crate::tunnel::DEMUX_MAGIC;
use crate::tunnel::reader::Reader;
use crate::tunnel::socket::{Delivery, GsoFallback, TunnelSocket};

/// Node A.B has the address 127.162.A.B.
const NETWORK: [u8; 2] = [127, DEMUX_MAGIC];

/// One socket for the addresses of all peers.
#[derive(Debug)]
pub(super) struct Loopback {
    reader: Reader,
    port: u16,
    tunnel: SocketAddr,
    gso_fallback: GsoFallback,
}

/// Whether an endpoint of the tunnel is that of a relayed peer, also one of an earlier process.
pub(crate) fn is_loopback_endpoint(endpoint: SocketAddr) -> bool {
    matches!(arpanet_util::dual_stack::canonical(endpoint), SocketAddr::V4(at) if node_at(*at.ip()).is_some())
}

fn node_at(ip: Ipv4Addr) -> Option<NodeAddr> {
    let [first, second, a, b] = ip.octets();
    NodeAddr::new(a, b).filter(|_| [first, second] == NETWORK)
}

fn ip_of(node: NodeAddr) -> Ipv4Addr {
    let [a, b] = node.octets();
    Ipv4Addr::new(NETWORK[0], NETWORK[1], a, b)
}

impl Loopback {
    /// `send` gets each peer with the tunnel's datagrams for it, and their size.
    pub(super) fn open(
        host: &Namespace,
        tunnel_port: u16,
        mut send: impl FnMut(NodeAddr, &[u8], usize) + Send + 'static,
    ) -> io::Result<Self> {
        let any = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        let socket = host
            .run(|| open_socket(any, Type::DGRAM))
            .map_err(io::Error::other)??;
        socket.bind_device(Some(b"lo"))?;
        socket.bind(&any.into())?;
        let socket = UdpSocket::from(socket);
        setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?;
        let port = socket.local_addr()?.port();
        let socket = TunnelSocket::new(socket, Arc::default());
        let reader = Reader::spawn("arpanet-relay", socket, move |bytes, message| {
            // No other program of the host can have the tunnel's port.
            if let Some(node) = message
                .to
                .and_then(node_at)
                .filter(|_| message.from.port() == tunnel_port)
            {
                send(node, bytes, message.segment_size);
            }
        })?;
        Ok(Self {
            reader,
            port,
            tunnel: (Ipv4Addr::LOCALHOST, tunnel_port).into(),
            gso_fallback: GsoFallback::default(),
        })
    }

    pub(super) fn endpoint_of(&self, node: NodeAddr) -> SocketAddr {
        (ip_of(node), self.port).into()
    }

    /// Gives the tunnel the datagrams of a peer.
    pub(super) fn deliver(&self, node: NodeAddr, datagrams: &[IoSlice<'_>]) {
        let delivery = Delivery {
            to: self.tunnel,
            source: Some(ip_of(node)),
            flags: MsgFlags::MSG_DONTWAIT,
            gso_fallback: &self.gso_fallback,
        };
        self.reader.socket().send_all(datagrams, delivery);
    }
}
