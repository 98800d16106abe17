#![doc = include_str!("../README.md")]
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod address_families;
pub mod agent_lock;
mod api;
mod api_error;
mod bridge_dns;
mod bridge_filter;
mod cleanup;
mod cluster_detection;
pub mod config;
mod consul;
mod consul_settings;
pub mod created_files;
mod dns;
mod dns_clients;
mod docker_api;
mod docker_certificates;
pub mod files;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod handlers;
pub mod host;
mod host_dns;
mod host_network;
mod metrics;
mod network_config;
mod network_driver;
mod node_builder;
mod operator_state;
mod overlay;
pub mod paths;
mod peer_search;
mod port_forward;
mod program_pages;
mod published_ports;
mod record_files;
mod resolv_conf;
mod run;
mod sandbox_dns;
pub mod settings;
pub mod start_protocol;
pub mod state_files;
pub mod systemd;
mod underlay_addresses;

pub use self::api::cluster_router;
pub use self::cleanup::clean_up;
pub use self::cluster_detection::CLUSTER_DETECTION_TIME;
pub use self::config::HostConfig;
pub use self::consul::consul_image;
pub use self::consul::container as consul_container;
pub use self::host_dns::explain_host_dns_failure;
pub use self::network_config::NetworkConfig;
pub use self::network_driver::run_plugin_proxy;
pub use self::overlay::WEAVE_BRIDGE;
pub use self::paths::Paths;
pub use self::run::{run, run_with_networks};
