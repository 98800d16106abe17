//! Rollback of a failed startup. Each call fails once.

use arpanet_core::admission::NodeInfo;
use arpanet_core::cluster::ClusterEvent;
use arpanet_core::roster::Role;
use arpanet_core::{ErrorKind, Result};

use crate::mocked::mocked_node::{MockedNode, local_node, membership, password, seed};

/// How the node starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StartCase {
    Boot,
    Join,
    Resume,
}

impl StartCase {
    async fn start(self, node: &MockedNode) -> Result<()> {
        match self {
            Self::Boot => node.cluster.boot(&password()).await,
            Self::Join => {
                node.announce_seed();
                node.cluster
                    .join(&password(), Role::Server, seed(), false)
                    .await
            }
            Self::Resume => {
                let info = NodeInfo::new(local_node(), "n2".parse().unwrap(), Role::Server);
                node.cluster.resume(membership(&info)).await
            }
        }
    }

    /// Returns the calls that roll back `call`, whether it succeeded or failed.
    ///
    /// Leaving removes registrations and records, and resetting the overlay removes addresses. A resuming node keeps its
    /// stored membership.
    fn rollback_calls(self, call: &str) -> &'static [&'static str] {
        match (call, self) {
            ("admission.serve", _) => &["admission.stop"],
            ("docker.start", _) => &["docker.stop"],
            ("dns.start", _) => &["dns.stop"],
            ("discovery.start", Self::Resume) => &["discovery.stop"],
            ("discovery.start", _) => &["discovery.remove_member 0.2", "discovery.leave"],
            ("overlay.launch", Self::Resume) => &["overlay.stop"],
            ("overlay.launch", _) => &["overlay.reset"],
            ("store.save", Self::Boot | Self::Join) => &["store.clear"],
            _ => &[],
        }
    }

    fn expected_rollback(self, calls: &[String]) -> Vec<String> {
        let started = calls.iter().position(|call| call == "discovery.start");
        // Until discovery has started, only the seed knows the node, so the seed withdraws the admission.
        let is_up = started.is_some_and(|at| at + 1 < calls.len());
        let rollback = calls.iter().rev().flat_map(|call| match call.as_str() {
            "store.save" if self == Self::Join && !is_up => &["admission.withdraw", "store.clear"],
            call => self.rollback_calls(call),
        });
        rollback.map(|call| (*call).to_owned()).collect()
    }
}

/// Whether startup continues if this call fails. The reconciler retries it.
fn is_retried(call: &str) -> bool {
    [
        "discovery.roster",
        "discovery.publish range-requests",
        "overlay.attached",
        "overlay.connect",
    ]
    .iter()
    .any(|name| call.starts_with(name))
}

async fn calls_of(mode: StartCase) -> Vec<String> {
    let node = MockedNode::new();
    mode.start(&node).await.unwrap();
    node.log.calls()
}

async fn check_rollback(mode: StartCase) {
    let calls = calls_of(mode).await;
    assert!(calls.len() > 15, "{calls:?}");
    for (number, call) in calls.iter().enumerate() {
        // Startup waits for the connection to the seed. A resuming node continues without storing its membership.
        if is_retried(call) || (mode == StartCase::Resume && call == "store.save") {
            continue;
        }
        // Either only this call fails, or all further ones fail, too.
        for failing in [number..number + 1, number..usize::MAX] {
            let node = MockedNode::new();
            node.log.reset(failing.clone());
            let error = mode.start(&node).await.unwrap_err();
            let tried = calls[..=number].to_vec();
            assert_eq!(
                node.log.calls(),
                [tried.clone(), mode.expected_rollback(&tried)].concat(),
                "{mode:?} when {call} fails ({failing:?})"
            );
            // The message names the failed step, and the error keeps its kind and cause.
            assert!(error.to_string().starts_with("could not "), "{error}");
            assert_eq!(error.kind(), ErrorKind::Exhausted);
            let cause = std::error::Error::source(&error).unwrap().to_string();
            assert_eq!(cause, format!("{call} fails"));
            assert!(node.cluster.membership().await.is_none());

            // No background task continues, and the next start repeats all calls.
            node.log.reset(0..0);
            tokio::time::sleep(std::time::Duration::from_secs(60)).await;
            assert!(node.log.calls().is_empty(), "{:?}", node.log.calls());
            mode.start(&node).await.unwrap();
            assert_eq!(node.log.calls(), calls, "again after {call} had failed");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn rolls_back_a_failed_boot() {
    check_rollback(StartCase::Boot).await;
}

#[tokio::test(start_paused = true)]
async fn rolls_back_a_failed_join() {
    check_rollback(StartCase::Join).await;
}

#[tokio::test(start_paused = true)]
async fn rolls_back_a_failed_resume() {
    check_rollback(StartCase::Resume).await;
}

#[tokio::test(start_paused = true)]
async fn retries_failed_reconciliations() {
    for mode in [StartCase::Boot, StartCase::Join, StartCase::Resume] {
        let calls = calls_of(mode).await;
        let numbers: Vec<usize> = (0..calls.len())
            .filter(|number| is_retried(&calls[*number]))
            .collect();
        assert!(!numbers.is_empty());
        for number in numbers {
            let node = MockedNode::new();
            node.log.reset(number..number + 1);
            let mut events = node.cluster.events();
            mode.start(&node).await.unwrap();
            tokio::time::sleep(std::time::Duration::from_secs(2)).await;
            let calls_made = node.log.calls();
            let times = calls_made
                .iter()
                .filter(|call| **call == calls[number])
                .count();
            assert!(times >= 2, "{}: {calls_made:?}", calls[number]);
            if calls[number] != "discovery.roster" {
                let mut received = std::iter::from_fn(|| events.try_recv().ok());
                assert!(received.any(|event| matches!(event, ClusterEvent::Warning { .. })));
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn resumes_with_a_warning_when_the_store_fails() {
    let calls = calls_of(StartCase::Resume).await;
    let save = calls.iter().position(|call| call == "store.save").unwrap();
    let node = MockedNode::new();
    node.log.reset(save..save + 1);
    let mut events = node.cluster.events();
    StartCase::Resume.start(&node).await.unwrap();
    assert_eq!(node.log.calls(), calls);
    let has_warned = std::iter::from_fn(|| events.try_recv().ok()).any(|event| {
        matches!(event, ClusterEvent::Warning { message } if message == "could not store the membership: store.save fails")
    });
    assert!(has_warned);
    // The membership is stored by the next write.
    node.run_tasks().await;
    let saves = node.log.calls();
    assert_eq!(saves.iter().filter(|call| *call == "store.save").count(), 2);
}
