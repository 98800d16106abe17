//! The connections to the engines and endpoints of all nodes, and this node's files.
//!
//! HTTP ends here. The layers that decide and reconcile call the typed methods of an [`Engine`], and send [typed requests](peer).

pub(crate) mod attach;
mod calls;
mod cancellation;
mod engine;
pub(crate) mod history;
mod host;
mod locks;
pub(crate) mod logs;
mod nodes;
mod operations;
mod ownership;
pub(crate) mod peer;
mod pool;
pub(crate) mod proxy;

mod recent;
mod reports;
mod request;
pub(crate) mod requests;
pub(crate) mod response;
pub(crate) mod retry;
mod shared;
mod site;
pub(crate) mod state_file;
pub(crate) mod store;
mod stream_type;
pub(crate) mod traffic;

pub(crate) use self::calls::{IsCallOpen, OpenCall, RECONNECTION_TIME};
pub(crate) use self::cancellation::{Cancel, Cancellation};
pub(crate) use self::engine::{Engine, PEER_PREFIX};
pub use self::host::{BackupCatalog, EngineHost, UrlProxy};
pub(crate) use self::host::{LocalHost, SettingReader};
pub(crate) use self::locks::{ClusterLock, Hold, Lease, LocalLock, Lock, Tenure};
pub(crate) use self::nodes::{Node, Nodes};
pub(crate) use self::operations::{CALL_TIMEOUT, RemovalOptions, Selection, Verb};
pub(crate) use self::ownership::{LockProject, Ownership};
pub(crate) use self::peer::{Call, Change, Reply, Streamed, peer_requests};
pub(crate) use self::pool::{Route, TUNNEL_PATH};
pub(crate) use self::recent::Recent;
pub(crate) use self::reports::{Reporter, Reports};
pub(crate) use self::request::{ClientConnection, Request};
pub(crate) use self::response::{Body, BodySender, JsonLines, PartWriter, Response};
pub(crate) use self::retry::{
    RACE_TIME, RETRY_INTERVAL, can_be_race, outlast_prunes, retry_if_missing,
};
pub(crate) use self::shared::SharedByName;
pub use self::site::EndpointConfig;
pub(crate) use self::site::{NodeSource, Site};
pub(crate) use crate::docker::{Filters, Parameters, Query};
