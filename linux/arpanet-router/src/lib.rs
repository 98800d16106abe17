#![doc = include_str!("../README.md")]
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod background_tasks;
mod claims;
mod config;
mod container_links;
mod container_routes;
mod endpoint;
mod host_policy;
mod host_routing;
mod ingress;
mod leak_guard;
mod link_alias;
mod lost_addresses;
mod overlay;
mod path_mtu;
mod peer_monitor;
mod pinger;
mod prefixes;
mod prober;
mod redirects;
mod refusals;
mod resets;
mod router;
mod routing_policy;
mod routing_state;
#[cfg(feature = "testing")]
pub mod testing;
mod transport;
mod underlay;
mod uplink;

pub use config::RouterConfig;
pub use host_policy::{PUBLISHED_PORT_MARK, UNDERLAY_MARK};
pub use host_routing::undo_host_changes;
pub use ingress::client_prefix;
pub use overlay::RoutedOverlay;
pub use peer_monitor::{PeerMonitor, PingStatus};
pub use pinger::Pinger;
pub use prober::RouterProber;
pub use router::{HOST_LINK, Router};
pub use transport::{LaunchContext, PacketTransport, RunningTransport};
pub use underlay::underlay_mtu;
pub use uplink::{Uplink, UplinkKind, uplink_mac_address};
