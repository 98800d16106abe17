//! The Docker API of the whole cluster: on a Unix socket, and with TLS at 10.254.A.B.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::cluster::{Subsystem, SubsystemContext};
use arpanet_core::task::JoinSetExt;
use arpanet_core::{Error, ErrorKind, Result};
use arpanet_endpoint::{Endpoint, EndpointConfig, EndpointOptions};
use arpanet_macros::async_impl;
use tokio::net::UnixListener;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::tls_port::{ConnectionHandler, TlsPort};
use crate::agent::descriptor_store::{DescriptorStore, HeldDescriptor};
use crate::dns::ClusterDns;
use crate::state::files::{file_error, remove_file};

const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Serves an [`Endpoint`].
#[derive(Debug)]
pub(crate) struct EndpointSubsystem {
    config: EndpointConfig,
    options: EndpointOptions,
    port: Arc<TlsPort>,
    dns: Arc<ClusterDns>,
    descriptors: DescriptorStore,
    running: Mutex<Option<RunningEndpoint>>,
}

#[derive(Debug)]
struct RunningEndpoint {
    endpoint: Arc<Endpoint>,
    tasks: JoinSet<()>,
    _socket: HeldDescriptor,
}

impl EndpointSubsystem {
    pub(crate) fn new(
        config: EndpointConfig,
        is_hidden: watch::Receiver<bool>,
        port: TlsPort,
        dns: Arc<ClusterDns>,
        descriptors: DescriptorStore,
    ) -> Self {
        let mut options = EndpointOptions::default();
        options.is_hidden = Some(is_hidden);
        Self {
            config,
            options,
            port: Arc::new(port),
            dns,
            descriptors,
            running: Mutex::default(),
        }
    }

    /// See [`Endpoint::missing_data`].
    pub(crate) async fn missing_data(&self) -> Result<Vec<String>> {
        let endpoint = self
            .running
            .lock()
            .await
            .as_ref()
            .map(|it| Arc::clone(&it.endpoint));
        match endpoint {
            Some(endpoint) => endpoint.missing_data().await,
            None => Ok(Vec::new()),
        }
    }

    /// Containers mount the socket's inode, so a restarted agent must continue with the same socket.
    fn listen(&self) -> io::Result<(UnixListener, HeldDescriptor)> {
        let (path, name) = (&self.config.socket, "docker-endpoint");
        let mut taken = self.descriptors.take_or_create(name, || bind(path))?;
        if !fs::metadata(path).is_ok_and(|file| file.file_type().is_socket()) {
            drop(taken);
            taken = self.descriptors.take_or_create(name, || bind(path))?;
        }
        taken.0.set_nonblocking(true)?;
        Ok((UnixListener::from_std(taken.0)?, taken.1))
    }
}

/// The socket gets its path only after its mode, because every client is root on all hosts.
fn bind(path: &Path) -> io::Result<net::UnixListener> {
    let mut private = tempfile::Builder::new();
    private
        .prefix("")
        .permissions(Permissions::from_mode(0o700));
    let private = private
        .rand_bytes(4)
        .tempdir_in(path.parent().unwrap_or(path))?;
    let temporary = private.path().join("s");
    let listener = net::UnixListener::bind(&temporary)?;
    fs::set_permissions(&temporary, Permissions::from_mode(0o600))?;
    // Docker creates a directory if it starts a container that mounts the missing socket.
    let _ = fs::remove_dir(path);
    fs::rename(&temporary, path).map(|()| listener)
}

#[async_impl]
impl Subsystem for EndpointSubsystem {
    fn name(&self) -> &'static str {
        "the cluster endpoint"
    }

    async fn start(&self, context: &SubsystemContext) -> Result<()> {
        let mut running = self.running.lock().await;
        if running.is_some() {
            return Ok(());
        }
        let cluster = context.cluster.upgrade();
        let cluster = cluster
            .ok_or_else(|| Error::new(ErrorKind::Unavailable, "the node is still starting"))?;
        let (node, peers) = (cluster.local_node(), Arc::clone(&self.port));
        let endpoint =
            Endpoint::start_with(cluster, peers, self.config.clone(), self.options.clone());
        let endpoint = Arc::new(endpoint.await?);
        let (mut tasks, served) = (JoinSet::new(), Arc::clone(&endpoint));
        let serve: ConnectionHandler = Arc::new(move |stream| {
            served.serve(stream);
            Box::pin(async { Ok(()) })
        });
        tasks.spawn_boxed(self.port.listen(node, serve).await?);
        let listening = self.listen();
        let (socket, held) =
            listening.map_err(file_error("create the socket", &self.config.socket))?;
        tasks.spawn_boxed(accept(socket, Arc::clone(&endpoint)));
        let (mut removed, dns) = (endpoint.removed_containers(), Arc::clone(&self.dns));
        tasks.spawn_boxed(async move {
            while removed.changed().await.is_ok() {
                dns.set_hidden_containers(&removed.borrow_and_update());
            }
        });
        *running = Some(RunningEndpoint {
            endpoint,
            tasks,
            _socket: held,
        });
        Ok(())
    }

    async fn stop(&self) -> Result<()> {
        let Some(mut running) = self.running.lock().await.take() else {
            return Ok(());
        };
        running.tasks.shutdown().await;
        running.endpoint.stop().await;
        match self.descriptors.is_kept() {
            true => Ok(()),
            false => remove_file(&self.config.socket),
        }
    }
}

async fn accept(socket: UnixListener, endpoint: Arc<Endpoint>) {
    loop {
        match socket.accept().await {
            Ok((stream, _)) => endpoint.serve(stream),
            Err(_) => sleep(ACCEPT_RETRY_INTERVAL).await,
        }
    }
}
