//! Peers whose underlay addresses are in 10/8, behind the default route.

use std::net::{TcpListener, TcpStream};

use arpanet_core::Overlay;
use arpanet_router::testing::ProbeResult::{Reached, Rejected};
use arpanet_router::testing::{TEST_TIMEOUT, ip, probe};
use arpanet_wireguard::UNDERLAY_MARK;
use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Domain, Socket, Type};

use crate::hosts::{OverlayHost, PORT, connect, tunnel_endpoint};

#[tokio::test(flavor = "multi_thread")]
async fn reaches_peers_whose_underlay_address_is_in_10_8() {
    for filter in ["0", "1", "2"] {
        let Some([one, two]) = OverlayHost::behind_gateway(filter).await else {
            return;
        };
        assert_eq!(probe(one.namespace(), two.underlay), Reached);
        for host in [&one, &two] {
            host.overlay.preflight(host.node).await.unwrap();
        }
        connect(&one, &two).await;
        assert_eq!(probe(one.namespace(), ip("10.255.0.2")), Reached);
        let peers = one.overlay.peers().await.unwrap();
        assert_eq!(peers[0].endpoint, Some(tunnel_endpoint(&two)));
        // Other connections with the mark use the underlay too, unless a strict filter looks up the return route without it.
        let listener = two.run(|| TcpListener::bind((two.underlay, PORT))).unwrap();
        let socket = one
            .run(|| Socket::new(Domain::IPV4, Type::STREAM, None))
            .unwrap();
        setsockopt(&socket, sockopt::Mark, &UNDERLAY_MARK).unwrap();
        let to = listener.local_addr().unwrap();
        if filter != "1" {
            socket.connect_timeout(&to.into(), TEST_TIMEOUT).unwrap();
        }
        // Other packets to this address take the overlay, where it does not exist.
        assert_eq!(probe(one.namespace(), two.underlay), Rejected);
        one.reset_and_verify().await;
        // Join connections also use the underlay.
        let connect_to_join_port = || TcpStream::connect_timeout(&to, TEST_TIMEOUT);
        one.namespace().run(connect_to_join_port).unwrap().unwrap();
        two.reset_and_verify().await;
    }
}
