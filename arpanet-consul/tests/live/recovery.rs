//! Runs the shell blocks of RECOVERY.md in their order.

use arpanet_core::kv::KeyValue;
use arpanet_core::{Discovery, ErrorKind};

use crate::consul_cluster::{ConsulCluster, wait_for, wait_until};
use crate::{consul_cluster, lookup_ids, register_web, require_consul, started, store};

const PAGE: &str = include_str!("../../../RECOVERY.md");

/// Returns a shell block of RECOVERY.md.
fn block(name: &str) -> &'static str {
    let begin = format!("```sh {name}\n");
    let (_, rest) = PAGE
        .split_once(&begin)
        .unwrap_or_else(|| panic!("no block {name}"));
    rest.split_once("```").unwrap().0
}

#[tokio::test(flavor = "multi_thread")]
async fn replaces_two_lost_servers_of_three() {
    require_consul!();
    let cluster = ConsulCluster::servers(3).await;
    let backends = started(&cluster, 3, |_| {}).await;
    let key = "paas/state".parse().unwrap();
    let remaining_server = &cluster.agents[0];
    let kv = store(&cluster, 0);
    kv.put(&key, "kept".into()).await.unwrap();
    register_web(&backends[0], 0, "w1").await;
    wait_until("the remaining server has the entry", || {
        remaining_server.get("/v1/kv/paas/state?stale").is_some()
    })
    .await;
    for lost_server in [1, 2] {
        backends[lost_server].stop().await.unwrap();
        cluster.agents[lost_server].wipe();
    }
    wait_until("there is no leader", || remaining_server.leader().is_none()).await;

    remaining_server.shell(block("last-state"));
    remaining_server.kill();
    remaining_server.shell(block("alone"));
    remaining_server.start();
    cluster.wait_until_ready().await;
    let peers = remaining_server.shell(block("leads"));
    assert!(
        peers.contains("leader") && peers.lines().count() == 2,
        "{peers}"
    );
    let entry = wait_for("the store responds", async || kv.get(&key).await.ok()).await;
    assert_eq!(&entry.unwrap().value[..], b"kept");
    remaining_server.shell(block("forget"));

    cluster.start_all().await;
    wait_until("all three servers are voters", || {
        // The command can fail while the leader changes.
        let peers = remaining_server.try_shell(block("whole")).stdout;
        let peers = String::from_utf8_lossy(&peers);
        peers.matches(" true ").count() == 3
    })
    .await;
    // The data survives, also on the new servers, and without the old one.
    assert_eq!(lookup_ids(&backends[0], "web").await.unwrap(), ["w1"]);
    remaining_server.kill();
    cluster.leader().await;
    let entry = wait_for("the new servers respond", async || {
        store(&cluster, 1).get(&key).await.ok()
    })
    .await;
    assert_eq!(&entry.unwrap().value[..], b"kept");
}

#[tokio::test(flavor = "multi_thread")]
async fn restores_a_snapshot() {
    require_consul!();
    let cluster = ConsulCluster::servers(3).await;
    let kv = store(&cluster, 1);
    let (existing, added) = ("paas/kept".parse().unwrap(), "paas/later".parse().unwrap());
    let old_revision = kv.put(&existing, "one".into()).await.unwrap();
    let output = cluster.agents[1].shell(block("snapshot"));
    assert!(output.contains("verified snapshot"), "{output}");
    let mut watch = kv.watch("paas/").await.unwrap();
    watch.next().await;
    let new_revision = kv.put(&existing, "two".into()).await.unwrap();
    kv.put(&added, "new".into()).await.unwrap();

    let started = std::time::Instant::now();
    cluster.agents[1].shell(block("restore"));
    wait_for("the snapshot is restored", async || {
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
    wait_for("the watch reports the restored state", async || {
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
    })
    .await;
    // The watch must not wait for the timeout of its query, a minute.
    assert!(started.elapsed().as_secs() < 45, "{:?}", started.elapsed());
}
