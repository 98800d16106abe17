//! The order of calls in a successful startup.

use arpanet_core::ErrorKind;
use arpanet_core::admission::NodeInfo;
use arpanet_core::roster::Role;

use crate::mocked::mocked_node::{MockedNode, local_node, membership, password, seed};

/// Calls of every startup after the node has obtained its membership.
const STARTUP_CALLS: [&str; 16] = [
    "store.save",
    "overlay.launch",
    "overlay.enable_address Docker",
    "overlay.enable_address Discovery",
    "discovery.start",
    "discovery.publish node",
    "discovery.publish overlay",
    "discovery.watch_members",
    "discovery.watch_records",
    "runtime.watch",
    "discovery.roster",
    "discovery.publish range-requests",
    "overlay.attached",
    "discovery.start_after_overlay",
    "dns.start",
    "docker.start",
];

/// The last calls of every startup.
const FINAL_CALLS: [&str; 2] = ["discovery.register 0.2:arpanet2", "admission.serve"];

#[tokio::test(start_paused = true)]
async fn boot() {
    let node = MockedNode::new();
    node.cluster.boot(&password()).await.unwrap();
    let first: &[&str] = &["overlay.preflight", "admission.create_cluster"];
    assert_eq!(
        node.log.calls(),
        [first, &STARTUP_CALLS, &FINAL_CALLS].concat()
    );
    let again = node.cluster.boot(&password()).await.unwrap_err();
    assert_eq!(again.kind(), ErrorKind::AlreadyExists);
}

#[tokio::test(start_paused = true)]
async fn join() {
    let node = MockedNode::new();
    node.announce_seed();
    node.cluster
        .join(&password(), Role::Server, seed(), false)
        .await
        .unwrap();
    let (watched, served) = STARTUP_CALLS.split_at(10);
    let first: &[&str] = &["overlay.preflight", "admission.join"];
    let (reconciled, subsystems) = served.split_at(3);
    assert_eq!(
        node.log.calls(),
        [
            first,
            watched,
            &["overlay.connect 0.1"],
            reconciled,
            &["overlay.wait_reachable 0.1"],
            subsystems,
            &FINAL_CALLS
        ]
        .concat()
    );
}

#[tokio::test(start_paused = true)]
async fn rejects_joining_as_a_boot_node() {
    let node = MockedNode::new();
    let joined = node
        .cluster
        .join(&password(), Role::Boot, seed(), false)
        .await;
    assert_eq!(joined.unwrap_err().kind(), ErrorKind::InvalidInput);
    assert!(node.log.calls().is_empty());
}

#[tokio::test(start_paused = true)]
async fn resume() {
    let node = MockedNode::new();
    let info = NodeInfo::new(local_node(), "n2".parse().unwrap(), Role::Server);
    node.cluster.resume(membership(&info)).await.unwrap();
    let first: &[&str] = &["overlay.preflight"];
    assert_eq!(
        node.log.calls(),
        [first, &STARTUP_CALLS, &FINAL_CALLS].concat()
    );
}
