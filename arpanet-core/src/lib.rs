#![doc = include_str!("../README.md")]
#![cfg_attr(test, allow(clippy::unwrap_used))]

// Each directory uses only those before it in this list. `tests/integration/layers.rs` checks that.
mod support;

mod addresses;

mod membership;

mod layers;

mod deployments;

pub mod why;

pub mod cluster;

mod features;

// The types and traits that most programs need.
#[doc(inline)]
pub use self::addr::{AppAddr, AppNet, NodeAddr};
#[doc(inline)]
pub use self::cluster::Cluster;
#[doc(inline)]
pub use self::cluster_api::ClusterApi;
#[doc(inline)]
pub use self::deployment::Deployments;
#[doc(inline)]
pub use self::discovery::Discovery;
#[doc(inline)]
pub use self::kv::KeyValue;
#[doc(inline)]
pub use self::name::{ContainerName, NodeName, ServiceName};
#[doc(inline)]
pub use self::overlay::Overlay;
#[doc(inline)]
pub use self::runtime::Runtime;
pub use self::support::error::{Error, ErrorKind, Result};

// The modules. Their directories are no part of the public paths.
use self::addresses::port;
#[doc(inline)]
pub use self::addresses::{addr, claim, ingress, name, network};
#[doc(inline)]
pub use self::deployments::{
    application, backup, cluster_api, deployment, job, leadership, relocation,
};
#[cfg(any(test, fuzzing))]
pub use self::features::fuzzing;
#[cfg(feature = "mock")]
#[doc(inline)]
pub use self::features::mock;
#[doc(inline)]
pub use self::layers::{discovery, health, kv, label, overlay, runtime, transport};
#[doc(inline)]
pub use self::membership::{admission, roster};
#[doc(inline)]
pub use self::support::watch;

// Short paths for backends. Rustdoc shows these items in their modules.
#[doc(hidden)]
pub use self::addr::SystemSubnet;
#[doc(hidden)]
pub use self::claim::Claim;
#[doc(hidden)]
pub use self::health::Prober;
#[doc(hidden)]
pub use self::name::{EndpointId, ExactName, HostName, InstanceId, Tag};
#[doc(hidden)]
pub use self::roster::{Roster, RosterEntry};
#[doc(hidden)]
pub use self::transport::DatagramTransport;

// Only for the other crates of arpanet2.
#[doc(hidden)]
pub use self::addresses::conventions;
#[doc(hidden)]
pub use self::deployments::constraint;
#[doc(hidden)]
pub use self::support::{
    blocking, frame, random, size_format::format_bytes, task, time_format, unstructured,
};
