//! Tests for the recovery of a cluster that has lost all servers.

use arpanet_core::ErrorKind::{Conflict, Unsupported};
use arpanet_core::discovery::MemberState::Down;
use arpanet_core::roster::{RecoveryConfirmation, Role, RosterEntry};

use super::{Harness, node_addr, start_all, wait_for_member};
use crate::conformance::contract_test::{
    ContractTest, TestResult, Violation, contract_tests, expect_eq, expect_error, retry_until,
};

pub(super) const TESTS: &[ContractTest<Harness>] = contract_tests! {
    a_client_replaces_the_lost_servers:
        "Only members that expect this recovery accept it.",
};

async fn roster_entry(harness: &Harness, observer: usize, of: usize) -> TestResult<RosterEntry> {
    let roster = harness.discovery(observer).roster().await?;
    let entry = roster.holder(node_addr(harness, of)).cloned();
    entry.ok_or_else(|| Violation::new(format!("node {observer} lacks node {of}")))
}

async fn wait_for_role(harness: &Harness, observer: usize, of: usize, role: Role) -> TestResult {
    let what = format!("the role of node {of} on node {observer}");
    let check = async || expect_eq(&what, roster_entry(harness, observer, of).await?.role, role);
    retry_until(harness.timeout(), check).await
}

async fn a_client_replaces_the_lost_servers(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let (candidate, other) = (harness.discovery(1), harness.discovery(2));
    if candidate
        .expect_recovery(None)
        .await
        .is_err_and(|error| error.kind() == Unsupported)
    {
        expect_error("recover", candidate.recover().await, Unsupported)?;
        return expect_eq("reported entries", other.reported_entries().await?.len(), 0);
    }
    // Node 0 remains as the only server.
    for node in 1..harness.memberships().len() {
        let entry = roster_entry(harness, 0, node).await?;
        if entry.role.admits() {
            harness
                .discovery(0)
                .admit(entry.with_next_role(Role::Client))
                .await?;
        }
        for observer in 1..=2 {
            wait_for_role(harness, observer, node, Role::Client).await?;
        }
    }
    let confirmation = RecoveryConfirmation::from(&roster_entry(harness, 1, 1).await?);
    candidate.expect_recovery(Some(confirmation)).await?;
    expect_error(
        "recover beside a server",
        candidate.recover().await,
        Conflict,
    )?;

    harness.kill(0).await;
    wait_for_member(harness, 1, 0, Down).await?;
    for _ in 0..2 {
        candidate.recover().await?;
    }
    wait_for_role(harness, 1, 1, Role::Server).await?;
    let has_report = async || {
        let reported = other.reported_entries().await?.into_iter();
        let signers = Vec::from_iter(reported.map(|(signer, _)| signer));
        expect_eq("the signers of reports", signers, [node_addr(harness, 1)])
    };
    retry_until(harness.timeout(), has_report).await?;
    expect_eq(
        "the unconfirmed role",
        roster_entry(harness, 2, 1).await?.role,
        Role::Client,
    )?;
    other.expect_recovery(Some(confirmation)).await?;
    wait_for_role(harness, 2, 1, Role::Server).await
}
