//! Peers whose underlay addresses are in 10/8, behind the default route.

use std::net::{SocketAddr, TcpListener};

use arpanet_core::Overlay;
use arpanet_router::testing::ProbeResult::{Reached, Rejected};
use arpanet_router::testing::{TEST_TIMEOUT, ip, probe};
use socket2::{Domain, Socket, Type};

use crate::overlay::hosts::{OverlayHost, PORT, connect, tunnel_endpoint};

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn reaches_peers_whose_underlay_address_is_in_10_8() {
    for filter in ["0", "1", "2"] {
        let [mut one, two] = OverlayHost::behind_gateway(filter).await.unwrap();
        assert_eq!(probe(one.namespace(), two.underlay), Reached);
        for host in [&one, &two] {
            host.overlay.preflight(host.node).await.unwrap();
        }
        connect(&one, &two).await;
        assert_eq!(probe(one.namespace(), ip("10.255.0.2")), Reached);
        let peers = one.overlay.peers().await.unwrap();
        assert_eq!(peers[0].endpoint, Some(tunnel_endpoint(&two)));
        assert_eq!(probe(one.namespace(), two.underlay), Reached);
        // The tunnel and the host's own packets keep their path if a network of the cluster covers the peer's address.
        let _container = one.add_container("a", "10.130.9.9/16").await;
        assert_eq!(probe(one.namespace(), ip("10.255.0.2")), Reached);
        assert_eq!(probe(one.namespace(), two.underlay), Reached);
        assert_eq!(probe(one.namespace(), ip("10.130.0.1")), Rejected);
        let problems = one.overlay.host_problems().await.unwrap();
        assert_eq!(
            problems[0].to_string(),
            "the host address 10.130.0.5 of node 0.2 conflicts with the application network 10.130.0.0/16"
        );
        // Connections of the join port also reach a host that is no peer yet.
        one.overlay.remove_peer(two.node).await.unwrap();
        let listener = two.run(|| TcpListener::bind((two.underlay, PORT))).unwrap();
        let socket = one
            .run(|| Socket::new(Domain::IPV4, Type::STREAM, None))
            .unwrap();
        let to = listener.local_addr().unwrap();
        let join_port = (one.underlay, PORT);
        socket.bind(&SocketAddr::from(join_port).into()).unwrap();
        socket.connect_timeout(&to.into(), TEST_TIMEOUT).unwrap();
        one.reset_and_verify().await;
        two.reset_and_verify().await;
    }
}
