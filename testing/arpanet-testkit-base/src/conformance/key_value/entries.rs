//! Tests for reading, writing, comparing and watching entries.

use bytes::Bytes;

use super::{Harness, key, needs_cuts};
use crate::conformance::contract_test::{
    ContractTest, POLLS_BEFORE_DROP, TestResult, contract_tests, ensure, expect_eq, expect_error,
    poll_then_drop, retry_until,
};
use crate::conformance::watched::Watched;
use arpanet_core::ErrorKind::{Conflict, InvalidInput, Unavailable};
use arpanet_core::kv::Key;

pub(super) const TESTS: &[ContractTest<Harness>] = contract_tests! {
    reads_completed_writes_on_all_nodes:
        "A read returns the results of all writes that completed before it started, on any node.",
    each_put_increases_the_revision:
        "Each call increases the revision, even for the same value.",
    swaps_only_with_the_expected_revision:
        "Stores a value if the entry has the expected revision. None expects that the entry does not exist.",
    accepts_one_of_several_concurrent_swaps:
        "Conflict if the revision differs. Nothing is stored then.",
    deletes_an_entry:
        "Deletes an entry. A second call does nothing.",
    revisions_increase_after_a_deletion:
        "It increases with each change, also after the entry was deleted and created again.",
    lists_keys_by_prefix:
        "Returns all keys that start with prefix, sorted.",
    watches_entries_by_prefix:
        "Watches all entries whose keys start with prefix. The first change is a snapshot.",
    rejects_long_values:
        "InvalidInput for a value over 512 KiB.",
    continues_after_cancelled_calls:
        "If a call is cancelled, its change is made completely, not at all, or completed by the same call.",
    calls_fail_in_a_minority [needs_cuts]:
        "Without a majority of the cluster's servers, all calls return Unavailable.",
};

fn value(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}

async fn check_value(
    harness: &Harness,
    node: usize,
    key: &Key,
    expected: Option<&[u8]>,
) -> TestResult {
    let found = harness.key_value(node).get(key).await?;
    let found = found.as_ref().map(|entry| &entry.value[..]);
    expect_eq(&format!("value on node {node}"), found, expected)
}

async fn reads_completed_writes_on_all_nodes(harness: &Harness) -> TestResult {
    let key = key("a")?;
    check_value(harness, 0, &key, None).await?;
    for (node, text) in [(0, "one"), (1, "two"), (2, "")] {
        harness.key_value(node).put(&key, value(text)).await?;
        for observer in 0..harness.node_count() {
            check_value(harness, observer, &key, Some(text.as_bytes())).await?;
        }
    }
    Ok(())
}

async fn each_put_increases_the_revision(harness: &Harness) -> TestResult {
    let key = key("a")?;
    let mut last = None;
    for node in [0, 0, 1] {
        let revision = harness.key_value(node).put(&key, value("same")).await?;
        ensure!(Some(revision) > last, "{revision:?} came after {last:?}");
        let found = harness.key_value(2).get(&key).await?;
        let found = found.map(|entry| entry.revision);
        ensure!(found == Some(revision), "{revision:?} is read as {found:?}");
        last = Some(revision);
    }
    Ok(())
}

async fn swaps_only_with_the_expected_revision(harness: &Harness) -> TestResult {
    let (key, kv) = (key("a")?, harness.key_value(0));
    let first = kv.compare_and_swap(&key, None, value("one")).await?;
    let repeated = kv.compare_and_swap(&key, None, value("two")).await;
    expect_error("a swap that expects no entry", repeated, Conflict)?;
    check_value(harness, 1, &key, Some(b"one")).await?;
    let second = kv.compare_and_swap(&key, Some(first), value("two")).await?;
    let other = harness.key_value(1);
    let late = other
        .compare_and_swap(&key, Some(first), value("three"))
        .await;
    expect_error("a swap with an old revision", late, Conflict)?;
    check_value(harness, 1, &key, Some(b"two")).await?;
    kv.delete(&key).await?;
    let gone = kv.compare_and_swap(&key, Some(second), value("four")).await;
    expect_error("a swap of a deleted entry", gone, Conflict)?;
    check_value(harness, 1, &key, None).await
}

async fn accepts_one_of_several_concurrent_swaps(harness: &Harness) -> TestResult {
    let key = key("counter")?;
    let mut revision = harness.key_value(0).put(&key, value("begin")).await?;
    for _ in 0..5 {
        let backends = [0, 1, 2].map(|node| harness.key_value(node));
        let swap =
            |node: usize, text| backends[node].compare_and_swap(&key, Some(revision), value(text));
        let (a, b, c) = tokio::join!(swap(0, "a"), swap(1, "b"), swap(2, "c"));
        let mut won = Vec::new();
        for (result, text) in [(a, "a"), (b, "b"), (c, "c")] {
            match result {
                Ok(revision) => won.push((revision, text)),
                Err(error) if error.kind() == Conflict => {}
                Err(error) => return Err(error.into()),
            }
        }
        ensure!(won.len() == 1, "{} of three swaps succeeded", won.len());
        check_value(harness, 1, &key, Some(won[0].1.as_bytes())).await?;
        revision = won[0].0;
    }
    Ok(())
}

async fn deletes_an_entry(harness: &Harness) -> TestResult {
    let key = key("a")?;
    harness.key_value(0).put(&key, value("one")).await?;
    for _ in 0..2 {
        harness.key_value(1).delete(&key).await?;
        for observer in 0..harness.node_count() {
            check_value(harness, observer, &key, None).await?;
        }
    }
    Ok(())
}

async fn revisions_increase_after_a_deletion(harness: &Harness) -> TestResult {
    let (key, kv) = (key("a")?, harness.key_value(0));
    let before = kv.put(&key, value("one")).await?;
    kv.delete(&key).await?;
    let after = kv.put(&key, value("one")).await?;
    ensure!(
        after > before,
        "the revision was {before:?}, and {after:?} after a deletion"
    );
    Ok(())
}

async fn lists_keys_by_prefix(harness: &Harness) -> TestResult {
    for name in ["b", "a/2", "a/1", "ab"] {
        harness.key_value(0).put(&key(name)?, value("one")).await?;
    }
    for (prefix, expected) in [
        ("", &["a/1", "a/2", "ab", "b"][..]),
        ("a", &["a/1", "a/2", "ab"]),
        ("a/", &["a/1", "a/2"]),
        ("c", &[]),
    ] {
        let prefix = format!("conformance/{prefix}");
        let found = harness.key_value(1).list(&prefix).await?;
        let mut keys = Vec::new();
        for name in expected {
            keys.push(key(name)?);
        }
        ensure!(found == keys, "{prefix:?} lists {found:?}");
    }
    Ok(())
}

async fn watches_entries_by_prefix(harness: &Harness) -> TestResult {
    let kv = harness.key_value(0);
    kv.put(&key("a/1")?, value("one")).await?;
    kv.put(&key("b")?, value("other")).await?;
    for observer in 0..harness.node_count() {
        let watch = harness.key_value(observer).watch("conformance/a/").await?;
        let mut watched = Watched::new(watch, harness.timeout()).await?;
        let mut wait_for = async |entries: &[(&str, &'static str)]| {
            let mut expected = Vec::new();
            for (name, text) in entries {
                expected.push((key(name)?, value(text)));
            }
            retry_until(harness.timeout(), async || {
                let found = watched.update().clone().into_iter();
                let found: Vec<_> = found.map(|(key, entry)| (key, entry.value)).collect();
                expect_eq("watched entries", &found, &expected)
            })
            .await
        };
        wait_for(&[("a/1", "one")]).await?;
        kv.put(&key("a/2")?, value("two")).await?;
        kv.put(&key("b")?, value("another")).await?;
        wait_for(&[("a/1", "one"), ("a/2", "two")]).await?;
        kv.put(&key("a/2")?, value("three")).await?;
        wait_for(&[("a/1", "one"), ("a/2", "three")]).await?;
        kv.delete(&key("a/2")?).await?;
        wait_for(&[("a/1", "one")]).await?;
    }
    Ok(())
}

async fn rejects_long_values(harness: &Harness) -> TestResult {
    const LONGEST: usize = 512 * 1024;
    let (key, kv) = (key("long")?, harness.key_value(0));
    let longest = Bytes::from(vec![7; LONGEST]);
    kv.put(&key, longest.clone()).await?;
    check_value(harness, 1, &key, Some(&longest)).await?;
    let longer = Bytes::from(vec![7; LONGEST + 1]);
    let result = kv.put(&key, longer).await;
    expect_error("put with a longer value", result, InvalidInput).map(drop)
}

async fn continues_after_cancelled_calls(harness: &Harness) -> TestResult {
    let kv = harness.key_value(0);
    for polls in POLLS_BEFORE_DROP {
        let key = key("a")?;
        poll_then_drop(kv.put(&key, value("one")), polls).await;
        kv.put(&key, value("one")).await?;
        check_value(harness, 1, &key, Some(b"one")).await?;
        poll_then_drop(kv.delete(&key), polls).await;
        kv.delete(&key).await?;
        check_value(harness, 1, &key, None).await?;
    }
    Ok(())
}

async fn calls_fail_in_a_minority(harness: &Harness) -> TestResult {
    let key = key("a")?;
    harness.key_value(0).put(&key, value("before")).await?;
    harness.cut(0).await;
    retry_until(harness.timeout(), async || {
        let kv = harness.key_value(0);
        expect_error("get", kv.get(&key).await, Unavailable)?;
        expect_error("put", kv.put(&key, value("minority")).await, Unavailable)?;
        expect_error("delete", kv.delete(&key).await, Unavailable)?;
        expect_error("list", kv.list("").await, Unavailable)?;
        let session = kv.open_session(harness.min_session_ttl()).await;
        expect_error("open_session", session, Unavailable).map(drop)
    })
    .await?;
    retry_until(harness.timeout(), async || {
        harness.key_value(1).put(&key, value("majority")).await?;
        Ok(())
    })
    .await?;
    harness.heal(0).await;
    retry_until(harness.timeout(), async || {
        check_value(harness, 0, &key, Some(b"majority")).await
    })
    .await
}
