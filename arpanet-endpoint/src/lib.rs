#![doc = include_str!("../README.md")]
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod containers;
mod context;
mod endpoint;
mod engine;
mod error;
mod events;
mod images;
mod inventory;
mod json;
mod labels;
mod locks;
mod mounts;
mod networks;
mod nodes;
pub mod placement;
mod pool;
mod proxy;
mod query;
mod request;
mod response;
mod router;
mod shared;
mod state_file;
mod system;
mod version;
mod volumes;

pub use self::context::EndpointConfig;
pub use self::endpoint::Endpoint;
#[cfg(any(test, fuzzing))]
pub use self::images::fuzzing;
