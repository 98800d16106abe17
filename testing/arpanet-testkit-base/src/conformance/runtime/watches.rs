//! Tests for watches of containers.

use super::{Harness, TestProgram, create_container, name, needs_crashes, start_container};
use crate::conformance::contract_test::{
    ContractTest, TestResult, Violation, contract_tests, ensure, expect_eq, retry_until,
};
use arpanet_core::ContainerName;
use arpanet_core::runtime::ContainerState::{Created, Exited, Running};
use arpanet_core::runtime::{Container, ContainerState};
use arpanet_core::watch::{Change, Watch};

pub(super) const TESTS: &[ContractTest<Harness>] = contract_tests! {
    watches_start_with_a_snapshot:
        "Watches all containers. The first change is a snapshot.",
    reports_every_state:
        "Watches all containers. The first change is a snapshot.",
    a_new_process_receives_a_snapshot [needs_crashes]:
        "so that no change is missed.",
};

type Containers = Watch<ContainerName, Container>;

async fn snapshot(watch: &mut Containers) -> TestResult<Vec<Container>> {
    match watch.next().await {
        Some(Change::Snapshot(set)) => Ok(set.into_values().collect()),
        _ => Err(Violation::new(
            "the first change of a watch was not a snapshot",
        )),
    }
}

/// Waits until the watch reports a state, or the removal if `state` is `None`.
async fn wait_for_change(
    harness: &Harness,
    watch: &mut Containers,
    name: &ContainerName,
    expected: Option<ContainerState>,
) -> TestResult {
    let mut last = "nothing".to_owned();
    retry_until(harness.timeout(), async || {
        while let Some(Some(change)) = watch.try_next() {
            let state = match &change {
                Change::Upsert(at, container) if at == name => Some(Some(container.state)),
                Change::Removed(at) if at == name => Some(None),
                Change::Snapshot(set) => Some(set.get(name).map(|container| container.state)),
                _ => None,
            };
            last = format!("{change:?}");
            if state == Some(expected) {
                return Ok(());
            }
        }
        Err(Violation::new(format!(
            "expected {name} to be {expected:?}, but the last change was {last}"
        )))
    })
    .await
}

async fn watches_start_with_a_snapshot(harness: &Harness) -> TestResult {
    let mut watch = harness.runtime().watch().await?;
    let found = snapshot(&mut watch).await?;
    ensure!(found.is_empty(), "the first snapshot has {found:?}");
    create_container(harness, 0, TestProgram::Wait).await?;
    create_container(harness, 1, TestProgram::Wait).await?;
    harness.runtime().start(&name(1)?).await?;
    retry_until(harness.timeout(), async || {
        let found = snapshot(&mut harness.runtime().watch().await?).await?;
        let listed = harness.runtime().list().await?;
        expect_eq("snapshot", found, listed)
    })
    .await
}

async fn reports_every_state(harness: &Harness) -> TestResult {
    let mut watch = harness.runtime().watch().await?;
    snapshot(&mut watch).await?;
    let name = name(0)?;
    create_container(harness, 0, TestProgram::Wait).await?;
    wait_for_change(harness, &mut watch, &name, Some(Created)).await?;
    harness.runtime().start(&name).await?;
    wait_for_change(harness, &mut watch, &name, Some(Running)).await?;
    let code = harness.runtime().stop(&name).await?;
    wait_for_change(harness, &mut watch, &name, Some(Exited { code })).await?;
    harness.runtime().remove(&name).await?;
    wait_for_change(harness, &mut watch, &name, None).await?;
    // The watch also reports a container that ends by itself.
    start_container(harness, 0, TestProgram::Exit(7)).await?;
    let ended = Exited { code: 7 };
    wait_for_change(harness, &mut watch, &name, Some(ended)).await
}

async fn a_new_process_receives_a_snapshot(harness: &Harness) -> TestResult {
    start_container(harness, 0, TestProgram::Wait).await?;
    harness.crash().await;
    let mut watch = harness.runtime().watch().await?;
    let name = name(0)?;
    wait_for_change(harness, &mut watch, &name, Some(Running)).await?;
    let code = harness.runtime().stop(&name).await?;
    wait_for_change(harness, &mut watch, &name, Some(Exited { code })).await
}
