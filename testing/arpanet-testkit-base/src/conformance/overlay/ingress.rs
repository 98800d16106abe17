//! Tests for what a backend reports about public ports. They send no connections.

use std::collections::BTreeMap;

use arpanet_core::ErrorKind::Unsupported;
use arpanet_core::ingress::{IngressPlan, PortTargets, PublicPort};

use super::{Harness, launch_all};
use crate::conformance::contract_test::{
    ContractTest, TestResult, contract_tests, ensure, expect_eq, expect_error,
};

pub(super) const TESTS: &[ContractTest<Harness>] = contract_tests! {
    reports_only_the_ports_of_the_current_plan:
        "Replaces the public ports and their destinations.",
};

async fn reports_only_the_ports_of_the_current_plan(harness: &Harness) -> TestResult {
    launch_all(harness).await?;
    let overlay = harness.overlay(0);
    let reserved = overlay.reserved_ports();
    let plan_with = |port: Option<PublicPort>| {
        let mut plan = IngressPlan::default();
        plan.addresses.push(Default::default());
        let refusing = PortTargets::new(BTreeMap::new(), [].into());
        plan.ports.extend(port.map(|port| (port, refusing)));
        plan
    };
    if !overlay.capabilities().ingress {
        let result = overlay.set_ingress(&plan_with(None)).await;
        return expect_error("set_ingress", result, Unsupported).map(drop);
    }
    for port in [Some(8080), Some(8080), Some(8081), None] {
        let port = port.map(PublicPort::tcp);
        overlay.set_ingress(&plan_with(port)).await?;
        for (counted, count) in overlay.ingress_connections().await? {
            expect_eq(
                "a port and its connections",
                (Some(counted), count),
                (port, 0),
            )?;
        }
        for (failing, error) in overlay.ingress_problems().await? {
            expect_eq("a port with a problem", Some(failing), port)?;
            ensure!(
                error.hint().is_some(),
                "the problem of {failing} has no hint: {error}"
            );
        }
        expect_eq("reserved ports", &overlay.reserved_ports(), &reserved)?;
    }
    Ok(())
}
