//! Calls to other nodes. Each call has a connection of its own, which a [`CallTransport`] opens and authenticates.
//!
//! [`NodeRuntime`] sends the requests of `protocol`, and `server` executes them.

mod call;
mod node_runtime;
mod protocol;
mod server;
mod streams;
mod unconfirmed_runs;

use std::fmt;

use async_trait::async_trait;
use tokio::io::{AsyncRead, AsyncWrite};

pub use self::node_runtime::NodeRuntime;
pub(super) use self::protocol::Request;
pub(super) use self::streams::follow_changes;
pub(super) use self::unconfirmed_runs::UnconfirmedRuns;
use crate::{NodeAddr, Result};

/// A connection between two nodes.
pub trait CallStream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> CallStream for T {}

/// Opens connections to other nodes, which pass them to [`Cluster::serve_call`](super::Cluster::serve_call).
///
/// A caller can become root on the host, so both ends must authenticate each other as members of the cluster.
#[async_trait]
pub trait CallTransport: fmt::Debug + Send + Sync + 'static {
    /// Connects to a node. The caller sets the time limit by dropping the future.
    ///
    /// # Errors
    /// [`Unavailable`](crate::ErrorKind::Unavailable) if the node does not accept the connection. The caller then retries.
    async fn connect(&self, node: NodeAddr) -> Result<Box<dyn CallStream>>;
}
