#![doc = include_str!("../README.md")]
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod applications;
mod containers;
mod context;
mod data;
mod duplicates;
mod endpoint;
mod engine;
mod error;
mod events;
mod files;
mod host;
mod images;
mod inventory;
mod json;
mod labels;
mod locks;
mod mounts;
mod networks;
mod nodes;
mod paths;
pub mod placement;
mod pool;
mod proxy;
mod pruning;
mod query;
mod relocation;
mod removals;
mod replacement;
mod request;
mod response;
mod router;
mod shared;
mod state_file;
mod system;
mod version;
mod volumes;

pub use self::applications::observe_applications;
pub use self::context::{EndpointConfig, EndpointOptions};
pub use self::endpoint::Endpoint;
pub use self::host::EngineHost;
#[cfg(any(test, fuzzing))]
pub use self::images::fuzzing;
pub use self::pruning::keepers::remove_keepers;
#[doc(hidden)]
pub use self::relocation::ExampleCluster;
pub use self::volumes::backup::VolumeExport;
