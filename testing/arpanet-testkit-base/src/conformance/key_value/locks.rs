//! Tests for sessions, locks and leader election.

use std::time::Duration;

use super::{Harness, key, needs_cuts};
use crate::conformance::contract_test::{
    ContractTest, POLLS_BEFORE_DROP, TestResult, contract_tests, ensure, expect_eq, expect_error,
    poll_then_drop, retry_until, within,
};
use arpanet_core::ErrorKind::{InvalidInput, NotFound};
use arpanet_core::kv::SessionId;

pub(super) const TESTS: &[ContractTest<Harness>] = contract_tests! {
    a_lock_has_one_holder:
        "Acquires a lock, or returns None if another session holds it. If this session already holds the lock, returns it unchanged.",
    only_the_holder_releases_a_lock:
        "Releases a lock if this session holds it. A second call does nothing.",
    fencing_tokens_increase:
        "Increases each time the lock is acquired.",
    sessions_expire_without_renewal:
        "Opens a session that expires if it is not renewed within ttl.",
    rejects_sessions_without_a_duration:
        "InvalidInput for a ttl of zero or outside of the backend's limits.",
    closing_a_session_releases_its_locks:
        "Closes a session and releases its locks. A second call does nothing.",
    a_campaign_waits_for_the_lock:
        "Waits until the lock is free and acquires it. This elects a leader: it must renew its session to remain the leader. If this session already holds the lock, returns it at once.",
    a_campaign_ends_with_its_session:
        "NotFound if the session has expired or expires while waiting.",
    a_cancelled_campaign_does_not_acquire_the_lock:
        "If a call is cancelled, its change is made completely, not at all, or completed by the same call.",
    replaces_a_disconnected_leader [needs_cuts]:
        "A resource that rejects lower tokens is protected from a holder that has not noticed the loss of its lock.",
};

/// Opens a session that outlasts a test.
async fn long_session(harness: &Harness, node: usize) -> TestResult<SessionId> {
    let ttl = (harness.timeout() + harness.min_session_ttl()) * 20;
    session(harness, node, ttl).await
}

async fn session(harness: &Harness, node: usize, ttl: Duration) -> TestResult<SessionId> {
    Ok(harness.key_value(node).open_session(ttl).await?)
}

async fn a_lock_has_one_holder(harness: &Harness) -> TestResult {
    let key = key("lock")?;
    let first = long_session(harness, 0).await?;
    let second = long_session(harness, 1).await?;
    ensure!(first != second, "two sessions have the same id");
    let held = harness.key_value(0).try_lock(&key, &first).await?;
    ensure!(held.is_some(), "a free lock could not be acquired");
    let repeated = harness.key_value(0).try_lock(&key, &first).await?;
    ensure!(repeated == held, "{held:?} became {repeated:?}");
    let second_lock = harness.key_value(1).try_lock(&key, &second).await?;
    expect_eq("lock of a second session", second_lock, None)?;
    for node in 0..harness.node_count() {
        let holder = harness.key_value(node).holder(&key).await?;
        ensure!(holder == held, "node {node} sees the holder {holder:?}");
    }
    Ok(())
}

async fn only_the_holder_releases_a_lock(harness: &Harness) -> TestResult {
    let key = key("lock")?;
    let first = long_session(harness, 0).await?;
    let second = long_session(harness, 1).await?;
    harness.key_value(0).try_lock(&key, &first).await?;
    harness.key_value(1).unlock(&key, &second).await?;
    let holder = harness.key_value(1).holder(&key).await?;
    ensure!(holder.is_some(), "another session released the lock");
    for _ in 0..2 {
        harness.key_value(0).unlock(&key, &first).await?;
    }
    let holder = harness.key_value(1).holder(&key).await?;
    ensure!(holder.is_none(), "the lock is still held");
    retry_until(harness.timeout(), async || {
        let held = harness.key_value(1).try_lock(&key, &second).await?;
        ensure!(held.is_some(), "a released lock could not be acquired");
        Ok(())
    })
    .await
}

async fn fencing_tokens_increase(harness: &Harness) -> TestResult {
    let key = key("lock")?;
    let mut last = None;
    for node in [0, 1, 0, 2] {
        let session = long_session(harness, node).await?;
        let held = harness.key_value(node).campaign(&key, &session).await?;
        let token = Some(held.fencing_token);
        ensure!(token > last, "{token:?} came after {last:?}");
        last = token;
        harness.key_value(node).unlock(&key, &session).await?;
    }
    Ok(())
}

async fn sessions_expire_without_renewal(harness: &Harness) -> TestResult {
    let (key, ttl) = (key("lock")?, harness.min_session_ttl());
    let kv = harness.key_value(0);
    let renewed = session(harness, 0, ttl).await?;
    let expiring = session(harness, 0, ttl).await?;
    kv.try_lock(&key, &expiring).await?;
    let started_at = tokio::time::Instant::now();
    retry_until(harness.timeout() + ttl * 4, async || {
        kv.renew_session(&renewed).await?;
        let holder = kv.holder(&key).await?;
        expect_eq("holder after the session expired", holder, None)
    })
    .await?;
    ensure!(
        started_at.elapsed() + Duration::from_millis(100) >= ttl,
        "the session expired after {:?} instead of {ttl:?}",
        started_at.elapsed()
    );
    let result = kv.renew_session(&expiring).await;
    expect_error("renew_session", result, NotFound)?;
    let result = kv.try_lock(&key, &expiring).await;
    expect_error("try_lock", result, NotFound)?;
    kv.renew_session(&renewed).await?;
    Ok(())
}

async fn rejects_sessions_without_a_duration(harness: &Harness) -> TestResult {
    let result = harness.key_value(0).open_session(Duration::ZERO).await;
    expect_error("open_session", result, InvalidInput).map(drop)
}

async fn closing_a_session_releases_its_locks(harness: &Harness) -> TestResult {
    let first = long_session(harness, 0).await?;
    for name in ["one", "two"] {
        harness.key_value(0).try_lock(&key(name)?, &first).await?;
    }
    for _ in 0..2 {
        harness.key_value(0).close_session(&first).await?;
    }
    for name in ["one", "two"] {
        let holder = harness.key_value(1).holder(&key(name)?).await?;
        ensure!(holder.is_none(), "{name} is still held: {holder:?}");
    }
    let result = harness.key_value(0).renew_session(&first).await;
    expect_error("renew_session", result, NotFound).map(drop)
}

async fn a_campaign_waits_for_the_lock(harness: &Harness) -> TestResult {
    let key = key("leader")?;
    let first = long_session(harness, 0).await?;
    let second = long_session(harness, 1).await?;
    let (here, there) = (harness.key_value(0), harness.key_value(1));
    let held = here.campaign(&key, &first).await?;
    let repeated = here.campaign(&key, &first).await?;
    ensure!(held == repeated, "{held:?} became {repeated:?}");
    let waiting = tokio::time::timeout(Duration::from_millis(300), there.campaign(&key, &second));
    ensure!(
        waiting.await.is_err(),
        "a campaign did not wait for the holder"
    );
    let campaign = within(harness.timeout(), "campaign", there.campaign(&key, &second));
    let (elected, released) = tokio::join!(campaign, here.unlock(&key, &first));
    released?;
    let elected = elected??;
    ensure!(
        elected.session == second && elected.fencing_token > held.fencing_token,
        "after {held:?} came {elected:?}"
    );
    Ok(())
}

async fn a_campaign_ends_with_its_session(harness: &Harness) -> TestResult {
    let key = key("leader")?;
    let first = long_session(harness, 0).await?;
    harness.key_value(0).campaign(&key, &first).await?;
    let second = session(harness, 1, harness.min_session_ttl()).await?;
    let kv = harness.key_value(1);
    let limit = harness.timeout() + harness.min_session_ttl() * 4;
    let result = within(limit, "campaign", kv.campaign(&key, &second)).await?;
    expect_error("campaign", result, NotFound).map(drop)
}

async fn a_cancelled_campaign_does_not_acquire_the_lock(harness: &Harness) -> TestResult {
    let key = key("leader")?;
    let first = long_session(harness, 0).await?;
    let second = long_session(harness, 1).await?;
    harness.key_value(0).campaign(&key, &first).await?;
    let kv = harness.key_value(1);
    for polls in POLLS_BEFORE_DROP {
        let campaign = tokio::time::timeout(Duration::ZERO, kv.campaign(&key, &second));
        poll_then_drop(campaign, polls).await;
    }
    harness.key_value(0).unlock(&key, &first).await?;
    let third = long_session(harness, 2).await?;
    let elected = harness.key_value(2).campaign(&key, &third).await?;
    expect_eq("elected session", elected.session, third)
}

async fn replaces_a_disconnected_leader(harness: &Harness) -> TestResult {
    let key = key("leader")?;
    let first = session(harness, 0, harness.min_session_ttl()).await?;
    let held = harness.key_value(0).campaign(&key, &first).await?;
    harness.cut(0).await;
    let second = long_session(harness, 1).await?;
    let kv = harness.key_value(1);
    let limit = harness.timeout() + harness.min_session_ttl() * 4;
    let elected = within(limit, "campaign", kv.campaign(&key, &second)).await??;
    ensure!(
        elected.fencing_token > held.fencing_token,
        "after {held:?} came {elected:?}"
    );
    harness.heal(0).await;
    retry_until(harness.timeout(), async || {
        let holder = harness.key_value(0).holder(&key).await?;
        // The disconnected node can have considered the others dead, and closed the session of the new leader.
        let is_over = holder.as_ref().is_none_or(|holder| *holder == elected);
        ensure!(is_over, "the node sees the holder {holder:?}");
        Ok(())
    })
    .await?;
    let result = harness.key_value(0).renew_session(&first).await;
    expect_error("renew_session of the first session", result, NotFound).map(drop)
}
