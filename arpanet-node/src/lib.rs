#![doc = include_str!("../README.md")]
#![cfg_attr(test, allow(clippy::unwrap_used))]

// Each module uses only those before it in this list. A test of `arpanet-core` checks that.
mod task_subsystem;

mod ticks;

pub mod paths;

pub mod host;

pub mod config;

mod state;

mod process;

pub mod config_edits;

mod backends;

pub mod saved_state;

mod dns;

mod docker;

mod parts;

mod api;

mod node;

mod agent;

#[cfg(any(test, fuzzing))]
pub mod fuzzing;

pub use arpanet_client;
pub use arpanet_core;
pub use arpanet_core::deployment::ServiceSpec;
pub use arpanet_core::runtime::ContainerSpec;
pub use arpanet_core::{Cluster, Deployments, Error, ErrorKind, NodeAddr, Result, Runtime};

pub use self::agent::helper::run_helper;
pub use self::agent::run::run;
pub use self::api::cluster_router;
pub use self::backends::cluster_detection::CLUSTER_DETECTION_TIME;
#[cfg(feature = "consul")]
pub use self::backends::consul::{consul_image, container as consul_container};
pub use self::config::{HostConfig, settings};
pub use self::dns::host::explain_host_dns_failure;
pub use self::dns::redirect::process_serving_dns;
pub use self::docker::network_driver::run_plugin_proxy;
pub use self::host::underlay_addresses::WEAVE_BRIDGE;
pub use self::node::{Node, NodeBuilder, clean_up};
pub use self::paths::Paths;
pub use self::process::{lock as agent_lock, start_protocol, systemd};
pub use self::state::{created_files, files, json_files as state_files, migration};
