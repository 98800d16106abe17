//! The key-value store with concurrent clients and failures.

use std::time::Duration;

use arpanet_core::kv::{HeldLock, Key, KeyValue};
use arpanet_core::{Error, ErrorKind};
use arpanet_testkit::waiting::wait_for;
use bytes::Bytes;
use serde_json::json;
use tokio::task::JoinSet;

use crate::consul_cluster::{ConsulCluster, TEST_TIMEOUT};
use crate::live::store;

fn key(text: &str) -> Key {
    text.parse().unwrap()
}

#[arpanet_live::needs(consul)]
#[tokio::test(flavor = "multi_thread")]
async fn a_hundred_concurrent_writers_lose_no_update() {
    const WRITERS: usize = 100;
    let cluster = ConsulCluster::servers(3).await;
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let kv = store(&cluster, writer % 3);
        writers.spawn(async move {
            let counter = key("counter");
            loop {
                let entry = kv.get(&counter).await.unwrap();
                let count: usize = entry.as_ref().map_or(0, |entry| {
                    String::from_utf8_lossy(&entry.value).parse().unwrap()
                });
                let revision = entry.map(|entry| entry.revision);
                let next = Bytes::from((count + 1).to_string());
                match kv.compare_and_swap(&counter, revision, next).await {
                    Ok(_) => return,
                    Err(error) => assert_eq!(error.kind(), ErrorKind::Conflict, "{error}"),
                }
            }
        });
    }
    let written = tokio::time::timeout(TEST_TIMEOUT, writers.join_all()).await;
    assert!(written.is_ok(), "writers must make progress");
    let entry = store(&cluster, 2)
        .get(&key("counter"))
        .await
        .unwrap()
        .unwrap();
    assert_eq!(&entry.value[..], WRITERS.to_string().as_bytes());
}

/// Campaigns for a lock, with new sessions whenever Consul loses the old one.
async fn campaign(kv: impl KeyValue, key: Key, ttl: Duration) -> HeldLock {
    loop {
        let Ok(session) = kv.open_session(ttl).await else {
            continue;
        };
        let held = {
            let renewing = async {
                loop {
                    tokio::time::sleep(ttl / 4).await;
                    let _ = kv.renew_session(&session).await;
                }
            };
            tokio::select! {
                held = kv.campaign(&key, &session) => held,
                () = renewing => continue,
            }
        };
        match held {
            Ok(held) => return held,
            // The session was lost with the leader, or there is no leader.
            Err(error) => assert!(is_temporary(&error), "{error}"),
        }
    }
}

fn is_temporary(error: &Error) -> bool {
    error.is_retryable() || error.kind() == ErrorKind::NotFound
}

#[arpanet_live::needs(consul)]
#[tokio::test(flavor = "multi_thread")]
async fn keeps_one_lock_holder_when_the_leader_fails() {
    let cluster = ConsulCluster::with_config(3, 2, json!({})).await;
    let (lock, ttl) = (key("scheduler"), Duration::from_secs(8));
    let holder = store(&cluster, 3);
    let session = holder.open_session(ttl).await.unwrap();
    let held = holder.campaign(&lock, &session).await.unwrap();
    let mut other = tokio::spawn(campaign(store(&cluster, 4), lock.clone(), ttl));

    cluster.agents[cluster.leader().await].kill();
    // The holder renews its session for longer than the TTL, and keeps the lock.
    let end = tokio::time::Instant::now() + ttl * 3 / 2;
    let mut renewed = 0;
    while tokio::time::Instant::now() < end {
        match holder.renew_session(&session).await {
            Ok(()) => renewed += 1,
            Err(error) => assert!(error.is_retryable(), "{error}"),
        }
        let changed = tokio::time::timeout(ttl / 8, &mut other).await;
        assert!(
            changed.is_err(),
            "two sessions hold the lock: {held:?} and {changed:?}"
        );
    }
    assert!(renewed > 0);
    let current = holder.holder(&lock).await.unwrap();
    assert_eq!(current.as_ref(), Some(&held));

    cluster.agents[3].kill();
    let next_lock = tokio::time::timeout(TEST_TIMEOUT, other)
        .await
        .unwrap()
        .unwrap();
    assert!(
        next_lock.fencing_token > held.fencing_token,
        "{held:?}, then {next_lock:?}"
    );
}

#[arpanet_live::needs(consul)]
#[tokio::test(flavor = "multi_thread")]
async fn keeps_entries_when_all_servers_crash() {
    let cluster = ConsulCluster::servers(3).await;
    let kv = store(&cluster, 0);
    let mut written = Vec::new();
    for number in 0..20 {
        let (key, value) = (
            key(&format!("paas/{number}")),
            Bytes::from(number.to_string()),
        );
        let revision = kv.put(&key, value.clone()).await.unwrap();
        written.push((key, value, revision));
    }
    for agent in &cluster.agents {
        agent.kill();
    }
    let error = kv.get(&key("paas/0")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    cluster.start_all().await;
    cluster.leader().await;
    for node in 0..3 {
        let kv = store(&cluster, node);
        for (key, value, revision) in &written {
            let entry = wait_for("the store responds", TEST_TIMEOUT, async || {
                kv.get(key).await.ok()
            })
            .await;
            let entry = entry.unwrap();
            assert_eq!((&entry.value, entry.revision), (value, *revision));
        }
    }
}

#[arpanet_live::needs(consul)]
#[tokio::test(flavor = "multi_thread")]
async fn revisions_and_fencing_tokens_always_grow() {
    let cluster = ConsulCluster::servers(1).await;
    let kv = store(&cluster, 0);
    // The value exceeds Consul's limit for transactions, and the plain request does not return a revision.
    let (large_key, value) = (key("long"), Bytes::from(vec![7; 500 * 1024]));
    let first = kv.put(&large_key, value.clone()).await.unwrap();
    assert_eq!(kv.get(&large_key).await.unwrap().unwrap().revision, first);
    let conflict = kv.compare_and_swap(&large_key, None, value.clone()).await;
    assert_eq!(conflict.unwrap_err().kind(), ErrorKind::Conflict);
    let second = kv
        .compare_and_swap(&large_key, Some(first), value)
        .await
        .unwrap();
    assert!(second > first);

    let lock = key("lock");
    let session = kv.open_session(TEST_TIMEOUT).await.unwrap();
    let mut last_token = 0;
    for _ in 0..3 {
        for _ in 0..4 {
            let held = kv.try_lock(&lock, &session).await.unwrap().unwrap();
            let token = held.fencing_token;
            assert!(token > last_token, "{token} after {last_token}");
            last_token = token;
            kv.unlock(&lock, &session).await.unwrap();
        }
        cluster.agents[0]
            .request("DELETE", "/v1/kv/arpanet/locks/lock", "")
            .unwrap();
    }
}
