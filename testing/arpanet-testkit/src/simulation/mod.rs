//! A simulated cluster: in-memory implementations of all backends, for tests without root, Docker or a network.
//!
//! A [`World`] has hosts, and each host has all backends. They pass the same [conformance suites](crate::conformance)
//! as real ones. Tests can disconnect, slow down and power off hosts, and let calls fail.
//!
//! The simulation uses Tokio's clock. In tests with `start_paused = true`, seconds pass in microseconds, and the seed
//! determines all random events.
//!
//! ```
//! use arpanet_core::discovery::{Discovery, Instance};
//! use arpanet_testkit::simulation::World;
//!
//! # #[tokio::main(flavor = "current_thread", start_paused = true)]
//! # async fn main() -> Result<(), arpanet_core::Error> {
//! let world = World::with_nodes(3).await;
//! let node = "0.2".parse()?;
//! let web = Instance::new("web-1".parse()?, "web".parse()?, "10.1.0.5".parse().unwrap(), 80, node);
//! world.discovery("0.2").register(web).await?;
//! assert_eq!(world.lookup("0.1", "web").len(), 1);
//!
//! world.cut("0.2");
//! world.settle().await;
//! assert!(world.lookup("0.1", "web").is_empty()); // suspended, not deleted
//!
//! world.heal("0.2");
//! world.settle().await;
//! assert_eq!(world.lookup("0.1", "web").len(), 1);
//! # Ok(())
//! # }
//! ```

#[cfg(feature = "deployments")]
mod services;

#[doc(inline)]
pub use arpanet_testkit_base::simulation::*;

#[cfg(feature = "deployments")]
pub use self::services::SimulatedCluster;
#[cfg(feature = "deployments")]
pub use crate::engine::image_archive;
