//! Calls that wait until another node grants addresses.

use std::time::Duration;

use arpanet_core::ErrorKind;
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::simulated::fixtures::{name, net, request, three_nodes, web, web_in};

#[tokio::test(start_paused = true)]
async fn waiting_for_an_unreachable_owner_does_not_block_other_networks() {
    let (world, [_owner, node, _client]) = three_nodes().await;
    node.run(&web("w1")).await.unwrap();
    world.cut("0.1");
    world.settle().await;
    let (w1, unowned) = (name("w1"), "10.2.0.0/16");
    let attach = node.attach(&w1, request(unowned));
    let reserve = node.plumbing().reserve(unowned.parse().unwrap(), None);
    let other_changes = async {
        world.start_external("0.2", &web("w2")).unwrap();
        let limit = Duration::from_secs(1);
        tokio::time::timeout(limit, node.plumbing().reserve(net(), None))
            .await
            .unwrap()
            .unwrap();
        sleep(2 * limit).await;
        assert_eq!(world.lookup("0.2", "web").len(), 2);
    };
    let (attach, reserve, ()) = tokio::join!(attach, reserve, other_changes);
    assert_eq!(attach.unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!(reserve.unwrap_err().kind(), ErrorKind::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn concurrent_calls_request_more_when_a_grant_is_used_up() {
    let (_world, [_owner, node, _client]) = three_nodes().await;
    // Each grant has 4 of the 29 addresses.
    let run = async |number| {
        node.run(&web_in(&format!("w{number}"), "10.2.0.0/27"))
            .await
    };
    for result in join_all((0..20).map(run)).await {
        result.unwrap();
    }
    let reserve = |_| {
        node.plumbing()
            .reserve("10.3.0.0/27".parse().unwrap(), None)
    };
    for result in join_all((0..20).map(reserve)).await {
        result.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn assigns_addresses_of_unused_networks_after_the_boot_node_is_removed() {
    let (world, [_owner, server, client]) = three_nodes().await;
    world.power_off("0.1");
    world.settle().await;
    server
        .discovery()
        .remove_member("0.1".parse().unwrap())
        .await
        .unwrap();
    let (first, second) = (web_in("w1", "10.240.9.0/24"), web_in("w2", "10.77.0.0/16"));
    let (first, second) = tokio::join!(server.run(&first), async {
        sleep(Duration::from_millis(100)).await;
        client.run(&second).await
    });
    first.unwrap();
    second.unwrap();
}
