#![doc = include_str!("../README.md")]
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod batch;
mod client;
mod config;
mod declared_names;
mod delegation;
mod encoding;
mod fair_semaphore;
mod fast_path;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
mod gate;
mod handler;
mod index;
mod listener;
mod query_name;
mod search_list;
mod server;
mod tcp;
#[cfg(any(test, fuzzing))]
mod test_handler;
#[cfg(test)]
mod tests;
mod udp;
mod upstream;
mod zone;

pub use self::client::{ContainerClient, EngineNames, EngineResolver};
pub use self::config::DnsConfig;
pub use self::search_list::SearchList;
pub use self::server::DnsServer;
