//! Tests for key rotation.

use super::{Harness, check_member, needs_cuts, node_addr, start_all, start_node, wait_for_member};
use crate::conformance::contract_test::{
    ContractTest, TestResult, contract_tests, ensure, expect_eq, expect_error, retry_until, within,
};
use arpanet_core::ErrorKind::Unsupported;
use arpanet_core::admission::{ClusterKeys, PasswordVerifier};
use arpanet_core::discovery::MemberState::Down;

pub(super) const TESTS: &[ContractTest<Harness>] = contract_tests! {
    distributes_a_new_key [needs_key_rotation]:
        "Replaces the cluster's key without interrupting communication. With a verifier, the password changes, too.",
    returning_members_receive_the_new_key [needs_key_rotation]:
        "Unreachable members receive the key later, from any member that admits others.",
    adopts_one_of_several_independent_keys [needs_key_rotation, needs_cuts]:
        "If several keys are created independently, all members adopt the same one.",
    rotates_the_key_after_a_removal [needs_key_rotation]:
        "The members also rotate the key automatically after each removal, and when an address gets another holder.",
    missing_key_rotation_returns_unsupported [needs_fixed_key]:
        "Unsupported if the backend cannot rotate the key.",
};

fn needs_fixed_key(harness: &Harness) -> Option<&'static str> {
    let is_supported = harness.discovery(0).capabilities().key_rotation;
    is_supported.then_some("the backend supports key rotation")
}

fn needs_key_rotation(harness: &Harness) -> Option<&'static str> {
    let is_supported = harness.discovery(0).capabilities().key_rotation;
    (!is_supported).then_some("the backend does not support key rotation")
}

async fn keys(harness: &Harness, at: usize) -> TestResult<ClusterKeys> {
    Ok(harness.discovery(at).watch_keys().await?.borrow().clone())
}

/// Waits until these nodes have the same new key. Those that admit others must also have the same password verifier.
async fn wait_for_new_key(
    harness: &Harness,
    nodes: &[usize],
    previous: &ClusterKeys,
) -> TestResult {
    retry_until(harness.timeout(), async || {
        let first = keys(harness, nodes[0]).await?;
        let is_new = first.key.precedence() > previous.key.precedence();
        ensure!(is_new, "the key {} was not replaced", first.key.id);
        for at in nodes {
            let found = keys(harness, *at).await?;
            expect_eq(&format!("key of node {at}"), &found.key, &first.key)?;
            let admits = harness.memberships()[*at].local_node.role.admits();
            let expected = first.password_verifier.clone().filter(|_| admits);
            let what = format!("password verifier of node {at}");
            expect_eq(&what, found.password_verifier, expected)?;
        }
        Ok(())
    })
    .await
}

/// Rotates the key on node 0 with a new password, and returns its verifier.
async fn change_password(harness: &Harness) -> TestResult<Option<PasswordVerifier>> {
    let verifier = Some(PasswordVerifier::from_bytes(b"Pears".to_vec())?);
    harness.discovery(0).rotate_key(verifier.clone()).await?;
    Ok(verifier)
}

async fn distributes_a_new_key(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let before = keys(harness, 0).await?;
    let mut watch = harness.discovery(1).watch_keys().await?;
    watch.mark_unchanged();
    let missing = harness.discovery(0).rotate_key(None).await?.unacknowledged;
    ensure!(missing.is_empty(), "not acknowledged by {missing:?}");
    wait_for_new_key(harness, &[0, 1, 2], &before).await?;
    let unchanged = keys(harness, 0).await?.password_verifier;
    expect_eq("password verifier", unchanged, before.password_verifier)?;
    let notified = within(harness.timeout(), "watching the keys", watch.changed()).await?;
    ensure!(notified.is_ok(), "node 1 was not notified of its new key");
    let between = keys(harness, 0).await?;
    let verifier = change_password(harness).await?;
    wait_for_new_key(harness, &[0, 1, 2], &between).await?;
    let changed = keys(harness, 0).await?.password_verifier;
    expect_eq("new password verifier", changed, verifier)
}

async fn returning_members_receive_the_new_key(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let before = keys(harness, 0).await?;
    harness.kill(2).await;
    for _ in 0..2 {
        change_password(harness).await?;
    }
    harness.restart(2).await;
    start_node(harness, 2).await?;
    wait_for_new_key(harness, &[0, 1, 2], &before).await
}

async fn adopts_one_of_several_independent_keys(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let before = keys(harness, 0).await?;
    harness.cut(2).await;
    retry_until(harness.timeout(), async || {
        check_member(harness, 0, 2, Down).await?;
        check_member(harness, 2, 0, Down).await
    })
    .await?;
    for at in [0, 2] {
        if harness.memberships()[at].local_node.role.admits() {
            harness.discovery(at).rotate_key(None).await?;
        }
    }
    harness.heal(2).await;
    wait_for_new_key(harness, &[0, 1, 2], &before).await
}

async fn rotates_the_key_after_a_removal(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let before = keys(harness, 0).await?;
    harness.kill(2).await;
    wait_for_member(harness, 0, 2, Down).await?;
    let dead = node_addr(harness, 2);
    harness.discovery(0).remove_member(dead).await?;
    wait_for_new_key(harness, &[0, 1], &before).await?;
    let covered = keys(harness, 0).await?.key.removal_count;
    let removals = harness.discovery(0).roster().await?.removal_count();
    expect_eq("removals covered by the key", covered, removals)
}

async fn missing_key_rotation_returns_unsupported(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let result = harness.discovery(0).rotate_key(None).await;
    expect_error("rotate_key", result, Unsupported)?;
    Ok(())
}
