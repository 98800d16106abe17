//! Tests hosts whose underlay addresses are in 10.0.0.0/8, behind the default route.

use arpanet_core::Overlay;
use arpanet_router::testing::ProbeResult::Reached;
use arpanet_router::testing::{ip, probe};
use ipnet::Ipv4Net;

use crate::hosts::{WeaveHost, connect};

#[tokio::test(flavor = "multi_thread")]
async fn reaches_routers_with_underlay_addresses_in_10_8() {
    for filter in ["1", "2"] {
        let Some([one, two]) = WeaveHost::behind_gateway(filter).await else {
            return;
        };
        for host in [&one, &two] {
            host.overlay.preflight(host.node).await.unwrap();
        }
        connect(&one, &two).await;
        assert_eq!(probe(one.namespace(), ip("10.255.0.2")), Reached);
        // A second launch repairs the overlay.
        one.launch().await;
        one.backend.crash_router();
        one.launch().await;
        one.wait_reachable(two.node).await;
        // The bypass route is deleted with the peer.
        one.overlay.remove_peer(two.node).await.unwrap();
        let bypass: Ipv4Net = "10.130.0.5/32".parse().unwrap();
        let routes = one.net.routes().await.unwrap();
        assert!(!routes.iter().any(|route| route.destination == bypass));
        one.reset_and_verify().await;
        two.reset_and_verify().await;
    }
}
