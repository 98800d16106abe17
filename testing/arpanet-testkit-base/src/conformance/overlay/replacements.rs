//! Tests for the calls by which a container takes over from another one.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use arpanet_core::overlay::{AddressLoss, Attachment};

use super::PingSource::Container;
use super::containers::check_attached;
use super::{
    ANSWERED, Harness, app, attach_container, check_ping, configure_peers, connect_all, ip,
    needs_attach, wait_for_ping,
};
use crate::conformance::contract_test::{
    ContractTest, TestResult, contract_tests, expect_eq, retry_until,
};

pub(super) const TESTS: &[ContractTest<Harness>] = contract_tests! {
    a_renamed_container_keeps_its_address [needs_attach]:
        "Passes an address on from the earlier name of a container to its current one. A second call does nothing.",
    redirects_former_addresses [needs_redirects, needs_connections]:
        "Replaces the former addresses whose new connections and UDP flows go to another address.",
    a_container_can_refuse_connections [needs_redirects, needs_connections]:
        "The container can still connect to others. The setting lasts as long as the namespace, and a missing namespace is no error.",
    a_returned_address_is_reachable [needs_redirects, needs_connections]:
        "Replaces the addresses whose node is down, or has been so lately.",
};

const CLIENT_NODE: usize = 0;
const SERVER_NODE: usize = 1;

fn needs_redirects(harness: &Harness) -> Option<&'static str> {
    let is_supported = harness.overlay(0).capabilities().redirects;
    needs_attach(harness).or((!is_supported).then_some("the backend does not support redirects"))
}

fn needs_connections(harness: &Harness) -> Option<&'static str> {
    (!harness.can_connect()).then_some("the harness opens no TCP connections")
}

/// Creates a client at 10.1.0.5 and a server at 10.1.0.6 on different nodes, and waits until they reach each other.
async fn client_and_server(harness: &Harness) -> TestResult<(Attachment, Attachment)> {
    let announcements = connect_all(harness).await?;
    let client = attach_container(harness, CLIENT_NODE, "client", "10.1.0.5/16").await?;
    let server = attach_container(harness, SERVER_NODE, "server", "10.1.0.6/16").await?;
    let routes = [
        (CLIENT_NODE, app("10.1.0.5/16")?),
        (SERVER_NODE, app("10.1.0.6/16")?),
    ];
    configure_peers(harness, &announcements, &routes).await?;
    wait_for_ping(
        harness,
        Container(CLIENT_NODE, &client),
        ip("10.1.0.6"),
        ANSWERED,
    )
    .await?;
    Ok((client, server))
}

/// Repeats a connection until it has the expected result.
async fn wait_for_connection(
    harness: &Harness,
    client: (usize, &Attachment),
    to: Ipv4Addr,
    server: (usize, &Attachment),
    expected: bool,
) -> TestResult {
    let what = format!(
        "success of a connection from {} to {to}",
        client.1.container
    );
    let check = async || expect_eq(&what, harness.connects(client, to, server).await, expected);
    retry_until(harness.timeout(), check).await
}

async fn a_renamed_container_keeps_its_address(harness: &Harness) -> TestResult {
    let (client, server) = client_and_server(harness).await?;
    let renamed = Attachment::new("renamed".parse()?, server.namespace.clone(), server.addr);
    let overlay = harness.overlay(SERVER_NODE);
    for _ in 0..2 {
        overlay.reattach(&server.container, &renamed).await?;
        check_attached(harness, SERVER_NODE, &[&renamed]).await?;
    }
    // The earlier name no longer stands for the address.
    overlay.detach(&server.container, server.addr).await?;
    check_ping(
        harness,
        Container(CLIENT_NODE, &client),
        ip("10.1.0.6"),
        ANSWERED,
    )
    .await
}

async fn redirects_former_addresses(harness: &Harness) -> TestResult {
    let (client, server) = client_and_server(harness).await?;
    let (client, server, former) = (
        (CLIENT_NODE, &client),
        (SERVER_NODE, &server),
        ip("10.1.0.9"),
    );
    let overlay = harness.overlay(CLIENT_NODE);
    overlay
        .set_redirects(&[(former, app("10.1.0.6/16")?)].into())
        .await?;
    wait_for_connection(harness, client, former, server, true).await?;
    overlay.set_redirects(&BTreeMap::new()).await?;
    wait_for_connection(harness, client, former, server, false).await
}

async fn a_container_can_refuse_connections(harness: &Harness) -> TestResult {
    let (client, server) = client_and_server(harness).await?;
    let (overlay, namespace) = (harness.overlay(SERVER_NODE), &server.namespace);
    let (client, server) = ((CLIENT_NODE, &client), (SERVER_NODE, &server));
    for refuses in [true, true, false] {
        overlay.refuse_connections(namespace, refuses).await?;
        wait_for_connection(harness, client, ip("10.1.0.6"), server, !refuses).await?;
        wait_for_connection(harness, server, ip("10.1.0.5"), client, true).await?;
    }
    harness.remove_namespace(SERVER_NODE, namespace).await;
    Ok(overlay.refuse_connections(namespace, true).await?)
}

async fn a_returned_address_is_reachable(harness: &Harness) -> TestResult {
    let (client, server) = client_and_server(harness).await?;
    let (overlay, addr) = (harness.overlay(CLIENT_NODE), app("10.1.0.6/16")?);
    for later in [[(addr, AddressLoss::Returned)].into(), BTreeMap::new()] {
        overlay
            .set_lost_addresses(&[(addr, AddressLoss::Ended)].into())
            .await?;
        overlay.set_lost_addresses(&later).await?;
        wait_for_connection(
            harness,
            (CLIENT_NODE, &client),
            addr.ip(),
            (SERVER_NODE, &server),
            true,
        )
        .await?;
    }
    Ok(())
}
