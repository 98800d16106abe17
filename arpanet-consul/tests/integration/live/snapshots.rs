//! Snapshots of Consul's data.

use arpanet_consul::{restore_snapshot, save_snapshot};
use arpanet_core::ErrorKind;
use arpanet_core::kv::KeyValue;
use arpanet_testkit::waiting::wait_for;

use crate::consul_cluster::{ConsulCluster, TEST_TIMEOUT};
use crate::live::store;

#[arpanet_live::needs(consul)]
#[tokio::test(flavor = "multi_thread")]
async fn restores_a_snapshot() {
    let cluster = ConsulCluster::servers(3).await;
    let kv = store(&cluster, 1);
    let (existing, added) = ("paas/kept".parse().unwrap(), "paas/later".parse().unwrap());
    let old_revision = kv.put(&existing, "one".into()).await.unwrap();
    let config = cluster.agents[1].client_config();
    let snapshot = save_snapshot(&config).await.unwrap();
    let mut watch = kv.watch("paas/").await.unwrap();
    watch.next().await;
    let new_revision = kv.put(&existing, "two".into()).await.unwrap();
    kv.put(&added, "new".into()).await.unwrap();
    // Consul ends only the queries that wait during the restore. A watch between two queries notices it after a minute.
    let mut reported = std::collections::BTreeMap::new();
    while !reported.contains_key(&added) {
        watch.next().await.unwrap().apply_to(&mut reported);
    }
    // This request follows the next query of the watch.
    kv.get(&added).await.unwrap();

    let started = std::time::Instant::now();
    restore_snapshot(&config, snapshot).await.unwrap();
    wait_for("the snapshot is restored", TEST_TIMEOUT, async || {
        let entry = kv.get(&existing).await.ok()??;
        (entry.value == "one" && kv.get(&added).await.ok()?.is_none()).then_some(())
    })
    .await;
    // A compare-and-swap with a newer revision fails, and a watch reports the restored state although the index went
    // backwards.
    assert!(new_revision > old_revision);
    let error = kv
        .compare_and_swap(&existing, Some(new_revision), "three".into())
        .await;
    assert_eq!(error.unwrap_err().kind(), ErrorKind::Conflict);
    let mut entries = std::collections::BTreeMap::new();
    wait_for(
        "the watch reports the restored state",
        TEST_TIMEOUT,
        async || {
            while let Some(Some(change)) = watch.try_next() {
                match change {
                    arpanet_core::watch::Change::Upsert(key, entry) => {
                        entries.insert(key, entry.value);
                    }
                    arpanet_core::watch::Change::Removed(key) => {
                        entries.remove(&key);
                    }
                    _ => {}
                }
            }
            (entries.len() == 1 && entries[&existing] == "one").then_some(())
        },
    )
    .await;
    // The watch must not wait for the timeout of its query, a minute.
    assert!(started.elapsed().as_secs() < 45, "{:?}", started.elapsed());
}
