//! The connections between nodes.

use std::fmt;

use async_trait::async_trait;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::{NodeAddr, Result};

/// A connection between two nodes.
pub trait CallStream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> CallStream for T {}

/// Opens connections to other nodes, which pass them to [`Cluster::serve_call`](crate::Cluster::serve_call).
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
