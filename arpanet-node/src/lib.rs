#![doc = include_str!("../README.md")]
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod agent;
mod api;
mod backends;
pub mod config;
mod dns;
mod docker;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
pub mod host;
mod node;
mod state;

pub use arpanet_core;
pub use arpanet_core::deployment::ServiceSpec;
pub use arpanet_core::runtime::ContainerSpec;
pub use arpanet_core::{Cluster, Deployments, Error, ErrorKind, NodeAddr, Result, Runtime};

pub use self::agent::cleanup::clean_up;
pub use self::agent::helper::run_helper;
pub use self::agent::run::{run, run_with_networks};
pub use self::agent::{lock as agent_lock, start_protocol, systemd};
pub use self::api::cluster_router;
pub use self::backends::cluster_detection::CLUSTER_DETECTION_TIME;
#[cfg(feature = "consul")]
pub use self::backends::consul::{consul_image, container as consul_container};
pub use self::backends::overlay::WEAVE_BRIDGE;
pub use self::config::networks::NetworkConfig;
pub use self::config::{HostConfig, edits as config_edits, settings};
pub use self::dns::host::explain_host_dns_failure;
pub use self::dns::redirect::process_serving_dns;
pub use self::docker::network_driver::run_plugin_proxy;
pub use self::node::{Node, NodeBuilder};
pub use self::state::paths::Paths;
pub use self::state::{backup, created_files, files, json_files as state_files, migration, paths};
