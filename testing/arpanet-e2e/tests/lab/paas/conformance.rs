//! The conformance suite of the service API, through the HTTP API of three agents.

use std::sync::Arc;
use std::time::Duration;

use arpanet_core::runtime::{Check, ContainerSpec};
use arpanet_core::{Deployments, ErrorKind, NodeAddr};
use arpanet_testkit::conformance::{self, DeploymentsHarness};
use arpanet_testkit::simulation::TestImage;
use async_trait::async_trait;

use super::scenario::start_cluster;
use crate::test_lab::{TestLab, block_on};

const NODES: [(&str, &str); 3] = [("node1", "0.1"), ("node2", "0.2"), ("node3", "0.14")];

struct Lab(TestLab);

#[async_trait]
impl DeploymentsHarness for Lab {
    fn deployments(&self, node: usize) -> Arc<dyn Deployments> {
        self.0.deployments(NODES[node].0)
    }

    fn address(&self, node: usize) -> NodeAddr {
        NODES[node].1.parse().unwrap()
    }

    fn container(&self, image: TestImage) -> ContainerSpec {
        let program = match image {
            TestImage::Healthy => "httpd -f -h /tmp",
            TestImage::Slow(_) => "sleep 2; httpd -f -h /tmp",
            TestImage::Crashing => "echo crashed >&2; exit 1",
            _ => "sleep 600",
        };
        let script =
            format!("trap exit TERM; echo starting; touch /tmp/index.html; ({program}) & wait $!");
        let check =
            Check::new("http:80/".parse().unwrap()).with_interval(Duration::from_millis(500));
        let mut container = ContainerSpec::image("arpanet2-lab").check(check);
        container.command = vec!["sh".to_owned(), "-c".to_owned(), script];
        container
    }

    async fn power_off(&self, node: usize) {
        self.0.power_off(NODES[node].0);
    }
}

#[arpanet_live::needs(docker)]
#[test]
fn three_agents_conform() {
    let lab = Lab(start_cluster());
    block_on(|| conformance::deployments(&lab)).assert_passed();
}

#[arpanet_live::needs(root)]
#[test]
fn a_node_without_docker_refuses_services() {
    let lab = TestLab::start(1);
    lab.create_cluster();
    let deployments = lab.deployments("node1");
    let error = block_on(|| deployments.list()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported);
    assert!(error.to_string().contains("no Docker engine"), "{error}");
}
