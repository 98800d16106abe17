//! Accepts the calls of other nodes.

use std::io;
use std::sync::Arc;

use arpanet_core::Result;
use arpanet_core::cluster::{Subsystem, SubsystemContext};
use arpanet_core::task::JoinSetExt;
use arpanet_macros::async_impl;
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use crate::docker::tls_port::{ConnectionHandler, TlsPort};

/// Passes the connections of a port to the cluster logic.
#[derive(Debug)]
pub(super) struct CallServer {
    port: Arc<TlsPort>,
    task: Mutex<JoinSet<()>>,
}

impl CallServer {
    pub(super) fn new(port: Arc<TlsPort>) -> Self {
        Self {
            port,
            task: Mutex::default(),
        }
    }
}

#[async_impl]
impl Subsystem for CallServer {
    fn name(&self) -> &'static str {
        "the port for other nodes"
    }

    async fn start(&self, context: &SubsystemContext) -> Result<()> {
        let mut task = self.task.lock().await;
        task.shutdown().await;
        let cluster = context.cluster.clone();
        let serve: ConnectionHandler = Arc::new(move |stream| {
            let cluster = cluster.upgrade().ok_or(io::ErrorKind::NotConnected);
            Box::pin(async move { cluster?.serve_call(stream).await })
        });
        let node = context.membership.local_node.node;
        task.spawn_boxed(self.port.listen(node, serve).await?);
        Ok(())
    }

    async fn stop(&self) -> Result<()> {
        self.task.lock().await.shutdown().await;
        Ok(())
    }
}
