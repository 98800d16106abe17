//! Conformance suites for authors of backends. They test whether a backend follows the rules of its trait.
//!
//! Implement the harness of the layer: [`DiscoveryHarness`], [`OverlayHarness`], [`RuntimeHarness`] or
//! [`KeyValueHarness`]. It provides nodes that the suite can start, kill, restart and disconnect. A [`DeploymentsHarness`] does the same for
//! the service API.
//!
//! Each test quotes a requirement from the trait's documentation and uses a new harness. Tests that the backend or
//! harness does not support are skipped, and the [`SuiteReport`] lists them. The suites wait for conditions, so they
//! need only milliseconds with a paused clock.
//!
//! ```
//! use std::sync::Arc;
//!
//! use arpanet_core::Discovery;
//! use arpanet_core::admission::Membership;
//! # use arpanet_testkit_base as arpanet_testkit;
//! use arpanet_testkit::conformance::{self, DiscoveryHarness};
//! use arpanet_testkit::simulation::World;
//! use async_trait::async_trait;
//!
//! /// Three simulated nodes of one cluster.
//! struct Simulated(World, Vec<Membership>);
//!
//! #[async_trait]
//! impl DiscoveryHarness for Simulated {
//!     fn memberships(&self) -> &[Membership] {
//!         &self.1
//!     }
//!     fn discovery(&self, node: usize) -> Arc<dyn Discovery> {
//!         Arc::new(self.0.discovery(self.1[node].local_node.node))
//!     }
//!     async fn kill(&self, node: usize) {
//!         self.0.power_off(self.1[node].local_node.node);
//!     }
//!     async fn restart(&self, node: usize) {
//!         self.0.power_on(self.1[node].local_node.node);
//!     }
//! }
//!
//! # #[tokio::main(flavor = "current_thread", start_paused = true)]
//! # async fn main() {
//! let report = conformance::discovery(|| async {
//!     let world = World::new(1);
//!     let memberships = world.memberships(3).await.unwrap();
//!     Simulated(world, memberships)
//! })
//! .await;
//! report.assert_passed();
//! assert!(report.skipped().any(|test| test.name() == "suspends_and_restores_a_disconnected_node"));
//! # }
//! ```

mod contract_test;
mod deployments;
mod discovery;
mod key_value;
mod overlay;
mod report;
mod runtime;
mod watched;

pub use self::deployments::{DeploymentsHarness, deployments};
pub use self::discovery::{DiscoveryHarness, discovery};
pub use self::key_value::{KeyValueHarness, key_value};
pub use self::overlay::{OverlayHarness, PingResult, PingSource, overlay};
pub use self::report::{SuiteReport, TestOutcome, TestReport};
pub use self::runtime::{RuntimeHarness, TestProgram, runtime};
