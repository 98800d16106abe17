#![doc = include_str!("../README.md")]
#![cfg_attr(test, allow(clippy::unwrap_used))]

pub mod addr;
pub mod admission;
pub mod application;
pub mod blocking;
pub mod claim;
pub mod cluster;
pub mod cluster_api;
pub mod constraint;
pub mod deployment;
pub mod discovery;
mod error;
#[doc(hidden)]
pub mod frame;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
pub mod health;
pub mod ingress;
pub mod kv;
pub mod label;
#[cfg(feature = "mock")]
pub mod mock;
pub mod name;
pub mod network;
pub mod overlay;
mod port;
pub mod random;
pub mod relocation;
mod renamed;
pub mod replacement;
pub mod roster;
pub mod runtime;
#[cfg(feature = "schema")]
mod schema;
pub mod task;
mod time_format;
pub mod transport;
#[doc(hidden)]
pub mod unstructured;
pub mod watch;
pub mod why;

#[doc(inline)]
pub use self::addr::{AppAddr, AppNet, NodeAddr, SystemSubnet};
#[doc(inline)]
pub use self::claim::Claim;
#[doc(inline)]
pub use self::cluster::Cluster;
#[doc(inline)]
pub use self::cluster_api::ClusterApi;
#[doc(inline)]
pub use self::deployment::Deployments;
#[doc(inline)]
pub use self::discovery::Discovery;
pub use self::error::{Error, ErrorKind, Result};
#[doc(inline)]
pub use self::health::Prober;
#[doc(inline)]
pub use self::kv::KeyValue;
#[doc(inline)]
pub use self::name::{
    ContainerName, EndpointId, ExactName, HostName, InstanceId, NodeName, ServiceName, Tag,
};
#[doc(inline)]
pub use self::overlay::Overlay;
#[doc(hidden)]
#[deprecated = "use `SystemSubnet` and `DatagramTransport`"]
pub use self::renamed::{addr::Plane, transport::Datagrams};
#[doc(inline)]
pub use self::roster::{Roster, RosterEntry};
#[doc(inline)]
pub use self::runtime::Runtime;
#[doc(inline)]
pub use self::transport::DatagramTransport;
