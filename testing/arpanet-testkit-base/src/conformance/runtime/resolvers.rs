//! Tests for changing the DNS configuration of containers.

use std::net::Ipv4Addr;

use super::{Harness, TestProgram, create_container, execs, name, spec, start_container};
use crate::conformance::contract_test::{
    ContractTest, TestResult, contract_tests, ensure, expect_eq, expect_error,
};
use arpanet_core::ContainerName;
use arpanet_core::ErrorKind::{NotFound, Unavailable};
use arpanet_core::runtime::{ExecSpec, ResolverConfig};

/// Both addresses are reserved for documentation (RFC 5737).
const TEST_SERVER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 53);
const SPEC_SERVER: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 53);

pub(super) const TESTS: &[ContractTest<Harness>] = contract_tests! {
    changes_the_name_servers [needs_resolver]:
        "Replaces the DNS configuration of a running container, or restores the original one if resolver is None.",
    keeps_the_name_servers_of_the_spec [needs_resolver]:
        "A container keeps its name servers if its spec defines them, or if its container engine needs them for networks of its own.",
    resets_the_name_servers_when_a_container_ends [needs_resolver]:
        "The configuration applies until the container ends, so it must be set after each start.",
    changes_only_running_containers [needs_resolver]:
        "NotFound for an unknown container. Unavailable if the container is not running.",
};

fn needs_resolver(harness: &Harness) -> Option<&'static str> {
    let is_supported = harness.runtime().capabilities().resolver;
    (!is_supported).then_some("the backend does not support changing the DNS configuration")
}

fn test_resolver() -> ResolverConfig {
    ResolverConfig::new([TEST_SERVER]).search("service.example")
}

/// Whether a container uses only the test's name server. Returns `None` if the backend cannot run commands.
async fn uses_test_server(harness: &Harness, name: &ContainerName) -> TestResult<Option<bool>> {
    if !harness.runtime().capabilities().exec {
        return Ok(None);
    }
    let command = ExecSpec::new(harness.command(TestProgram::Servers));
    let mut exec = harness.runtime().exec(name, &command).await?;
    let output = execs::read_output(harness, &mut exec).await?;
    let servers: Vec<&str> = output.out.lines().collect();
    let test_server = TEST_SERVER.to_string();
    let is_mixed = servers.len() > 1 && servers.contains(&test_server.as_str());
    ensure!(!is_mixed, "other name servers remain: {servers:?}");
    Ok(Some(servers == [test_server]))
}

async fn changes_the_name_servers(harness: &Harness) -> TestResult {
    let (runtime, name) = (harness.runtime(), name(0)?);
    start_container(harness, 0, TestProgram::Wait).await?;
    for resolver in [Some(test_resolver()), None, Some(test_resolver())] {
        let expected = resolver.is_some();
        for _ in 0..2 {
            let is_applied = runtime.set_resolver(&name, resolver.clone()).await?;
            expect_eq("result of set_resolver", is_applied, expected)?;
            let is_used = uses_test_server(harness, &name).await?;
            ensure!(
                is_used.is_none_or(|is_used| is_used == expected),
                "set_resolver with {resolver:?} had no effect"
            );
        }
    }
    Ok(())
}

async fn keeps_the_name_servers_of_the_spec(harness: &Harness) -> TestResult {
    let (runtime, name) = (harness.runtime(), name(0)?);
    let mut spec = spec(harness, 0, TestProgram::Wait)?;
    spec.dns.push(SPEC_SERVER);
    runtime.create(&spec).await?;
    runtime.start(&name).await?;
    for resolver in [Some(test_resolver()), None] {
        let is_applied = runtime.set_resolver(&name, resolver).await?;
        expect_eq("result of set_resolver", is_applied, false)?;
        let is_used = uses_test_server(harness, &name).await?;
        ensure!(
            is_used != Some(true),
            "the container uses the test's name server"
        );
    }
    Ok(())
}

async fn resets_the_name_servers_when_a_container_ends(harness: &Harness) -> TestResult {
    let (runtime, name) = (harness.runtime(), name(0)?);
    start_container(harness, 0, TestProgram::Wait).await?;
    runtime.set_resolver(&name, Some(test_resolver())).await?;
    runtime.stop(&name).await?;
    runtime.start(&name).await?;
    let is_used = uses_test_server(harness, &name).await?;
    ensure!(
        is_used != Some(true),
        "after a restart, the container still uses the test's name server"
    );
    let is_applied = runtime.set_resolver(&name, Some(test_resolver())).await?;
    let is_used = uses_test_server(harness, &name).await?;
    ensure!(
        is_applied && is_used != Some(false),
        "after a second call, the container does not use the test's name server"
    );
    Ok(())
}

async fn changes_only_running_containers(harness: &Harness) -> TestResult {
    let (runtime, name) = (harness.runtime(), name(0)?);
    let result = runtime.set_resolver(&name, Some(test_resolver())).await;
    expect_error("set_resolver", result, NotFound)?;
    create_container(harness, 0, TestProgram::Wait).await?;
    let result = runtime.set_resolver(&name, Some(test_resolver())).await;
    expect_error("set_resolver before the start", result, Unavailable)?;
    runtime.start(&name).await?;
    runtime.stop(&name).await?;
    let result = runtime.set_resolver(&name, None).await;
    expect_error("set_resolver after the end", result, Unavailable)?;
    Ok(())
}
