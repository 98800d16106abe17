//! Tests for mounts, published ports and limits.

use super::{Harness, TestProgram, check_no_containers, name, spec, wait_for_state};
use crate::conformance::contract_test::{
    ContractTest, TestResult, contract_tests, expect_eq, expect_error,
};
use arpanet_core::ErrorKind::Conflict;
use arpanet_core::runtime::ContainerState::Running;

pub(super) const TESTS: &[ContractTest<Harness>] = contract_tests! {
    keeps_mounts_ports_and_limits [needs_any_feature]:
        "Creates a container, or returns the existing one with the same name and spec.",
    rejects_a_port_that_is_in_use [needs_ports]:
        "Conflict if a published port is in use.",
};

/// Below the range of ephemeral ports.
const PORT: &str = "127.0.0.1:23917:80";

fn needs_any_feature(harness: &Harness) -> Option<&'static str> {
    let features = harness.runtime().capabilities();
    (!features.mounts && !features.ports && !features.limits)
        .then_some("the backend does not support mounts, published ports or limits")
}

fn needs_ports(harness: &Harness) -> Option<&'static str> {
    (!harness.runtime().capabilities().ports)
        .then_some("the backend does not support published ports")
}

async fn keeps_mounts_ports_and_limits(harness: &Harness) -> TestResult {
    let (runtime, name) = (harness.runtime(), name(0)?);
    let (features, plain) = (runtime.capabilities(), spec(harness, 0, TestProgram::Wait)?);
    let specs = [
        (
            features.mounts,
            plain.clone().mount("/tmp:/mnt:ro".parse()?),
        ),
        (features.ports, plain.clone().port(PORT.parse()?)),
        (features.limits, plain.clone().memory_bytes(64 << 20)),
        (features.limits, plain.clone().millicpus(500)),
    ];
    for (_, spec) in specs.into_iter().filter(|(is_supported, _)| *is_supported) {
        let created = runtime.create(&spec).await?;
        expect_eq("spec", &runtime.inspect(&name).await?.spec, &spec)?;
        expect_eq("id", runtime.create(&spec).await?.id, created.id)?;
        let other = runtime.create(&plain).await;
        expect_error("create with another spec", other, Conflict)?;
        runtime.remove(&name).await?;
    }
    check_no_containers(harness).await
}

async fn rejects_a_port_that_is_in_use(harness: &Harness) -> TestResult {
    let (runtime, first, second) = (harness.runtime(), name(0)?, name(1)?);
    for number in 0..2 {
        let spec = spec(harness, number, TestProgram::Wait)?.port(PORT.parse()?);
        runtime.create(&spec).await?;
    }
    runtime.start(&first).await?;
    expect_error("start", runtime.start(&second).await, Conflict)?;
    runtime.remove(&first).await?;
    runtime.start(&second).await?;
    wait_for_state(harness, &second, Running).await
}
