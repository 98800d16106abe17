//! Tests for watches.

use super::{
    Harness, Watched, instance, node_addr, service, start_all, start_node, wait_for_lookup, watch,
};
use crate::conformance::contract_test::{
    ContractTest, TestResult, contract_tests, ensure, expect_eq, retry_until,
};
use arpanet_core::discovery::Health::{Critical, Passing};
use arpanet_core::discovery::MemberState::{Alive, Down};
use arpanet_core::discovery::{Instance, Member, Selector};

pub(super) const TESTS: &[ContractTest<Harness>] = contract_tests! {
    watches_start_with_a_snapshot:
        "Watches instances regardless of their health. The first change is a snapshot.",
    watches_a_single_service:
        "All instances of one service, regardless of their health.",
    merges_changes_for_slow_readers:
        "The first change is a snapshot.",
    watches_members:
        "Watches all members.",
};

async fn watches_start_with_a_snapshot(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let failing = instance(harness, 1, "web")?.health(Critical);
    harness.discovery(1).register(failing.clone()).await?;
    retry_until(harness.timeout(), async || {
        let watched = watch(harness, 0, Selector::All).await?;
        let found: Vec<&Instance> = watched.set.values().collect();
        expect_eq("snapshot", found, [&failing])
    })
    .await?;
    for observer in 0..2 {
        let mut watched = watch(harness, observer, Selector::All).await?;
        let recovered = failing.clone().health(Passing);
        harness.discovery(1).register(recovered.clone()).await?;
        watched.wait_for_health(&failing, Passing).await?;
        harness.discovery(1).deregister(&failing.id).await?;
        watched.wait_for_removal(&failing).await?;
        harness.discovery(1).register(failing.clone()).await?;
        watched.wait_for_health(&failing, Critical).await?;
    }
    Ok(())
}

async fn watches_a_single_service(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let (web, db) = (instance(harness, 1, "web")?, instance(harness, 1, "db")?);
    harness.discovery(1).register(db.clone()).await?;
    wait_for_lookup(harness, 0, "db", &[&db]).await?;
    let selector = Selector::Service(service("web")?);
    let mut watched = watch(harness, 0, selector).await?;
    ensure!(watched.set.is_empty(), "the snapshot has {:?}", watched.set);
    harness.discovery(1).deregister(&db.id).await?;
    harness.discovery(1).register(db.clone()).await?;
    harness.discovery(1).register(web.clone()).await?;
    watched.wait_for_health(&web, Passing).await?;
    expect_eq("watched instances", watched.set.len(), 1)?;
    // The watch reports an instance that moves to another service as removed.
    let mut moved = web.clone();
    moved.service = service("db")?;
    harness.discovery(1).register(moved).await?;
    watched.wait_for_removal(&web).await
}

async fn merges_changes_for_slow_readers(harness: &Harness) -> TestResult {
    const ROUNDS: u16 = 50;
    start_all(harness).await?;
    let web = instance(harness, 1, "web")?;
    let mut watched = watch(harness, 0, Selector::All).await?;
    let mut last = web.clone();
    for port in 1..=ROUNDS {
        last.port = port;
        harness.discovery(1).register(last.clone()).await?;
    }
    // The watch is read only after all changes.
    wait_for_lookup(harness, 0, "web", &[&last]).await?;
    watched.update();
    expect_eq("last watched state", watched.set.get(&web.id), Some(&last))?;
    ensure!(
        watched.changes <= 2,
        "a slow reader received {} of {ROUNDS} changes of the same instance",
        watched.changes
    );
    Ok(())
}

async fn watches_members(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let members = harness.discovery(0).watch_members().await?;
    let mut watched = Watched::new(members, harness.timeout()).await?;
    expect_eq("members", watched.set.len(), harness.memberships().len())?;
    let (node, state) = (node_addr(harness, 1), |member: &Member| member.state);
    watched.wait_for(&node, state, Some(Alive)).await?;
    harness.kill(1).await;
    watched.wait_for(&node, state, Some(Down)).await?;
    harness.restart(1).await;
    start_node(harness, 1).await?;
    watched.wait_for(&node, state, Some(Alive)).await
}
