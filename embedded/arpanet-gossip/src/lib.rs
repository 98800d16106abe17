#![doc = include_str!("../README.md")]
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod config;
mod discovery;
mod discovery_view;
mod driver;
pub mod engine;
mod fragment;
mod key_messages;
mod keyed_hash;
mod link;
mod link_table;
mod record;
mod replay;
mod roster;
mod running_gossip;
mod seal;
mod state_file;
mod store;
mod swim;
mod udp;
mod wire;

pub use self::config::GossipConfig;
pub use self::discovery::GossipDiscovery;
pub use self::engine::{GossipEngine, GossipState};
pub use self::record::MAX_VALUE_BYTES;
pub use self::roster::SignedEntry;
pub use self::seal::{MAGIC, cluster_tag};
pub use self::udp::UdpTransport;
