//! Admission, removal and the state file, over UDP on loopback.

use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use arpanet_core::ErrorKind;
use arpanet_core::discovery::Discovery;
use arpanet_core::discovery::MemberState::{Alive, Down};
use arpanet_core::roster::Roster;

use crate::loopback::{LoopbackNode, entry, three_nodes, with_timeout};
use crate::nodes::addr;

#[tokio::test]
async fn admits_nodes_one_by_one() {
    let nodes = [1, 2, 3].map(LoopbackNode::new);
    nodes[0].start(&Roster::from_iter([nodes[0].entry()])).await;
    for node in &nodes[1..] {
        let seed = &nodes[0].discovery;
        seed.admit(node.entry()).await.unwrap();
        seed.admit(node.entry()).await.unwrap();
        node.start(&seed.roster().await.unwrap()).await;
        node.wait_for_state(1, Some(Alive)).await;
    }
    let roster = nodes[0].discovery.roster().await.unwrap();
    for node in &nodes {
        node.wait_for_members("all alive", |members| {
            members.len() == 3
                && members
                    .values()
                    .all(|member| member.state == Alive && member.reachable)
        })
        .await;
        assert_eq!(node.discovery.roster().await.unwrap(), roster);
    }
}

#[tokio::test]
async fn rejects_an_address_or_name_in_use() {
    let [one, two, three] = three_nodes().await;
    let at = (Ipv4Addr::LOCALHOST, 9).into();
    let mut new_entry = entry(9, at);
    new_entry.node = addr(2);
    let error = one.discovery.admit(new_entry).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::AlreadyExists);
    assert!(error.to_string().contains("node2"), "{error}");
    let mut new_entry = entry(9, at);
    new_entry.name = "node3".parse().unwrap();
    let error = two.discovery.admit(new_entry).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::AlreadyExists);
    assert!(error.to_string().contains("0.3"), "{error}");
    // Clients can't admit others.
    let error = three.discovery.admit(entry(9, at)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PermissionDenied);
    assert_eq!(one.discovery.roster().await.unwrap().holders().count(), 3);
}

#[tokio::test]
async fn two_seeds_never_admit_two_nodes_to_one_address() {
    let [one, two, _three] = three_nodes().await;
    let at = (Ipv4Addr::LOCALHOST, 9).into();
    let mut conflicting_entries = [entry(8, at), entry(9, at)];
    conflicting_entries
        .iter_mut()
        .for_each(|conflicting| conflicting.node = addr(7));
    let [first, second] = conflicting_entries.clone();
    let (first, second) = tokio::join!(one.discovery.admit(first), two.discovery.admit(second));
    // Both admissions may fail, but only one can succeed.
    assert!(first.is_err() || second.is_err());
    for error in [first.err(), second.err()].into_iter().flatten() {
        assert!(
            matches!(error.kind(), ErrorKind::Conflict | ErrorKind::AlreadyExists),
            "{error}"
        );
    }
    let rosters = [
        one.discovery.roster().await.unwrap(),
        two.discovery.roster().await.unwrap(),
    ];
    assert_eq!(rosters[0].holder(addr(7)), rosters[1].holder(addr(7)));
}

#[tokio::test]
async fn removes_only_dead_nodes_and_rejects_their_return() {
    let [one, two, three] = three_nodes().await;
    let web = three.instance("w1", "web");
    three.discovery.register(web).await.unwrap();
    let error = one.discovery.remove_member(addr(3)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict);
    let error = one.discovery.remove_member(addr(77)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound);

    three.discovery.stop().await.unwrap();
    one.wait_for_state(3, Some(Down)).await;
    one.discovery.remove_member(addr(3)).await.unwrap();
    one.discovery.remove_member(addr(3)).await.unwrap();
    for node in [&one, &two] {
        node.wait_for_state(3, None).await;
        node.wait_for_instances("removed", |seen| seen.is_empty())
            .await;
    }
    // The removed node returns with its old state. It is rejected and learns the reason.
    let before: Roster = [&one, &two, &three]
        .map(LoopbackNode::entry)
        .into_iter()
        .collect();
    let membership = three.membership(before);
    let rejected = async {
        match three.discovery.start(&membership).await {
            Err(error) => error,
            Ok(()) => loop {
                if let Err(error) = three.discovery.members().await {
                    return error;
                }
                tokio::task::yield_now().await;
            },
        }
    };
    let error = with_timeout("rejected", rejected).await;
    assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
    assert_eq!(one.discovery.members().await.unwrap().len(), 2);

    // The address is free for another node.
    let other = LoopbackNode::new(9);
    let mut entry = other.entry();
    entry.node = addr(3);
    entry.generation = 3;
    one.discovery.admit(entry.clone()).await.unwrap();
    let roster = two.discovery.roster().await.unwrap();
    assert_eq!(roster.holder(addr(3)), Some(&entry));
}

#[tokio::test]
async fn a_node_can_remove_itself() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("gossip.json");
    let [one, two, _three] = three_nodes().await;
    let leaver = LoopbackNode::with_state_file(4, Some(&file));
    one.discovery.admit(leaver.entry()).await.unwrap();
    leaver.start(&one.discovery.roster().await.unwrap()).await;
    let web = leaver.instance("w1", "web");
    leaver.discovery.register(web).await.unwrap();
    two.wait_for_instances("registered", |seen| !seen.is_empty())
        .await;
    leaver.discovery.remove_member(addr(4)).await.unwrap();
    leaver.discovery.remove_member(addr(4)).await.unwrap();
    leaver
        .discovery
        .leave(Duration::from_secs(2))
        .await
        .unwrap();
    for node in [&one, &two] {
        node.wait_for_state(4, None).await;
        node.wait_for_instances("removed", |seen| seen.is_empty())
            .await;
        let roster = node.discovery.roster().await.unwrap();
        assert!(roster.entry(addr(4)).unwrap().removed);
    }
    assert!(!file.exists());
}

#[tokio::test]
async fn finds_moved_members_from_the_state_file_after_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("state/gossip.json");
    let one = LoopbackNode::new(1);
    let two = LoopbackNode::with_state_file(2, Some(&file));
    let before: Roster = [&one, &two].map(LoopbackNode::entry).into_iter().collect();
    one.start(&before).await;
    two.start(&before).await;
    two.wait_for_state(1, Some(Alive)).await;

    // Node 1 moves. Node 2 learns its new endpoint and is stopped.
    one.discovery.stop().await.unwrap();
    drop(one);
    let moved = LoopbackNode::new(1);
    let at = moved.at;
    moved.start(&before).await;
    two.wait_for_members("moved", |members| {
        let member = &members[&addr(1)];
        member.state == Alive && member.endpoint == Some(at)
    })
    .await;
    two.discovery.stop().await.unwrap();
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    moved.wait_for_state(2, Some(Down)).await;

    // Both nodes have new endpoints now. Only the state file of node 2 contains that of node 1.
    let port = two.at;
    drop(two);
    let restarted = LoopbackNode::with_state_file(2, Some(&file));
    assert_ne!(restarted.at, port);
    restarted.start(&before).await;
    let members = restarted.discovery.members().await.unwrap();
    assert_eq!(members[0].endpoint, Some(at));
    moved.wait_for_state(2, Some(Alive)).await;
}

#[tokio::test]
async fn rejects_a_damaged_state_file_and_tolerates_an_unwritable_one() {
    let directory = tempfile::tempdir().unwrap();
    let damaged = directory.path().join("damaged.json");
    std::fs::write(&damaged, b"{\"layout\":1").unwrap();
    let node = LoopbackNode::with_state_file(1, Some(&damaged));
    let membership = node.membership(Roster::from_iter([node.entry()]));
    let error = node.discovery.start(&membership).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Corrupt);
    assert!(error.to_string().contains("damaged.json"), "{error}");
    assert_eq!(std::fs::read(&damaged).unwrap(), b"{\"layout\":1");
    let error = node.discovery.members().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);

    // A directory that can't be created has the same effect as a full disk.
    let nowhere = directory.path().join("link");
    std::os::unix::fs::symlink(directory.path().join("not/there"), &nowhere).unwrap();
    let node = LoopbackNode::with_state_file(1, Some(&nowhere.join("gossip.json")));
    node.start(&Roster::from_iter([node.entry()])).await;
    let web = node.instance("w1", "web");
    node.discovery.register(web).await.unwrap();
    assert_eq!(node.passing_ids("web").await, ["w1"]);
    node.discovery.stop().await.unwrap();
}
