//! Accepts the calls of other nodes.

use std::io;
use std::sync::Arc;

use arpanet_core::Result;
use arpanet_core::cluster::SubsystemContext;
use arpanet_core::task::JoinSetExt;
use arpanet_macros::async_impl;
use tokio::task::JoinSet;

use crate::docker::tls_port::{ConnectionHandler, TlsPort};
use crate::task_subsystem::TaskSubsystem;

/// Passes the connections of a port to the cluster logic.
#[derive(Debug)]
pub(super) struct CallServer(pub(super) Arc<TlsPort>);

#[async_impl]
impl TaskSubsystem for CallServer {
    fn name(&self) -> &'static str {
        "the port for other nodes"
    }

    async fn start(&self, context: &SubsystemContext, tasks: &mut JoinSet<()>) -> Result<()> {
        let cluster = context.cluster.clone();
        let serve: ConnectionHandler = Arc::new(move |stream| {
            let cluster = cluster.upgrade().ok_or(io::ErrorKind::NotConnected);
            Box::pin(async move { cluster?.serve_call(stream).await })
        });
        let node = context.membership.local_node.node;
        tasks.spawn_boxed(self.0.listen(node, serve).await?);
        Ok(())
    }
}
