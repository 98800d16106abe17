//! Reserving container addresses.

use std::collections::BTreeSet;
use std::sync::Arc;

use arpanet_core::roster::Role;
use arpanet_core::runtime::ContainerSpec;
use arpanet_core::{AppAddr, ErrorKind};
use arpanet_testkit::simulation::World;

use crate::simulated::fixtures::{boot, builder_without_store, join, one_node};

#[tokio::test(start_paused = true)]
async fn reserves_only_free_addresses() {
    let world = World::new(1);
    let [one, two] = ["0.1", "0.2"].map(|at| {
        let builder = builder_without_store(&world, at).runtime(Arc::new(world.runtime(at)));
        builder.build().unwrap()
    });
    let one = boot(&world, one).await;
    join(&world, &two, Role::Server, "Apples").await.unwrap();
    world.settle().await;
    let held: AppAddr = "10.1.0.5/16".parse().unwrap();
    two.run(&ContainerSpec::command(["httpd"]).addr(held))
        .await
        .unwrap();
    world.settle().await;

    let net = held.net().unwrap();
    let refused = one
        .plumbing()
        .reserve(net, Some(held.ip()))
        .await
        .unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Conflict);
    assert!(refused.to_string().contains("0.2"), "{refused}");
    // Docker requests the address again when it restarts the container.
    assert_eq!(
        two.plumbing().reserve(net, Some(held.ip())).await.unwrap(),
        held
    );
    let first = one.plumbing().reserve(net, None).await.unwrap();
    let second = one.plumbing().reserve(net, None).await.unwrap();
    assert_ne!(first, second);
    one.plumbing().release(first).await.unwrap();
    assert_eq!(one.plumbing().reserve(net, None).await.unwrap(), first);
    let outside = one
        .plumbing()
        .reserve(net, Some("10.2.0.5".parse().unwrap()))
        .await;
    assert_eq!(outside.unwrap_err().kind(), ErrorKind::InvalidInput);

    let overlapping = one
        .plumbing()
        .check_no_overlap("10.1.7.0/24".parse().unwrap());
    assert_eq!(overlapping.unwrap_err().kind(), ErrorKind::Conflict);
    one.plumbing().check_no_overlap(net).unwrap();
    let free = one.plumbing().find_free_network(&[]).unwrap();
    assert!(!free.overlaps(net));
    assert_ne!(one.plumbing().find_free_network(&[free]).unwrap(), free);
}

#[tokio::test(start_paused = true)]
async fn assigns_every_address_once() {
    let (_world, node) = one_node().await;
    let net = "10.1.0.0/28".parse().unwrap();
    let mut used = BTreeSet::new();
    for _ in 0..13 {
        let ip = node.plumbing().reserve(net, None).await.unwrap().ip();
        assert!(net.contains(ip) && ip.octets()[3] != 1 && used.insert(ip));
    }
    let error = node.plumbing().reserve(net, None).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Exhausted);
}
