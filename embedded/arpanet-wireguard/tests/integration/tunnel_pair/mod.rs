//! Two simulated hosts with a direct link and a userspace tunnel between them.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use arpanet_core::{Error, ErrorKind};
use arpanet_netlink::Netlink;
use arpanet_router::testing::link_pair;
pub(crate) use arpanet_router::testing::new_namespace;
use arpanet_wireguard::tunnel::{
    PeerConfig, PrivateKey, PublicKey, Tunnel, TunnelPeerStatus, UserspaceTunnel,
    UserspaceTunnelConfig,
};
use ipnet::Ipv4Net;

pub(crate) const LIMIT: Duration = Duration::from_secs(5);
pub(crate) const PORT: u16 = 51820;

pub(crate) struct TunnelHost {
    pub(crate) net: Netlink,
    pub(crate) underlay: Ipv4Addr,
    pub(crate) overlay: Ipv4Addr,
    pub(crate) key: PrivateKey,
    pub(crate) threads: usize,
    tunnel: Option<UserspaceTunnel>,
}

impl TunnelHost {
    async fn new(number: u8, threads: usize) -> Self {
        let net = new_namespace().unwrap().netlink().unwrap();
        net.set_link_up("lo", true).await.unwrap();
        let mut host = Self {
            net,
            underlay: Ipv4Addr::new(192, 168, 9, number),
            overlay: Ipv4Addr::new(10, 9, 0, number),
            key: PrivateKey::generate().unwrap(),
            threads,
            tunnel: None,
        };
        host.start(PORT).await;
        let overlay = Ipv4Net::new(host.overlay, 24).unwrap();
        host.net.add_address("wg0", overlay).await.unwrap();
        host
    }

    pub(crate) fn bind(&self, addr: Ipv4Addr, port: u16) -> UdpSocket {
        let socket = self.net.namespace().run(|| UdpSocket::bind((addr, port)));
        let socket = socket.unwrap().unwrap();
        socket.set_read_timeout(Some(LIMIT)).unwrap();
        socket
    }

    /// Launches the tunnel, and waits until its device carries packets. The kernel drops them for a moment after the device is opened.
    pub(crate) async fn start(&mut self, port: u16) {
        self.launch(port);
        self.net.wait_for_carrier("wg0", LIMIT).await.unwrap();
    }

    pub(crate) fn launch(&mut self, port: u16) {
        let launch = || {
            let bind = || UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port));
            let namespace = self.net.namespace();
            let socket = namespace.run(bind)?.map_err(|error| {
                Error::new(ErrorKind::Conflict, "the port is in use").with_source(error)
            })?;
            let config = UserspaceTunnelConfig::new(self.key.clone(), socket, namespace.clone());
            UserspaceTunnel::launch(config.threads(namespace.clone(), self.threads))
        };
        let start = Instant::now();
        self.tunnel = Some(loop {
            match launch() {
                Ok(tunnel) => break tunnel,
                // While another test starts a program, the child process briefly keeps copies of this process's descriptors,
                // including the device.
                Err(error) if error.kind() == ErrorKind::Conflict && start.elapsed() < LIMIT => {
                    std::thread::park_timeout(Duration::from_millis(1));
                }
                Err(error) => panic!("{error}"),
            }
        });
    }

    /// Drops the tunnel, as after a crash of its process.
    ///
    /// Returns after 20 ms. In that time, a peer accepts only one handshake per key, and an ignored one is repeated only
    /// after 5 s. A real process takes longer to restart.
    pub(crate) fn drop_tunnel(&mut self) {
        self.tunnel = None;
        std::thread::sleep(Duration::from_millis(20));
    }

    pub(crate) fn tunnel(&self) -> &UserspaceTunnel {
        self.tunnel.as_ref().unwrap()
    }

    pub(crate) fn public_key(&self) -> PublicKey {
        self.key.public_key()
    }

    pub(crate) fn endpoint(&self) -> SocketAddr {
        (self.underlay, PORT).into()
    }

    pub(crate) fn add_peer(&self, peer: &Self, endpoint: Option<SocketAddr>, allowed: &[Ipv4Addr]) {
        let allowed = allowed.iter().map(|addr| (*addr).into()).collect();
        let config = PeerConfig::new(peer.public_key(), endpoint, allowed);
        self.tunnel().set_peer(config).unwrap();
    }

    pub(crate) fn peer_status(&self, peer: &Self) -> Option<TunnelPeerStatus> {
        let key = peer.public_key();
        self.tunnel()
            .peers()
            .into_iter()
            .find(|status| status.public_key == key)
    }
}

/// Creates two hosts with connected tunnels.
pub(crate) async fn tunnel_pair() -> (TunnelHost, TunnelHost) {
    tunnel_pair_with_threads(1).await
}

/// Like [`tunnel_pair`], with several threads per direction.
pub(crate) async fn tunnel_pair_with_threads(threads: usize) -> (TunnelHost, TunnelHost) {
    let a = TunnelHost::new(1, threads).await;
    let b = TunnelHost::new(2, threads).await;
    link_pair([&a, &b].map(|host| (&host.net, "eth0", Ipv4Net::new_assert(host.underlay, 24))))
        .await;
    a.add_peer(&b, Some(b.endpoint()), &[b.overlay]);
    b.add_peer(&a, Some(a.endpoint()), &[a.overlay]);
    (a, b)
}

/// Sends a datagram over the tunnel and returns it.
pub(crate) fn echo(from: &TunnelHost, to: &TunnelHost) {
    let (client, server) = (from.bind(from.overlay, 0), to.bind(to.overlay, 0));
    let mut buffer = [0; 16];
    client
        .send_to(b"ping", server.local_addr().unwrap())
        .unwrap();
    let (length, source) = server.recv_from(&mut buffer).unwrap();
    assert_eq!(source.ip(), from.overlay);
    server.send_to(&buffer[..length], source).unwrap();
    assert_eq!(client.recv(&mut buffer).unwrap(), 4);
    assert_eq!(&buffer[..4], b"ping");
}

/// Returns both ends of a TCP connection over the tunnel.
pub(crate) fn tcp_connection(from: &TunnelHost, to: &TunnelHost) -> (TcpStream, TcpStream) {
    tcp_connection_to(from, to, to.overlay)
}

/// Returns both ends of a TCP connection to one of the addresses of `to`.
pub(crate) fn tcp_connection_to(
    from: &TunnelHost,
    to: &TunnelHost,
    at: Ipv4Addr,
) -> (TcpStream, TcpStream) {
    let listener = to.net.namespace().run(|| TcpListener::bind((at, 0)));
    let listener = listener.unwrap().unwrap();
    let addr = listener.local_addr().unwrap();
    let connect = || TcpStream::connect_timeout(&addr, LIMIT);
    let client = from.net.namespace().run(connect).unwrap().unwrap();
    let (server, _) = listener.accept().unwrap();
    for stream in [&client, &server] {
        stream.set_read_timeout(Some(LIMIT)).unwrap();
        stream.set_write_timeout(Some(LIMIT)).unwrap();
    }
    (client, server)
}
