#![doc = include_str!("../README.md")]
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod announcement;
mod backend;
mod bridge_port;
mod cleanup;
mod client;
mod config;
mod diagnosis;
mod error;
mod firewall;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod launch_spec;
mod launcher;
mod log;
mod name;
mod offload;
mod password;
mod report;
mod router_record;
mod running_weave;

pub use arpanet_router::RouterConfig;
pub use backend::{Weave, WeaveOverlay};
pub use config::{ExistingRouter, WeaveConfig};
pub use name::PeerName;
pub use password::RouterPassword;
