//! Starting a container: the order of calls, and the rollback after a failed one.

use arpanet_core::runtime::ContainerSpec;

use crate::mocked::mocked_node::{MockedNode, password};

fn web() -> ContainerSpec {
    ContainerSpec::command(["httpd"])
        .named("w1".parse().unwrap())
        .addr("10.1.0.5/16".parse().unwrap())
        .service("web".parse().unwrap(), 80)
}

const CALLS: [&str; 7] = [
    "runtime.inspect w1",
    "runtime.create w1",
    // The container has its address before its command starts.
    "discovery.publish claim/10.1.0.5/w1",
    "overlay.attach w1",
    "runtime.start w1",
    "runtime.inspect w1",
    // The service is registered when the container runs.
    "discovery.register 0.2:w1:10.1.0.5",
];

/// Returns the call that rolls back `call`, whether it succeeded or failed.
fn rollback_call(call: &str) -> Option<&'static str> {
    match call {
        "discovery.publish claim/10.1.0.5/w1" => Some("discovery.retract claim/10.1.0.5/w1"),
        "overlay.attach w1" => Some("overlay.detach w1"),
        "discovery.register 0.2:w1:10.1.0.5" => Some("discovery.deregister 0.2:w1:10.1.0.5"),
        _ => None,
    }
}

async fn running_node() -> MockedNode {
    let node = MockedNode::new();
    node.cluster.boot(&password()).await.unwrap();
    node.run_tasks().await;
    node.log.reset(0..0);
    node
}

#[tokio::test(start_paused = true)]
async fn attaches_before_the_start_and_registers_after_it() {
    let node = running_node().await;
    node.cluster.run(&web()).await.unwrap();
    assert_eq!(node.log.calls(), CALLS);
}

#[tokio::test(start_paused = true)]
async fn rolls_back_every_failed_call() {
    for (number, call) in CALLS.iter().enumerate() {
        let node = running_node().await;
        node.log.reset(number..number + 1);
        let error = node.cluster.run(&web()).await.unwrap_err();
        assert!(error.to_string().ends_with("fails"), "{error}");
        let tried = &CALLS[..=number];
        let mut expected: Vec<&str> = tried.to_vec();
        if number > 0 {
            expected.push("runtime.remove w1");
            expected.extend(tried.iter().rev().filter_map(|call| rollback_call(call)));
        }
        assert_eq!(node.log.calls(), expected, "when {call} fails");
        assert!(node.containers.snapshot().is_empty());

        node.log.reset(0..0);
        tokio::time::sleep(std::time::Duration::from_secs(60)).await;
        node.log.reset(0..0);
        node.cluster.run(&web()).await.unwrap();
        assert_eq!(node.log.calls(), CALLS, "again after {call} had failed");
    }
}
