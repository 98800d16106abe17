//! Tests for records.

use std::time::Duration;

use bytes::Bytes;

use super::{Harness, Watched, needs_records, node_addr, start_all, start_node};
use crate::conformance::contract_test::{
    ContractTest, POLLS_BEFORE_DROP, TestResult, contract_tests, ensure, expect_eq, expect_error,
    poll_then_drop,
};
use arpanet_core::ErrorKind::{InvalidInput, Unsupported};
use arpanet_core::NodeAddr;
use arpanet_core::discovery::{Record, RecordKey, WriteResult};

pub(super) const TESTS: &[ContractTest<Harness>] = contract_tests! {
    publishes_replaces_and_retracts_records [needs_records]:
        "Publishes a record of this node, or replaces the one with the same key.",
    acknowledged_records_are_visible_at_once [needs_records]:
        "Returns when all alive members acknowledged the change, or after a timeout.",
    watches_records_by_prefix [needs_records]:
        "Watches the records of all nodes whose keys start with prefix.",
    rejects_invalid_records [needs_records]:
        "InvalidInput for a value over 16 KiB or an invalid key.",
    suspends_the_records_of_a_dead_node [needs_records]:
        "Whether the publishing node is unreachable.",
    changes_records_after_cancelled_calls [needs_records]:
        "If a call is cancelled, its change is made completely, not at all, or completed by the same call.",
    missing_features_return_unsupported:
        "Calls that need a missing feature return Unsupported.",
};

/// A watch of records, whose owners are identified by their numbers in the harness.
struct Records<'a> {
    harness: &'a Harness,
    watched: Watched<(NodeAddr, RecordKey), Record>,
}

impl Records<'_> {
    async fn wait_for(&mut self, owner: usize, key: &str, expected: Option<Record>) -> TestResult {
        let key = (node_addr(self.harness, owner), key.to_owned());
        self.watched.wait_for(&key, Record::clone, expected).await
    }

    async fn wait_for_value(&mut self, owner: usize, key: &str, value: &'static str) -> TestResult {
        self.wait_for(owner, key, Some(record(value))).await
    }
}

async fn watch_records<'a>(
    harness: &'a Harness,
    at: usize,
    prefix: &str,
) -> TestResult<Records<'a>> {
    let watch = harness.discovery(at).watch_records(prefix).await?;
    let watched = Watched::new(watch, harness.timeout()).await?;
    Ok(Records { harness, watched })
}

async fn publish(
    harness: &Harness,
    at: usize,
    key: &str,
    value: &'static str,
) -> TestResult<WriteResult> {
    Ok(harness.discovery(at).publish(key, value.into()).await?)
}

fn record(value: &'static str) -> Record {
    Record::new(Bytes::from_static(value.as_bytes()))
}

async fn publishes_replaces_and_retracts_records(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let mut watches = Vec::new();
    for observer in 0..harness.memberships().len() {
        watches.push(watch_records(harness, observer, "").await?);
    }
    let discovery = harness.discovery(0);
    for value in ["one", "one", "two", ""] {
        discovery.publish("key", value.into()).await?;
        for records in &mut watches {
            records.wait_for_value(0, "key", value).await?;
        }
    }
    for _ in 0..2 {
        discovery.retract("key").await?;
    }
    discovery.retract("never/there").await?;
    for records in &mut watches {
        records.wait_for(0, "key", None).await?;
    }
    Ok(())
}

async fn acknowledged_records_are_visible_at_once(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let result = publish(harness, 0, "key", "one").await?;
    let unacknowledged = result.unacknowledged;
    for observer in 0..harness.memberships().len() {
        let records = watch_records(harness, observer, "").await?;
        let found = records
            .watched
            .set
            .get(&(node_addr(harness, 0), "key".to_owned()));
        ensure!(
            unacknowledged.contains(&node_addr(harness, observer)) || found == Some(&record("one")),
            "node {observer} acknowledged the record but has {found:?}"
        );
    }
    Ok(())
}

async fn watches_records_by_prefix(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    publish(harness, 0, "claim/a", "0").await?;
    publish(harness, 1, "claim/a", "1").await?;
    let mut records = watch_records(harness, 0, "claim/").await?;
    publish(harness, 1, "other", "1").await?;
    publish(harness, 0, "claim/b", "0").await?;
    publish(harness, 1, "claim/c", "1").await?;
    records.wait_for_value(0, "claim/a", "0").await?;
    records.wait_for_value(1, "claim/a", "1").await?;
    records.wait_for_value(0, "claim/b", "0").await?;
    records.wait_for_value(1, "claim/c", "1").await?;
    expect_eq("watched records", records.watched.set.len(), 4)?;
    // A node can delete only its own records.
    harness.discovery(1).retract("claim/a").await?;
    records.wait_for(1, "claim/a", None).await?;
    records.wait_for_value(0, "claim/a", "0").await
}

async fn rejects_invalid_records(harness: &Harness) -> TestResult {
    const LONGEST_VALUE: usize = 16 * 1024;
    const LONGEST_KEY: usize = 128;
    start_all(harness).await?;
    let discovery = harness.discovery(0);
    let value = |length: usize| Bytes::from(vec![7; length]);
    let key = |length: usize| "k".repeat(length);

    discovery
        .publish(&key(LONGEST_KEY), value(LONGEST_VALUE))
        .await?;
    let mut records = watch_records(harness, 1, "").await?;
    let longest = Record::new(value(LONGEST_VALUE));
    records
        .wait_for(0, &key(LONGEST_KEY), Some(longest))
        .await?;
    // Container names can contain upper-case letters.
    for good in ["claim/10.1.0.5/w1", "claim/10.1.0.5/Shop_web.1"] {
        discovery.publish(good, value(1)).await?;
    }

    let too_long = discovery.publish("key", value(LONGEST_VALUE + 1)).await;
    expect_error("publish with 16 KiB and one byte", too_long, InvalidInput)?;
    for bad in ["", "/", "a//b", "a/", "/a", "a b", &key(LONGEST_KEY + 1)] {
        let result = discovery.publish(bad, value(1)).await;
        expect_error(
            &format!("publish with the key {bad:?}"),
            result,
            InvalidInput,
        )?;
    }
    Ok(())
}

async fn suspends_the_records_of_a_dead_node(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    publish(harness, 0, "key", "one").await?;
    let mut records = watch_records(harness, 1, "").await?;
    records.wait_for_value(0, "key", "one").await?;
    harness.kill(0).await;
    records
        .wait_for(0, "key", Some(record("one").suspended(true)))
        .await?;
    harness.restart(0).await;
    start_node(harness, 0).await?;
    publish(harness, 0, "key", "two").await?;
    records.wait_for_value(0, "key", "two").await?;
    harness.discovery(0).leave(Duration::from_secs(5)).await?;
    records.wait_for(0, "key", None).await
}

async fn changes_records_after_cancelled_calls(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let discovery = harness.discovery(0);
    let mut records = watch_records(harness, 1, "").await?;
    for polls in POLLS_BEFORE_DROP {
        poll_then_drop(discovery.publish("key", "one".into()), polls).await;
        discovery.publish("key", "one".into()).await?;
        records.wait_for_value(0, "key", "one").await?;
        poll_then_drop(discovery.retract("key"), polls).await;
        discovery.retract("key").await?;
        records.wait_for(0, "key", None).await?;
    }
    Ok(())
}

async fn missing_features_return_unsupported(harness: &Harness) -> TestResult {
    start_all(harness).await?;
    let discovery = harness.discovery(0);
    let capabilities = discovery.capabilities();
    if !capabilities.records {
        let published = discovery.publish("key", "one".into()).await;
        expect_error("publish", published, Unsupported)?;
        expect_error("retract", discovery.retract("key").await, Unsupported)?;
        let result = discovery.watch_records("").await;
        expect_error("watch_records", result, Unsupported)?;
    }
    if !capabilities.admission
        && let Some(entry) = harness.joining_node("200.1".parse()?, "applicant")
    {
        expect_error("admit", discovery.admit(entry).await, Unsupported)?;
    }
    Ok(())
}
