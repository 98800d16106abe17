//! Tests for starting, stopping, leaving, failures and recovery.

use std::time::Duration;

use bytes::Bytes;

use super::{
    Harness, check_lookup, check_member, instance, member, needs_cuts, node_addr, register,
    start_all, start_node, wait_for_all_lookups, wait_for_lookup, wait_for_member, watch,
};
use crate::conformance::contract_test::{
    ContractTest, POLLS_BEFORE_DROP, TestResult, contract_tests, ensure, expect_eq, expect_error,
    poll_then_drop, retry_until, within,
};
use arpanet_core::Discovery;
use arpanet_core::ErrorKind::Unavailable;
use arpanet_core::discovery::Health::{Passing, Suspended};
use arpanet_core::discovery::MemberState::{Alive, Down};
use arpanet_core::discovery::Selector;

pub(super) const TESTS: &[ContractTest<Harness>] = contract_tests! {
    features_are_constant:
        "The result never changes for a backend.",
    calls_fail_before_the_start:
        "Calls before start and after stop or leave return Unavailable",
    stop_and_leave_succeed_before_the_start:
        "except start, stop, leave and capabilities.",
    calls_fail_after_stop_and_leave:
        "after stop or leave return Unavailable",
    a_started_node_answers_queries:
        "Returns when this node can answer queries.",
    a_started_node_has_existing_data:
        "If other members are reachable, it has received their data by then.",
    a_second_start_does_nothing:
        "A second call with the same membership does nothing.",
    starts_after_a_cancelled_start:
        "If a call is cancelled, its change is made completely, not at all, or completed by the same call.",
    suspends_the_instances_of_a_dead_node:
        "While the node is unreachable, they are suspended",
    restores_the_instances_of_a_returning_node:
        "and they are restored at once when it returns.",
    a_restart_drops_instances_that_are_not_registered_again:
        "After a restart, a node has only the instances and records that it publishes again.",
    suspends_and_restores_a_disconnected_node [needs_cuts]:
        "While the node is unreachable, they are suspended, and they are restored at once when it returns.",
    replicates_changes_after_a_reconnect [needs_cuts]:
        "Returns when all alive members acknowledged the change, or after a timeout.",
    removes_a_leaving_node_everywhere:
        "Leaves the cluster and deletes this node's instances and records everywhere.",
    leaves_without_reachable_members:
        "Stops notifying other members after limit without an error.",
    a_stopped_node_can_resume:
        "Stops without notifying other members, so that the node can resume later.",
};

async fn features_are_constant(harness: &Harness) -> TestResult {
    let discovery = harness.discovery(0);
    let before = (discovery.name(), discovery.capabilities());
    start_all(harness).await?;
    let after = (discovery.name(), discovery.capabilities());
    expect_eq("name and features", after, before)
}

/// Checks that all calls fail because the backend is not started.
async fn check_unavailable(harness: &Harness, discovery: &dyn Discovery) -> TestResult {
    let web = instance(harness, 0, "web")?;
    let registered = discovery.register(web.clone()).await;
    expect_error("register", registered, Unavailable)?;
    let result = discovery.deregister(&web.id).await;
    expect_error("deregister", result, Unavailable)?;
    expect_error("lookup", discovery.lookup(&web.service).await, Unavailable)?;
    expect_error("services", discovery.services().await, Unavailable)?;
    expect_error("members", discovery.members().await, Unavailable)?;
    expect_error("watch", discovery.watch(Selector::All).await, Unavailable)?;
    let result = discovery.watch_members().await;
    expect_error("watch_members", result, Unavailable)?;
    let result = discovery.remove_member(node_addr(harness, 1)).await;
    expect_error("remove_member", result, Unavailable)?;
    if discovery.capabilities().records {
        let value = Bytes::from_static(b"value");
        let result = discovery.publish("key", value).await;
        expect_error("publish", result, Unavailable)?;
        expect_error("retract", discovery.retract("key").await, Unavailable)?;
        let result = discovery.watch_records("").await;
        expect_error("watch_records", result, Unavailable)?;
    }
    Ok(())
}

async fn calls_fail_before_the_start(harness: &Harness) -> TestResult {
    check_unavailable(harness, &*harness.discovery(0)).await
}

async fn stop_and_leave_succeed_before_the_start(harness: &Harness) -> TestResult {
    let discovery = harness.discovery(0);
    for _ in 0..2 {
        discovery.stop().await?;
        discovery.leave(Duration::from_secs(1)).await?;
    }
    start_all(harness).await
}

async fn calls_fail_after_stop_and_leave(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let discovery = harness.discovery(0);
    for _ in 0..2 {
        discovery.stop().await?;
        check_unavailable(harness, &*discovery).await?;
    }
    let discovery = harness.discovery(1);
    for _ in 0..2 {
        discovery.leave(Duration::from_secs(2)).await?;
        check_unavailable(harness, &*discovery).await?;
    }
    Ok(())
}

async fn a_started_node_answers_queries(harness: &Harness) -> TestResult {
    let info = &harness.memberships()[0].local_node;
    start_node(harness, 0).await?;
    check_member(harness, 0, 0, Alive).await?;
    let found = member(harness, 0, 0).await?.map(|me| (me.name, me.role));
    expect_eq("name and role", found, Some((info.name.clone(), info.role)))?;
    check_lookup(harness, 0, "web", &[]).await
}

async fn a_started_node_has_existing_data(harness: &Harness) -> TestResult {
    let web = instance(harness, 0, "web")?;
    start_node(harness, 0).await?;
    harness.discovery(0).register(web.clone()).await?;
    for node in 1..harness.memberships().len() {
        start_node(harness, node).await?;
        check_lookup(harness, node, "web", &[&web]).await?;
    }
    Ok(())
}

async fn a_second_start_does_nothing(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let web = register(harness, 0, "web").await?;
    wait_for_lookup(harness, 1, "web", &[&web]).await?;
    let mut watched = watch(harness, 1, Selector::All).await?;
    start_node(harness, 0).await?;
    check_lookup(harness, 0, "web", &[&web]).await?;
    // A later change shows that the second start caused none.
    let other = register(harness, 0, "other").await?;
    watched.wait_for_health(&other, Passing).await?;
    expect_eq("reported changes", watched.changes, 1)?;
    check_lookup(harness, 1, "web", &[&web]).await
}

async fn starts_after_a_cancelled_start(harness: &Harness) -> TestResult {
    for node in 1..harness.memberships().len() {
        start_node(harness, node).await?;
    }
    for polls in POLLS_BEFORE_DROP {
        if let Some(ended) = poll_then_drop(start_node(harness, 0), polls).await {
            ended?;
        }
        start_node(harness, 0).await?;
        let web = register(harness, 0, "web").await?;
        wait_for_lookup(harness, 1, "web", &[&web]).await?;
        harness.discovery(0).stop().await?;
        poll_then_drop(harness.discovery(0).stop(), polls).await;
        harness.discovery(0).stop().await?;
    }
    Ok(())
}

async fn suspends_the_instances_of_a_dead_node(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let web = register(harness, 0, "web").await?;
    let other = register(harness, 1, "web").await?;
    harness.kill(0).await;
    for observer in 1..harness.memberships().len() {
        wait_for_lookup(harness, observer, "web", &[&other]).await?;
        let mut watched = watch(harness, observer, Selector::All).await?;
        watched.wait_for_health(&web, Suspended).await?;
        wait_for_member(harness, observer, 0, Down).await?;
    }
    Ok(())
}

async fn restores_the_instances_of_a_returning_node(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let web = register(harness, 0, "web").await?;
    harness.kill(0).await;
    for observer in 1..harness.memberships().len() {
        wait_for_lookup(harness, observer, "web", &[]).await?;
    }
    harness.restart(0).await;
    start_node(harness, 0).await?;
    harness.discovery(0).register(web.clone()).await?;
    for observer in 0..harness.memberships().len() {
        wait_for_lookup(harness, observer, "web", &[&web]).await?;
        wait_for_member(harness, observer, 0, Alive).await?;
    }
    Ok(())
}

async fn a_restart_drops_instances_that_are_not_registered_again(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let kept = register(harness, 0, "kept").await?;
    let lost = register(harness, 0, "lost").await?;
    wait_for_lookup(harness, 1, "lost", &[&lost]).await?;
    let mut watched = watch(harness, 1, Selector::All).await?;
    harness.kill(0).await;
    wait_for_lookup(harness, 1, "lost", &[]).await?;
    harness.restart(0).await;
    start_node(harness, 0).await?;
    harness.discovery(0).register(kept.clone()).await?;
    watched.wait_for_health(&kept, Passing).await?;
    watched.wait_for_removal(&lost).await?;
    wait_for_all_lookups(harness, "lost", &[]).await?;
    wait_for_all_lookups(harness, "kept", &[&kept]).await
}

async fn suspends_and_restores_a_disconnected_node(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let web = register(harness, 0, "web").await?;
    let other = register(harness, 1, "web").await?;
    let both = [&web, &other];
    wait_for_all_lookups(harness, "web", &both).await?;
    harness.cut(0).await;
    wait_for_lookup(harness, 0, "web", &[&web]).await?;
    for observer in 1..harness.memberships().len() {
        wait_for_lookup(harness, observer, "web", &[&other]).await?;
    }
    harness.heal(0).await;
    wait_for_all_lookups(harness, "web", &both).await
}

async fn replicates_changes_after_a_reconnect(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let gone = register(harness, 0, "gone").await?;
    wait_for_lookup(harness, 1, "gone", &[&gone]).await?;
    harness.cut(0).await;
    let here = register(harness, 0, "here").await?;
    harness.discovery(0).deregister(&gone.id).await?;
    let there = register(harness, 1, "there").await?;
    harness.heal(0).await;
    wait_for_all_lookups(harness, "here", &[&here]).await?;
    wait_for_all_lookups(harness, "there", &[&there]).await?;
    wait_for_all_lookups(harness, "gone", &[]).await
}

async fn removes_a_leaving_node_everywhere(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let web = register(harness, 0, "web").await?;
    wait_for_lookup(harness, 1, "web", &[&web]).await?;
    let mut watched = watch(harness, 1, Selector::All).await?;
    harness.discovery(0).leave(Duration::from_secs(5)).await?;
    watched.wait_for_removal(&web).await?;
    for observer in 1..harness.memberships().len() {
        wait_for_lookup(harness, observer, "web", &[]).await?;
        retry_until(harness.timeout(), async || {
            let found = member(harness, observer, 0).await?;
            let is_gone = found.as_ref().is_none_or(|member| member.state == Down);
            ensure!(is_gone, "node {observer} still lists {found:?}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

async fn leaves_without_reachable_members(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    register(harness, 0, "web").await?;
    for other in 1..harness.memberships().len() {
        harness.kill(other).await;
    }
    let limit = Duration::from_secs(1);
    let discovery = harness.discovery(0);
    within(limit + harness.timeout(), "leave", discovery.leave(limit)).await??;
    Ok(())
}

async fn a_stopped_node_can_resume(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let web = register(harness, 0, "web").await?;
    wait_for_lookup(harness, 1, "web", &[&web]).await?;
    let mut watched = watch(harness, 1, Selector::All).await?;
    harness.discovery(0).stop().await?;
    harness.discovery(0).stop().await?;
    watched.wait_for_health(&web, Suspended).await?;
    start_node(harness, 0).await?;
    harness.discovery(0).register(web.clone()).await?;
    watched.wait_for_health(&web, Passing).await?;
    wait_for_lookup(harness, 0, "web", &[&web]).await
}
