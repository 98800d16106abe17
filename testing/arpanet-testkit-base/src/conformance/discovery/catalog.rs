//! Tests for instances, services and members.

use super::{
    Harness, check_lookup, instance, node_addr, register, service, start_all, wait_for_all_lookups,
    wait_for_lookup, watch,
};
use crate::conformance::contract_test::{
    ContractTest, POLLS_BEFORE_DROP, TestResult, contract_tests, expect_eq, expect_error,
    poll_then_drop, retry_until,
};
use arpanet_core::ErrorKind::InvalidInput;
use arpanet_core::discovery::Health::{Critical, Passing};
use arpanet_core::discovery::{Instance, Selector};

pub(super) const TESTS: &[ContractTest<Harness>] = contract_tests! {
    acknowledged_instances_are_visible_at_once:
        "Returns when all alive members acknowledged the change, or after a timeout.",
    replicates_all_fields_of_an_instance:
        "Adds an instance of this node",
    replaces_an_instance_with_the_same_id:
        "or replaces the one with the same id.",
    ignores_unchanged_registrations:
        "Registering an unchanged instance sends nothing.",
    rejects_instances_of_other_nodes:
        "InvalidInput for an instance of another node.",
    deregisters_an_instance_everywhere:
        "Deletes an instance of this node. A second call does nothing.",
    continues_after_cancelled_calls:
        "If a call is cancelled, its change is made completely, not at all, or completed by the same call.",
    looks_up_healthy_instances_sorted_by_id:
        "Returns the healthy instances of a service, sorted by id. The result is empty for an unknown service.",
    counts_the_instances_of_each_service:
        "Returns all services, sorted by name.",
    lists_all_members_sorted_by_address:
        "Returns all members including this node, sorted by address.",
};

async fn acknowledged_instances_are_visible_at_once(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    for round in 0..5 {
        let name = format!("web{round}");
        let web = instance(harness, round % 3, &name)?;
        let result = harness.discovery(round % 3).register(web.clone()).await?;
        let unacknowledged = result.unacknowledged;
        for observer in 0..harness.memberships().len() {
            if !unacknowledged.contains(&node_addr(harness, observer)) {
                check_lookup(harness, observer, &name, &[&web]).await?;
            }
        }
        wait_for_all_lookups(harness, &name, &[&web]).await?;
    }
    Ok(())
}

async fn replicates_all_fields_of_an_instance(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let web = instance(harness, 0, "web")?
        .in_net(Some("10.1.0.0/16".parse()?))
        .tagged(["blue".parse()?, "v2".parse()?]);
    harness.discovery(0).register(web.clone()).await?;
    wait_for_lookup(harness, 1, "web", &[&web]).await
}

async fn replaces_an_instance_with_the_same_id(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let before = instance(harness, 0, "web")?;
    let mut after = before.clone();
    after.port = 8080;
    harness.discovery(0).register(before).await?;
    harness.discovery(0).register(after.clone()).await?;
    wait_for_all_lookups(harness, "web", &[&after]).await
}

async fn ignores_unchanged_registrations(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let (web, last) = (instance(harness, 0, "web")?, instance(harness, 0, "last")?);
    harness.discovery(0).register(web.clone()).await?;
    wait_for_lookup(harness, 1, "web", &[&web]).await?;
    let mut watched = watch(harness, 1, Selector::All).await?;
    for _ in 0..3 {
        harness.discovery(0).register(web.clone()).await?;
    }
    harness.discovery(0).register(last.clone()).await?;
    watched.wait_for_health(&last, Passing).await?;
    expect_eq("reported changes", watched.changes, 1)
}

async fn rejects_instances_of_other_nodes(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let web = instance(harness, 1, "web")?;
    let result = harness.discovery(0).register(web).await;
    expect_error("register", result, InvalidInput)?;
    check_lookup(harness, 0, "web", &[]).await
}

async fn deregisters_an_instance_everywhere(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let web = register(harness, 0, "web").await?;
    let kept = register(harness, 0, "kept").await?;
    wait_for_lookup(harness, 1, "web", &[&web]).await?;
    for _ in 0..2 {
        harness.discovery(0).deregister(&web.id).await?;
    }
    let unknown = "never-there".parse()?;
    harness.discovery(0).deregister(&unknown).await?;
    wait_for_all_lookups(harness, "web", &[]).await?;
    wait_for_all_lookups(harness, "kept", &[&kept]).await
}

async fn continues_after_cancelled_calls(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let discovery = harness.discovery(0);
    for polls in POLLS_BEFORE_DROP {
        let name = format!("web{polls}");
        let web = instance(harness, 0, &name)?;
        poll_then_drop(discovery.register(web.clone()), polls).await;
        discovery.register(web.clone()).await?;
        wait_for_all_lookups(harness, &name, &[&web]).await?;
        poll_then_drop(discovery.deregister(&web.id), polls).await;
        discovery.deregister(&web.id).await?;
        wait_for_all_lookups(harness, &name, &[]).await?;
    }
    Ok(())
}

async fn looks_up_healthy_instances_sorted_by_id(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let named = |id: &str, at: usize| -> TestResult<Instance> {
        let mut instance = instance(harness, at, "web")?;
        instance.id = id.parse()?;
        Ok(instance)
    };
    let (a, b, c) = (named("a", 2)?, named("b", 0)?, named("c", 1)?);
    let failing = named("d", 0)?.health(Critical);
    for (at, instance) in [(1, &c), (0, &b), (2, &a), (0, &failing)] {
        harness.discovery(at).register(instance.clone()).await?;
    }
    for observer in 0..harness.memberships().len() {
        wait_for_lookup(harness, observer, "web", &[&a, &b, &c]).await?;
        check_lookup(harness, observer, "unknown", &[]).await?;
    }
    // An instance that recovers is included again.
    let recovered = failing.health(Passing);
    harness.discovery(0).register(recovered.clone()).await?;
    wait_for_lookup(harness, 1, "web", &[&a, &b, &c, &recovered]).await
}

async fn counts_the_instances_of_each_service(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let failing = instance(harness, 1, "web")?.health(Critical);
    register(harness, 0, "web").await?;
    harness.discovery(1).register(failing).await?;
    register(harness, 2, "db").await?;
    let expected = [(service("db")?, 1, 1), (service("web")?, 1, 2)];
    for observer in 0..harness.memberships().len() {
        retry_until(harness.timeout(), async || {
            let found = harness.discovery(observer).services().await?;
            let found: Vec<_> = found
                .into_iter()
                .map(|summary| (summary.service, summary.passing, summary.total))
                .collect();
            expect_eq(&format!("services on node {observer}"), &found, &expected)
        })
        .await?;
    }
    Ok(())
}

async fn lists_all_members_sorted_by_address(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let mut expected: Vec<_> = harness
        .memberships()
        .iter()
        .map(|membership| {
            let me = &membership.local_node;
            (me.node, me.name.clone(), me.role)
        })
        .collect();
    expected.sort_by_key(|(node, ..)| *node);
    for observer in 0..harness.memberships().len() {
        let members = harness.discovery(observer).members().await?;
        let found: Vec<_> = members
            .into_iter()
            .map(|member| (member.node, member.name, member.role))
            .collect();
        expect_eq(&format!("members on node {observer}"), &found, &expected)?;
    }
    Ok(())
}
