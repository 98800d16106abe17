//! Tests for the links that a container engine moves into its containers.

use arpanet_core::ErrorKind::Conflict;
use arpanet_core::overlay::ContainerEndpoint;

use super::containers::check_attached;
use super::{Harness, app, attach_container, launch_all, needs_attach};
use crate::conformance::contract_test::{
    ContractTest, TestResult, contract_tests, expect_eq, expect_error,
};

pub(super) const TESTS: &[ContractTest<Harness>] = contract_tests! {
    creates_and_deletes_an_endpoint [needs_endpoints]:
        "A second call with the same endpoint and address returns the same link.",
    rejects_an_endpoint_with_a_used_address [needs_endpoints]:
        "Conflict if another container or endpoint of this node has the address.",
};

fn needs_endpoints(harness: &Harness) -> Option<&'static str> {
    let is_supported = harness.overlay(0).capabilities().container_endpoints;
    needs_attach(harness).or((!is_supported).then_some("the backend creates no endpoints"))
}

/// Returns an endpoint whose id repeats a hexadecimal digit, and is as long as Docker's.
fn endpoint(digit: &str, addr: &str) -> TestResult<ContainerEndpoint> {
    Ok(ContainerEndpoint::new(
        digit.repeat(64).parse()?,
        app(addr)?,
    ))
}

async fn creates_and_deletes_an_endpoint(harness: &Harness) -> TestResult {
    launch_all(harness).await?;
    let (overlay, endpoint) = (harness.overlay(0), endpoint("a", "10.1.0.5/16")?);
    let link = overlay.create_endpoint(&endpoint).await?;
    expect_eq(
        "the second link",
        overlay.create_endpoint(&endpoint).await?,
        link,
    )?;
    expect_eq(
        "endpoints",
        overlay.container_endpoints().await?,
        [(endpoint.id.clone(), endpoint.addr)],
    )?;
    check_attached(harness, 0, &[]).await?;
    for _ in 0..2 {
        overlay.delete_endpoint(&endpoint.id).await?;
        expect_eq(
            "remaining endpoints",
            overlay.container_endpoints().await?.len(),
            0,
        )?;
    }
    Ok(())
}

async fn rejects_an_endpoint_with_a_used_address(harness: &Harness) -> TestResult {
    launch_all(harness).await?;
    let overlay = harness.overlay(0);
    overlay
        .create_endpoint(&endpoint("a", "10.1.0.5/16")?)
        .await?;
    attach_container(harness, 0, "web", "10.1.0.6/16").await?;
    for addr in ["10.1.0.5/16", "10.1.0.6/16"] {
        let result = overlay.create_endpoint(&endpoint("b", addr)?).await;
        expect_error(&format!("create_endpoint with {addr}"), result, Conflict)?;
    }
    Ok(())
}
