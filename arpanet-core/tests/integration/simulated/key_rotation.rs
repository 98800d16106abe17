//! Rotation of the cluster key and the password, with simulated layers.

use arpanet_core::ErrorKind;
use arpanet_core::roster::Role;
use arpanet_testkit::simulation::World;

use crate::simulated::fixtures::{password, seed, stored, three_nodes};

const NODES: [&str; 3] = ["0.1", "0.2", "0.3"];

/// Waits until background tasks have stored and applied the changes.
async fn settle(world: &World) {
    world.settle().await;
    tokio::time::sleep(std::time::Duration::from_secs(3)).await;
    world.settle().await;
}

#[tokio::test(start_paused = true)]
async fn every_node_stores_a_rotated_key() {
    let (world, nodes) = three_nodes().await;
    let before = stored(&world, "0.1").key;
    let result = nodes[1].rekey().await.unwrap();
    assert!(result.unacknowledged.is_empty(), "{result:?}");
    // The node that rotates the key stores it before the call returns.
    let key = stored(&world, "0.2").key;
    assert!(key.precedence() > before.precedence());
    settle(&world).await;
    for (at, node) in NODES.into_iter().zip(&nodes) {
        assert_eq!(stored(&world, at).key, key, "at {at}");
        assert_eq!(node.membership().await.unwrap(), stored(&world, at));
    }
    nodes[2].stop().await.unwrap();
    nodes[2].resume(stored(&world, "0.3")).await.unwrap();
    settle(&world).await;
    assert_eq!(stored(&world, "0.3").key, key);
}

#[tokio::test(start_paused = true)]
async fn only_running_servers_can_rotate_the_key() {
    let (_world, nodes) = three_nodes().await;
    let error = nodes[2].rekey().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PermissionDenied);
    assert_eq!(error.hint(), Some("do it on a boot or server node"));
    let error = nodes[2].change_password(&password("Pears")).await;
    assert_eq!(error.unwrap_err().kind(), ErrorKind::PermissionDenied);
    nodes[0].stop().await.unwrap();
    let error = nodes[0].rekey().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn a_changed_password_applies_on_every_node() {
    let (world, nodes) = three_nodes().await;
    nodes[0].change_password(&password("Pears")).await.unwrap();
    settle(&world).await;
    assert!(stored(&world, "0.2").password_verifier.is_some());
    assert!(
        stored(&world, "0.3").password_verifier.is_none(),
        "a client can't admit"
    );
    // A restarted node accepts the new password, too.
    nodes[1].stop().await.unwrap();
    nodes[1].resume(stored(&world, "0.2")).await.unwrap();
    for (at, new) in [("0.1", "0.4"), ("0.2", "0.5")] {
        let joiner = world.cluster(new);
        let result = joiner
            .join(&password("Apples"), Role::Server, seed(&world, at), false)
            .await;
        assert_eq!(result.unwrap_err().kind(), ErrorKind::Unauthenticated);
        joiner
            .join(&password("Pears"), Role::Server, seed(&world, at), false)
            .await
            .unwrap();
        assert_eq!(stored(&world, new).key, stored(&world, at).key);
        // The new member can admit others with the new password.
        let next = world.cluster(format!("{new}0").as_str());
        next.join(&password("Pears"), Role::Client, seed(&world, new), false)
            .await
            .unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn decommissioning_a_node_rotates_the_key() {
    let (world, nodes) = three_nodes().await;
    let before = stored(&world, "0.3").key;
    nodes[2].decommission().await.unwrap();
    settle(&world).await;
    let key = stored(&world, "0.1").key;
    assert!(key.precedence() > before.precedence());
    assert_eq!(stored(&world, "0.2").key, key);
}
