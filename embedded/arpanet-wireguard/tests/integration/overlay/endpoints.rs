//! Endpoints that a container runtime moves into its containers. Here, the test moves them.

use arpanet_core::addr::node_range;
use arpanet_core::overlay::{ContainerEndpoint, EndpointLink};
use arpanet_core::{EndpointId, ErrorKind, Overlay, Result};
use arpanet_netlink::Route;
use arpanet_router::testing::ProbeResult::{Reached, Rejected};
use arpanet_router::testing::{TestContainer, ip, probe, wait_for_probe};
use ipnet::Ipv4Net;

use crate::overlay::hosts::{OverlayHost, connect};

const ADDR: &str = "10.1.0.5/16";

fn endpoint(id: &str) -> EndpointId {
    id.parse().unwrap()
}

async fn create_endpoint(host: &OverlayHost, id: &str, addr: &str) -> Result<EndpointLink> {
    let endpoint = ContainerEndpoint::new(endpoint(id), addr.parse().unwrap());
    host.overlay.create_endpoint(&endpoint).await
}

/// Moves and configures a link as Docker does.
async fn move_into_container(
    host: &OverlayHost,
    container: &TestContainer,
    link: &EndpointLink,
    addr: &str,
) {
    host.net
        .move_link(&link.name, container.namespace())
        .await
        .unwrap();
    let container_net = &container.net;
    container_net.rename_link(&link.name, "eth0").await.unwrap();
    let address: Ipv4Net = addr.parse().unwrap();
    container_net.add_address("eth0", address).await.unwrap();
    container_net.set_link_up("eth0", true).await.unwrap();
    let router = Route::new(Ipv4Net::from(ip("169.254.1.1"))).link("eth0");
    let system = node_range().map(|range| Route::new(range).via(ip("169.254.1.1")).link("eth0"));
    container_net.set_routes(&[router]).await.unwrap();
    container_net.set_routes(&system).await.unwrap();
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn endpoint_works_before_its_container_is_attached() {
    let [mut one, mut two] = OverlayHost::on_switch().await.unwrap();
    one.launch().await;
    two.launch().await;
    let a1 = TestContainer::new("a1").await;
    let b1 = TestContainer::new("b1").await;
    let link = create_endpoint(&one, "e1", ADDR).await.unwrap();
    assert_eq!(
        link,
        create_endpoint(&one, "e1", ADDR).await.unwrap(),
        "a second call returns the same link"
    );
    assert!(link.name.len() <= 15);
    move_into_container(&one, &a1, &link, ADDR).await;
    one.allowed_ips.push(ADDR.parse().unwrap());
    two.attach(&b1, "10.1.0.9/16").await;
    connect(&one, &two).await;
    wait_for_probe(a1.namespace(), ip("10.1.0.9"), Reached);
    wait_for_probe(a1.namespace(), ip("169.254.1.1"), Reached);
    for to in ["10.255.0.1", "10.255.0.2", "10.254.0.1"] {
        assert_eq!(probe(a1.namespace(), ip(to)), Rejected, "{to}");
    }
    assert_eq!(probe(one.namespace(), ip("10.1.0.5")), Rejected);
    let links = a1.net.links().await.unwrap();
    let eth0 = links.iter().find(|link| link.name == "eth0").unwrap();
    assert_eq!(eth0.mac.unwrap().bytes(), link.mac);
    assert_eq!(
        eth0.mtu,
        one.net.require_link("arpanet0").await.unwrap().mtu
    );
    one.reset_and_verify().await;
    two.reset_and_verify().await;
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn attach_adopts_the_endpoint_of_the_container() {
    let [mut host] = OverlayHost::on_switch().await.unwrap();
    host.launch().await;
    let a1 = TestContainer::new("a1").await;
    let other = TestContainer::new("a2").await;
    let link = create_endpoint(&host, "e1", ADDR).await.unwrap();
    // The endpoint is not attached yet, and reserved.
    assert_eq!(host.overlay.attached().await.unwrap(), []);
    let a = a1.attachment(ADDR);
    host.overlay.detach(&a.container, a.addr).await.unwrap();
    for error in [
        host.overlay
            .attach(&other.attachment(ADDR))
            .await
            .unwrap_err(),
        create_endpoint(&host, "e2", ADDR).await.unwrap_err(),
    ] {
        assert_eq!(error.kind(), ErrorKind::Conflict, "{error}");
    }

    move_into_container(&host, &a1, &link, ADDR).await;
    let links = a1.net.links().await.unwrap();
    for is_restarted in [false, true] {
        if is_restarted {
            host.crash_and_restart().await;
            host.launch().await;
        }
        for _ in 0..2 {
            host.overlay.attach(&a).await.unwrap();
        }
        let names = |links: &[arpanet_netlink::Link]| -> Vec<(String, u32)> {
            links
                .iter()
                .map(|link| (link.name.clone(), link.index))
                .collect()
        };
        assert_eq!(names(&a1.net.links().await.unwrap()), names(&links));
        assert_eq!(
            host.overlay.attached().await.unwrap(),
            [(a.container.clone(), a.addr)]
        );
        assert_eq!(
            host.overlay.container_endpoints().await.unwrap(),
            [(endpoint("e1"), ADDR.parse().unwrap())]
        );
        wait_for_probe(a1.namespace(), ip("169.254.1.1"), Reached);
        // A second container in this namespace would have the same address.
        let mut other_container = a1.attachment("10.2.0.5/16");
        other_container.container = "a3".parse().unwrap();
        let error = host.overlay.attach(&other_container).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput, "{error}");
        // The container can have further addresses that do not belong to an endpoint.
        let further_attachment = a1.attachment("10.2.0.5/16");
        host.overlay.attach(&further_attachment).await.unwrap();
        wait_for_probe(a1.namespace(), ip("10.2.0.5"), Reached);
        host.overlay
            .detach(&further_attachment.container, further_attachment.addr)
            .await
            .unwrap();
    }

    for _ in 0..2 {
        host.overlay.delete_endpoint(&endpoint("e1")).await.unwrap();
    }
    assert_eq!(host.overlay.attached().await.unwrap(), []);
    assert_eq!(host.overlay.container_endpoints().await.unwrap(), []);
    assert!(a1.net.link("eth0").await.unwrap().is_none());
    // The next container has the same address. Late events of the previous container do not affect it.
    let next_link = create_endpoint(&host, "e2", ADDR).await.unwrap();
    host.overlay.delete_endpoint(&endpoint("e1")).await.unwrap();
    host.overlay.detach(&a.container, a.addr).await.unwrap();
    assert!(host.net.link(&next_link.name).await.unwrap().is_some());
    host.reset_and_verify().await;
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn finds_and_removes_unused_endpoints_after_a_crash() {
    let [mut host] = OverlayHost::on_switch().await.unwrap();
    host.launch().await;
    let initial_state = host.leftover_changes().await;
    let mac = [2, 1, 1, 1, 1, 1];
    let endpoint_with_mac =
        ContainerEndpoint::new(endpoint("e1"), ADDR.parse().unwrap()).mac(Some(mac));
    let link = host
        .overlay
        .create_endpoint(&endpoint_with_mac)
        .await
        .unwrap();
    assert_eq!(link.mac, mac);
    // The previous address of the endpoint is released.
    let new_link = create_endpoint(&host, "e1", "10.2.0.5/16").await.unwrap();
    assert!(host.net.link(&link.name).await.unwrap().is_none());
    host.crash_and_restart().await;
    host.launch().await;
    assert_eq!(
        host.overlay.container_endpoints().await.unwrap(),
        [(endpoint("e1"), "10.2.0.5/16".parse().unwrap())]
    );
    assert!(host.net.link(&new_link.name).await.unwrap().is_some());
    host.overlay.delete_endpoint(&endpoint("e1")).await.unwrap();
    assert_eq!(host.leftover_changes().await, initial_state);
    host.overlay
        .create_endpoint(&endpoint_with_mac)
        .await
        .unwrap();
    host.reset_and_verify().await;
}
