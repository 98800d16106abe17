//! A store that blocks. The node continues to work.

use std::sync::Arc;
use std::time::Duration;

use arpanet_core::admission::{Membership, MembershipStore};
use arpanet_core::roster::Role;
use arpanet_core::runtime::Runtime;
use arpanet_core::{Error, ErrorKind, Result};
use arpanet_testkit::simulation::{MemoryStore, World};
use async_trait::async_trait;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::simulated::fixtures::{boot, builder, join, net, stored, web};

/// A store that blocks while `open` is false. Saving fails after its sender is dropped.
#[derive(Debug)]
struct BlockingStore {
    store: MemoryStore,
    open: watch::Receiver<bool>,
}

impl BlockingStore {
    async fn wait_until_open(&self) {
        let mut open = self.open.clone();
        open.wait_for(|open| *open).await.unwrap();
    }
}

#[async_trait]
impl MembershipStore for BlockingStore {
    async fn save(&self, membership: &Membership) -> Result<()> {
        let full = |_| Error::new(ErrorKind::Exhausted, "the disk is full");
        self.open.has_changed().map_err(full)?;
        self.wait_until_open().await;
        self.store.save(membership).await
    }

    async fn clear(&self) -> Result<()> {
        self.wait_until_open().await;
        self.store.clear().await
    }
}

#[tokio::test(start_paused = true)]
async fn a_blocked_store_does_not_block_the_node() {
    let world = World::new(3);
    let open = watch::Sender::new(true);
    let store = Arc::new(BlockingStore {
        store: world.store("0.1"),
        open: open.subscribe(),
    });
    let builder = builder(&world, "0.1").runtime(Arc::new(world.runtime("0.1")));
    let cluster = boot(&world, builder.store(store).build().unwrap()).await;
    let stored = || stored(&world, "0.1");
    let before = stored();

    open.send_replace(false);
    let limit = Duration::from_secs(10);
    for name in ["w1", "w2"] {
        let spec = web(name);
        timeout(limit, cluster.run(&spec)).await.unwrap().unwrap();
        world.settle().await;
    }
    assert_eq!(world.lookup("0.1", "web").len(), 2);
    let current = timeout(limit, cluster.membership()).await.unwrap().unwrap();
    assert_ne!(current.ipam, before.ipam);
    assert_eq!(stored(), before);

    // Changes made during the block are stored together.
    open.send_replace(true);
    world.settle().await;
    assert_eq!(stored(), cluster.membership().await.unwrap());

    open.send_replace(false);
    cluster.remove(&"w1".parse().unwrap()).await.unwrap();
    timeout(limit, cluster.stop()).await.unwrap().unwrap();
    // The write that `stop` has not waited for ends before the next start stores anything.
    open.send_replace(true);
    cluster.resume(stored()).await.unwrap();
    world.settle().await;
    assert_eq!(stored(), cluster.membership().await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn an_external_container_gets_its_address_after_a_slow_store_or_without_a_blocked_one() {
    let world = World::new(3);
    let open = watch::Sender::new(true);
    let store = Arc::new(BlockingStore {
        store: world.store("0.1"),
        open: open.subscribe(),
    });
    let builder = builder(&world, "0.1").runtime(Arc::new(world.runtime("0.1")));
    let _cluster = boot(&world, builder.store(store).build().unwrap()).await;
    world.start_external("0.1", &web("w1")).unwrap();
    world.settle().await;

    // A node that is killed now, and starts before its engine, knows only the stored addresses.
    open.send_replace(false);
    let name = world.start_external("0.1", &web("w2")).unwrap().name;
    sleep(Duration::from_millis(500)).await;
    let container = world.runtime("0.1").inspect(&name).await.unwrap();
    assert_eq!(container.spec.labels.get("arpanet.addresses"), None);
    sleep(Duration::from_secs(1)).await;
    world.settle().await;
    assert_eq!(world.lookup("0.1", "web").len(), 2);
}

#[tokio::test(start_paused = true)]
async fn reports_why_addresses_cannot_be_requested() {
    let world = World::new(3);
    let _owner = boot(&world, world.cluster("0.1")).await;
    let open = watch::Sender::new(true);
    let store = Arc::new(BlockingStore {
        store: world.store("0.2"),
        open: open.subscribe(),
    });
    let node = builder(&world, "0.2").store(store).build().unwrap();
    join(&world, &node, Role::Server, "Apples").await.unwrap();
    world.settle().await;
    drop(open);
    let error = node.plumbing().reserve(net(), None).await.unwrap_err();
    assert!(
        error.message_with_causes().contains("disk is full"),
        "{error}"
    );
}
