//! Tests hosts whose underlay addresses are in 10.0.0.0/8, behind the default route.

use arpanet_core::Overlay;
use arpanet_router::testing::ProbeResult::Reached;
use arpanet_router::testing::{ip, probe};

use crate::hosts::{WeaveHost, connect};

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn reaches_routers_with_underlay_addresses_in_10_8() {
    for filter in ["1", "2"] {
        let [mut one, two] = WeaveHost::behind_gateway(filter).await.unwrap();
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
        // Weave's packets have no mark. They keep their path if a network of the cluster covers the peer's address.
        let _container = one.add_container("a", "10.130.9.9/16").await;
        assert_eq!(probe(one.namespace(), two.underlay), Reached);
        assert_eq!(probe(one.namespace(), ip("10.255.0.2")), Reached);
        one.reset_and_verify().await;
        two.reset_and_verify().await;
    }
}
