//! The conformance suite for [`Deployments`].

mod applies;
mod others;

use std::sync::Arc;
use std::time::Duration;

use arpanet_core::application::ServingState;
use arpanet_core::deployment::{Applied, ChangeKind, Deployment, ServiceSpec};
use arpanet_core::runtime::ContainerSpec;
use arpanet_core::{Deployments, NodeAddr, Result};
use async_trait::async_trait;

use super::contract_test::{ContractTest, TestResult, expect_eq, run_test};
use super::report::SuiteReport;
use crate::simulation::TestImage;

/// The limit of one test, which has several deploys.
const TEST_TIMEOUT: Duration = Duration::from_secs(300);
/// The limit for results without a specified time.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Provides three running nodes with Docker for testing an implementation of [`Deployments`]. The cluster has no services.
#[async_trait]
pub trait DeploymentsHarness: Send + Sync + 'static {
    /// Returns the implementation on the node 0, 1 or 2.
    fn deployments(&self, node: usize) -> Arc<dyn Deployments>;

    /// Returns the address of a node.
    fn address(&self, node: usize) -> NodeAddr;

    /// Returns a container with a health check and this behaviour, whose image has `sh`. A slow one takes 2 s.
    fn container(&self, image: TestImage) -> ContainerSpec;

    /// Cuts the power of a node's host. Only the last tests call this.
    async fn power_off(&self, node: usize);
}

type Harness = dyn DeploymentsHarness;

/// Tests an implementation of [`Deployments`]. All tests share the harness, because a real cluster takes long to start.
pub async fn deployments(harness: &impl DeploymentsHarness) -> SuiteReport {
    let mut report = SuiteReport::new("deployments");
    report.backend = "the cluster";
    for test in SUITE.iter().copied().flatten() {
        report
            .tests
            .push(run_test(test, harness, TEST_TIMEOUT).await);
    }
    report
}

const SUITE: &[&[ContractTest<Harness>]] = &[applies::TESTS, others::TESTS];

fn service(harness: &Harness, name: &str, image: TestImage) -> ServiceSpec {
    ServiceSpec::new(name, harness.container(image))
}

fn healthy(harness: &Harness, name: &str) -> ServiceSpec {
    service(harness, name, TestImage::Healthy)
}

/// Returns the same service with another value of a variable.
fn changed(spec: &ServiceSpec, version: &str) -> ServiceSpec {
    let mut spec = spec.clone();
    spec.container = spec.container.env("VERSION", version);
    spec
}

async fn apply(harness: &Harness, node: usize, spec: &ServiceSpec) -> Result<Applied> {
    harness
        .deployments(node)
        .apply(spec)
        .await?
        .finished()
        .await
}

fn kinds(applied: &Applied) -> Vec<ChangeKind> {
    applied.changes.iter().map(|change| change.kind).collect()
}

/// Expects that a service has exactly this number of containers, and that all of them serve.
fn expect_serving(deployment: &Deployment, replicas: usize) -> TestResult {
    let states = Vec::from_iter(deployment.replicas.iter().map(|replica| replica.state));
    expect_eq(
        &deployment.name,
        states,
        vec![ServingState::Running; replicas],
    )
}

async fn remove(harness: &Harness, spec: &ServiceSpec) -> TestResult {
    harness.deployments(0).remove(&spec.name, true).await?;
    Ok(())
}

#[test]
fn every_test_quotes_the_contract() {
    let source = include_str!("../../../../../arpanet-core/src/deployments/deployment/mod.rs");
    super::contract_test::assert_quoted(source, SUITE);
}
