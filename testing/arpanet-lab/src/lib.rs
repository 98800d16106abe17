#![doc = include_str!("../README.md")]
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod config;
mod docker;
mod engine;
mod error;
mod host;
pub mod host_supervisor;
mod image;
mod lab;
mod nat;
mod podman;
mod process;
mod state;
mod switch;
mod vm;

pub use self::config::{HostSupervisorCommand, IpFamily, LabConfig};
pub use self::docker::DockerVariant;
pub use self::engine::Engine;
pub use self::image::IMAGE;
pub use self::lab::{HostStatus, Lab, Protocol};
pub use self::nat::Nat;
pub use self::process::StopMode;
pub use self::vm::{TestVm, VmResult};
