//! Simulated connections for calls between nodes.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, duplex, split};
use tokio::time::sleep;

use super::state::HostHandle;
use arpanet_core::cluster::{CallStream, CallTransport, Subsystem, SubsystemContext};
use arpanet_core::{Error, ErrorKind, NodeAddr, Result};

const BUFFER_BYTES: usize = 16 * 1024;

/// Connects a host of a [`World`](super::World) to others for [`Cluster::on`](arpanet_core::Cluster::on). As a [`Subsystem`], it accepts
/// their calls.
///
/// Data waits while two hosts are disconnected, as with TCP. A connection is closed when one of its agents ends.
#[derive(Debug, Clone)]
pub struct MemoryCalls {
    handle: HostHandle,
    server: Option<Server>,
}

#[derive(Clone)]
struct Server(Arc<dyn Fn(NodeAddr, DuplexStream) + Send + Sync>);

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Server")
    }
}

impl MemoryCalls {
    pub(super) const fn new(handle: HostHandle) -> Self {
        Self {
            handle,
            server: None,
        }
    }

    /// Passes the far end of each connection to a function, with its node, in place of that node's cluster logic.
    #[must_use]
    pub fn served_by(
        mut self,
        server: impl Fn(NodeAddr, DuplexStream) + Send + Sync + 'static,
    ) -> Self {
        self.server = Some(Server(Arc::new(server)));
        self
    }
}

#[async_trait]
impl CallTransport for MemoryCalls {
    async fn connect(&self, node: NodeAddr) -> Result<Box<dyn CallStream>> {
        let (cluster, server, round_trip) = self.handle.with_state(|state, host| {
            let unavailable = || {
                let message = format!("node {node} does not respond");
                Error::new(ErrorKind::Unavailable, message)
            };
            let path = state.trace(host, None, node.docker());
            let (target, round_trip) = path.map_err(|error| unavailable().with_source(error))?;
            let server = HostHandle {
                host: target,
                process: state.hosts[target].process,
                ..self.handle.clone()
            };
            let cluster = state.hosts[target].call_server.upgrade();
            Ok((cluster.ok_or_else(unavailable)?, server, round_trip))
        })?;
        sleep(round_trip).await;
        let ((client_end, near), (server_end, far)) = (duplex(BUFFER_BYTES), duplex(BUFFER_BYTES));
        let (client, other_server) = (self.handle.clone(), self.server.clone());
        let serve = async move {
            match other_server {
                Some(server) => server.0(node, server_end),
                None => drop(cluster.serve_call(server_end).await),
            }
        };
        tokio::spawn(async move {
            let (near, far, delay) = (split(near), split(far), round_trip / 2);
            let connection = async {
                let _ = tokio::join!(
                    relay(near.0, far.1, (&client, &server), delay),
                    relay(far.0, near.1, (&server, &client), delay),
                    serve,
                );
            };
            tokio::select! {
                biased;
                _ = server.wait_for(|_, _| Ok(None::<()>)) => {}
                _ = client.wait_for(|_, _| Ok(None::<()>)) => {}
                () = connection => {}
            }
        });
        Ok(Box::new(client_end))
    }
}

async fn relay(
    mut reader: ReadHalf<DuplexStream>,
    mut writer: WriteHalf<DuplexStream>,
    (from, to): (&HostHandle, &HostHandle),
    delay: Duration,
) -> Option<()> {
    let mut data = Vec::with_capacity(BUFFER_BYTES);
    loop {
        reader.read_buf(&mut data).await.ok()?;
        sleep(delay).await;
        let link =
            from.wait_for(|state, host| Ok(state.network.is_linked(host, to.host).then_some(())));
        link.await.ok()?;
        if data.is_empty() {
            return writer.shutdown().await.ok();
        }
        // The receiver may have closed its end.
        let _ = writer.write_all(&data).await;
        data.clear();
    }
}

#[async_trait]
impl Subsystem for MemoryCalls {
    fn name(&self) -> &'static str {
        "the port for other nodes"
    }

    async fn start(&self, context: &SubsystemContext) -> Result<()> {
        self.handle.with_state(|state, host| {
            state.hosts[host].call_server = context.cluster.clone();
            Ok(())
        })
    }

    async fn stop(&self) -> Result<()> {
        self.handle.with_state(|state, host| {
            state.hosts[host].call_server = Default::default();
            Ok(())
        })
    }
}
