//! Shutdown with failing calls. All steps are tried.

use arpanet_core::{ErrorKind, Result};

use crate::mocked::mocked_node::{MockedNode, password};

#[derive(Debug, Clone, Copy)]
enum ShutdownCase {
    Stop,
    Leave,
    Decommission,
}

impl ShutdownCase {
    const ALL: [Self; 3] = [Self::Stop, Self::Leave, Self::Decommission];

    async fn shut_down(self, node: &MockedNode) -> Result<()> {
        match self {
            Self::Stop => node.cluster.stop().await,
            Self::Leave => node.cluster.leave().await,
            Self::Decommission => node.cluster.decommission().await,
        }
    }

    const fn calls(self) -> &'static [&'static str] {
        match self {
            Self::Stop => &[
                "admission.stop",
                "docker.stop",
                "dns.stop",
                "discovery.stop",
                "overlay.stop",
            ],
            Self::Leave => &[
                "admission.stop",
                "docker.stop",
                "dns.stop",
                "discovery.leave",
                "overlay.reset",
            ],
            Self::Decommission => &[
                "admission.stop",
                "docker.stop",
                "dns.stop",
                "discovery.remove_member 0.2",
                "discovery.leave",
                "runtime.list",
                "runtime.remove w1",
                "overlay.reset",
                "store.clear",
            ],
        }
    }
}

async fn running_node() -> MockedNode {
    let node = MockedNode::new();
    node.cluster.boot(&password()).await.unwrap();
    let spec =
        arpanet_core::runtime::ContainerSpec::command(["httpd"]).named("w1".parse().unwrap());
    node.cluster.run(&spec).await.unwrap();
    node.run_tasks().await;
    node
}

#[tokio::test(start_paused = true)]
async fn shuts_down_in_order_and_can_be_repeated() {
    for mode in ShutdownCase::ALL {
        let node = running_node().await;
        node.log.reset(0..0);
        mode.shut_down(&node).await.unwrap();
        assert_eq!(node.log.calls(), mode.calls());
        assert!(node.cluster.membership().await.is_none());
        mode.shut_down(&node).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn continues_after_errors_and_returns_the_first() {
    for mode in ShutdownCase::ALL {
        for (number, call) in mode.calls().iter().enumerate() {
            let node = running_node().await;
            node.log.reset(number..number + 1);
            let error = mode.shut_down(&node).await.unwrap_err();
            assert_eq!(error.to_string(), format!("{call} fails"));
            assert_eq!(error.kind(), ErrorKind::Exhausted);
            // If the containers cannot be listed, they cannot be removed.
            let mut expected = mode.calls().to_vec();
            expected
                .retain(|call_made| *call != "runtime.list" || *call_made != "runtime.remove w1");
            assert_eq!(node.log.calls(), expected, "{mode:?} when {call} fails");
            assert!(node.cluster.membership().await.is_none());
        }
    }
}
