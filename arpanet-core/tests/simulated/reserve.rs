//! Reserving container addresses.

use arpanet_core::runtime::ContainerSpec;
use arpanet_core::{AppAddr, ErrorKind};

use crate::fixtures::three_nodes;

#[tokio::test(start_paused = true)]
async fn reserves_only_free_addresses() {
    let (world, [one, two, _client]) = three_nodes().await;
    let held: AppAddr = "10.1.0.5/16".parse().unwrap();
    two.run(&ContainerSpec::command(["httpd"]).addr(held))
        .await
        .unwrap();
    world.settle().await;

    let net = held.net().unwrap();
    let refused = one.reserve(net, Some(held.ip())).await.unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Conflict);
    assert!(refused.to_string().contains("0.2"), "{refused}");
    // Docker requests the address again when it restarts the container.
    assert_eq!(two.reserve(net, Some(held.ip())).await.unwrap(), held);
    let first = one.reserve(net, None).await.unwrap();
    let second = one.reserve(net, None).await.unwrap();
    assert_ne!(first, second);
    one.release(first).await.unwrap();
    assert_eq!(one.reserve(net, None).await.unwrap(), first);
    let outside = one.reserve(net, Some("10.2.0.5".parse().unwrap())).await;
    assert_eq!(outside.unwrap_err().kind(), ErrorKind::InvalidInput);

    let overlapping = one.check_no_overlap("10.1.7.0/24".parse().unwrap());
    assert_eq!(overlapping.unwrap_err().kind(), ErrorKind::Conflict);
    one.check_no_overlap(net).unwrap();
    let used = one.check_unused_by_other_nodes(net).unwrap_err();
    assert_eq!(used.kind(), ErrorKind::Conflict);
    // A reservation also counts as a use of the network.
    world.settle().await;
    two.check_unused_by_other_nodes(net).unwrap_err();
    for addr in [first, second] {
        one.release(addr).await.unwrap();
    }
    world.settle().await;
    two.check_unused_by_other_nodes(net).unwrap();
    assert!(!one.find_free_network().unwrap().overlaps(net));
}
