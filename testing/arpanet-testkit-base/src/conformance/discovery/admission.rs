//! Tests for admitting and removing nodes.

use std::time::Duration;

use super::{
    Harness, check_member, member, needs_admission, node_addr, start_all, wait_for_member,
};
use crate::conformance::contract_test::{
    ContractTest, TestResult, Violation, contract_tests, ensure, expect_eq, expect_error,
    retry_until,
};
use arpanet_core::ErrorKind::{AlreadyExists, Conflict, NotFound};
use arpanet_core::NodeAddr;
use arpanet_core::discovery::MemberState::{Alive, Down};
use arpanet_core::roster::{NodePublicKey, RosterEntry};

pub(super) const TESTS: &[ContractTest<Harness>] = contract_tests! {
    adds_an_admitted_node_to_all_rosters [needs_admission]:
        "Adds a new node to the roster, unless its address or name is taken. A second call with the same entry succeeds.",
    rejects_taken_addresses_and_names [needs_admission]:
        "AlreadyExists names the node that has the address or the name.",
    admits_one_of_two_competing_nodes [needs_admission]:
        "Conflict if another member admitted a different node at the same time.",
    removes_a_dead_member_permanently [needs_admission]:
        "Removes a dead member permanently. Its address becomes free, and its public key is rejected from then on. A second call does nothing.",
    does_not_remove_alive_or_unknown_members:
        "Conflict if another node is removed while it is alive.",
    a_node_can_remove_itself [needs_admission]:
        "A node can remove itself, and must leave afterwards.",
};

/// Returns an address that no node of the harness has.
fn free_address(harness: &Harness) -> TestResult<NodeAddr> {
    let roster = &harness.memberships()[0].roster;
    (1..u16::MAX)
        .rev()
        .filter_map(NodeAddr::from_index)
        .find(|node| roster.entry(*node).is_none())
        .ok_or_else(|| Violation::new("no node address is free"))
}

fn joining_node(harness: &Harness, node: NodeAddr, name: &str) -> TestResult<RosterEntry> {
    harness
        .joining_node(node, name)
        .ok_or_else(|| Violation::new("the harness created no joining node"))
}

/// Creates a joining node with the next generation of a removed node's address.
async fn next_holder(harness: &Harness, node: NodeAddr) -> TestResult<RosterEntry> {
    let roster = harness.discovery(0).roster().await?;
    let mut entry = joining_node(harness, node, "newcomer")?;
    entry.generation = roster.entry(node).map_or(1, |held| held.generation + 1);
    Ok(entry)
}

async fn address_holder(
    harness: &Harness,
    observer: usize,
    of: NodeAddr,
) -> TestResult<Option<NodePublicKey>> {
    let roster = harness.discovery(observer).roster().await?;
    Ok(roster.holder(of).map(|entry| entry.public_key))
}

async fn wait_for_holder(
    harness: &Harness,
    of: NodeAddr,
    expected: Option<NodePublicKey>,
    observers: &[usize],
) -> TestResult {
    for observer in observers {
        retry_until(harness.timeout(), async || {
            let found = address_holder(harness, *observer, of).await?;
            expect_eq(
                &format!("holder of {of} on node {observer}"),
                found,
                expected,
            )
        })
        .await?;
    }
    Ok(())
}

async fn adds_an_admitted_node_to_all_rosters(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let entry = joining_node(harness, free_address(harness)?, "newcomer")?;
    for _ in 0..2 {
        harness.discovery(0).admit(entry.clone()).await?;
        let holder = address_holder(harness, 0, entry.node).await?;
        expect_eq("holder on the seed", holder, Some(entry.public_key))?;
        wait_for_holder(harness, entry.node, Some(entry.public_key), &[0, 1, 2]).await?;
    }
    Ok(())
}

async fn rejects_taken_addresses_and_names(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let taken = &harness.memberships()[1].local_node;
    let by_address = joining_node(harness, taken.node, "newcomer")?;
    let by_name = joining_node(harness, free_address(harness)?, taken.name.as_str())?;
    for entry in [by_address, by_name] {
        let result = harness.discovery(0).admit(entry).await;
        let error = expect_error("admit", result, AlreadyExists)?;
        let mut message = error.to_string();
        message.push_str(error.hint().unwrap_or_default());
        ensure!(
            message.contains(taken.name.as_str()) || message.contains(&taken.node.to_string()),
            "{message:?} does not name {} or {}",
            taken.name,
            taken.node
        );
    }
    let public_key = harness.memberships()[1].public_key;
    wait_for_holder(harness, taken.node, Some(public_key), &[0, 1, 2]).await
}

async fn admits_one_of_two_competing_nodes(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let address = free_address(harness)?;
    let first = joining_node(harness, address, "first")?;
    let second = joining_node(harness, address, "second")?;
    let (here, there) = (harness.discovery(0), harness.discovery(1));
    let results = tokio::join!(here.admit(first.clone()), there.admit(second.clone()));
    let admitted = match results {
        (Ok(()), Ok(())) => return Err(Violation::new("two nodes were admitted to one address")),
        (Ok(()), Err(_)) => Some(first.public_key),
        (Err(_), Ok(())) => Some(second.public_key),
        (Err(_), Err(_)) => None,
    };
    wait_for_holder(harness, address, admitted, &[0, 1, 2]).await?;
    // If both were rejected, either can be admitted now.
    let repeated = harness.discovery(2).admit(second).await;
    match admitted {
        Some(holder) if holder == first.public_key => {
            expect_error("a later admit", repeated, AlreadyExists).map(drop)
        }
        _ => Ok(repeated?),
    }
}

async fn removes_a_dead_member_permanently(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let dead = &harness.memberships()[2];
    let address = dead.local_node.node;
    harness.kill(2).await;
    wait_for_member(harness, 0, 2, Down).await?;
    for _ in 0..2 {
        harness.discovery(0).remove_member(address).await?;
    }
    wait_for_holder(harness, address, None, &[0, 1]).await?;
    for observer in 0..2 {
        let found = member(harness, observer, 2).await?;
        ensure!(found.is_none(), "node {observer} still lists {found:?}");
    }
    // The removed node cannot join again.
    let entry = next_holder(harness, address).await?;
    let mut resuming = entry.clone();
    resuming.public_key = dead.public_key;
    let result = harness.discovery(0).admit(resuming).await;
    ensure!(result.is_err(), "a removed node was admitted again");
    // Another node can have its address.
    harness.discovery(1).admit(entry.clone()).await?;
    wait_for_holder(harness, address, Some(entry.public_key), &[0, 1]).await
}

async fn does_not_remove_alive_or_unknown_members(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let discovery = harness.discovery(0);
    let alive = discovery.remove_member(node_addr(harness, 1)).await;
    expect_error("removing an alive member", alive, Conflict)?;
    let unknown = discovery.remove_member(free_address(harness)?).await;
    expect_error("removing an unknown member", unknown, NotFound)?;
    check_member(harness, 0, 1, Alive).await
}

async fn a_node_can_remove_itself(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let address = node_addr(harness, 2);
    harness.discovery(2).remove_member(address).await?;
    harness.discovery(2).leave(Duration::from_secs(5)).await?;
    wait_for_holder(harness, address, None, &[0, 1]).await?;
    let entry = next_holder(harness, address).await?;
    harness.discovery(0).admit(entry.clone()).await?;
    wait_for_holder(harness, address, Some(entry.public_key), &[0, 1]).await
}
