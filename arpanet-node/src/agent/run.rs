//! Runs a node from its start to its shutdown.

use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use arpanet_client::{ErrorReport, Shutdown};
use arpanet_core::admission::Seed;
use arpanet_core::cluster::ClusterEvent;
use arpanet_core::{Cluster, Error, ErrorKind, Result};
use arpanet_netlink::TransportProtocol;
use rustix::process::{Resource, getrlimit, setrlimit};
use sd_notify::NotifyState;
use tokio::net::UnixListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use crate::HostConfig;
use crate::NetworkConfig;
use crate::Paths;
use crate::agent::lock;
use crate::agent::start_protocol::{NodeSpec, StartRequest, StartTask, StartupEvent};
use crate::agent::systemd;
use crate::api;
use crate::api::metrics;
use crate::config::edits;
use crate::host;
use crate::node::parts::NodeParts;
use crate::state::created_files::CreatedFiles;
use crate::state::files::{create_dir, file_error};
use crate::state::json_files::NodeState;
use crate::state::migration;

/// Limit for blocking tasks when the agent ends.
const BLOCKING_TASKS_TIMEOUT: Duration = Duration::from_secs(1);
/// Time that a join waits for free subnets. They also arrive later.
const SUBNETS_TIMEOUT: Duration = Duration::from_secs(1);
/// Connections for DNS, joins and watches of Consul together can exceed the usual limit of 1,024 file descriptors.
const MIN_DESCRIPTORS: u64 = 8_192;

/// Starts the node of this host and serves its API. Blocks until a client requests a shutdown, or until SIGTERM or SIGINT.
///
/// Must run outside of an async runtime, because it creates its own. Reports the result of the start by
/// [`StartupEvent::Ready`] or [`StartupEvent::Failed`]. After a failed first start, no files remain.
/// A member first [migrates](migration) the state of an earlier release. It then applies [edits of its configuration](crate::config::edits), and reports them as warnings.
/// Raises the process's limit of file descriptors to 8,192 if it is lower.
///
/// # Errors
/// [`ErrorKind::AlreadyExists`] if an agent is running, and the errors of the backends.
pub fn run(
    config: &HostConfig,
    request: StartRequest,
    on_event: impl Fn(StartupEvent),
) -> Result<()> {
    run_with_networks(config, &NetworkConfig::default(), request, on_event)
}

/// Same as [`run`], with other than the default settings for networks.
///
/// # Errors
/// Same as [`run`].
pub fn run_with_networks(
    config: &HostConfig,
    networks: &NetworkConfig,
    request: StartRequest,
    on_event: impl Fn(StartupEvent),
) -> Result<()> {
    raise_descriptor_limit();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .map_err(|source| {
            Error::new(ErrorKind::Internal, "could not start threads").with_source(source)
        })?;
    let mut lock = None;
    let result = lock::acquire(&config.paths()).and_then(|acquired| {
        lock = Some(acquired);
        runtime.block_on(run_node(config, networks, request, &on_event))
    });
    if let Err(error) = &result {
        let message = error.message_with_causes();
        tracing::error!(hint = error.hint(), "the agent failed: {message}");
        systemd::notify(NotifyState::Status(&Error::sanitize(&message)));
        on_event(StartupEvent::Failed(ErrorReport::from(error)));
    }
    runtime.shutdown_timeout(BLOCKING_TASKS_TIMEOUT);
    // Holds the lock until the process ends: a process that waits for it expects that the agent has released everything.
    std::mem::forget(lock);
    result
}

fn raise_descriptor_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    let minimum = limit.maximum.unwrap_or(u64::MAX).min(MIN_DESCRIPTORS);
    limit.current = limit.current.map(|current| current.max(minimum));
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!(%error, "could not raise the limit of file descriptors");
    }
}

/// Returns the node to start. Only members can resume, and only other hosts can boot or join.
async fn node_spec(
    config: &HostConfig,
    task: &StartTask,
    state: Option<&mut NodeState>,
    on_event: &impl Fn(StartupEvent),
) -> Result<NodeSpec> {
    let Some(state) = state else {
        let (StartTask::Boot { node } | StartTask::Join { node, .. }) = task else {
            let message = "this host is not a member of a cluster";
            return Err(Error::new(ErrorKind::NotFound, message).with_hint(
                "create a cluster with arpanet2 boot, or join one with arpanet2 server or client",
            ));
        };
        return Ok(node.clone());
    };
    let info = &state.membership.local_node;
    if !matches!(task, StartTask::Resume) {
        let message = format!(
            "this host is already node {} ({}) of the cluster {}",
            info.node, info.name, state.membership.cluster
        );
        return Err(Error::new(ErrorKind::AlreadyExists, message)
            .with_hint("arpanet2 start resumes the node, and arpanet2 reset removes it"));
    }
    let (node, warnings) = edits::apply_edits(config, state).await;
    for warning in warnings {
        tracing::warn!("{warning}");
        on_event(StartupEvent::Warning(warning));
    }
    Ok(node)
}

async fn run_node(
    config: &HostConfig,
    networks: &NetworkConfig,
    request: StartRequest,
    on_event: &impl Fn(StartupEvent),
) -> Result<()> {
    let paths = config.paths();
    migration::migrate(&paths).await?;
    let mut state = NodeState::read_with_records(&paths)?;
    let node = node_spec(config, &request.task, state.as_mut(), on_event).await?;
    create_dir(paths.state_dir(), 0o700)?;
    // They can contain former cluster keys.
    if let Err(error) = arpanet_util::file::remove_temporary_files(paths.state_dir()) {
        tracing::warn!(%error, "could not remove temporary files");
    }
    let was_member = state.is_some();
    let created_files = CreatedFiles::by_agent(&paths);
    let started = start_node(config, networks, &node, request, state, on_event).await;
    match &started {
        _ if was_member => {}
        Ok(_) => edits::record_flags(config, &node),
        Err(_) => created_files.remove(&paths),
    }
    let result = match started {
        Ok((parts, listener)) => serve_until_shutdown(config, parts, listener, on_event).await,
        Err(error) => Err(error),
    };
    let _ = std::fs::remove_file(paths.socket());
    result
}

/// Starts the node. Binds its sockets first, so that a conflict is found before the host is changed.
async fn start_node(
    config: &HostConfig,
    networks: &NetworkConfig,
    node: &NodeSpec,
    request: StartRequest,
    state: Option<NodeState>,
    on_event: &impl Fn(StartupEvent),
) -> Result<(NodeParts, UnixListener)> {
    let listener = bind_socket(&config.paths())?;
    host::require_free_port(TransportProtocol::Tcp, node.settings.port)?;

    let parts = NodeParts::build(config, networks, node, state.as_ref()).await?;
    start_cluster(&parts.cluster, request, state, on_event).await?;
    if let Err(error) = parts.operator_state.restore(&parts.cluster).await {
        tracing::error!(%error, "could not restore all registrations and hidden addresses");
    }
    parts.dns.set_node_ready();
    if let Err(error) = migration::remove_originals(&config.paths()) {
        tracing::warn!(%error, "could not remove the state files of an earlier release");
    }
    Ok((parts, listener))
}

async fn start_cluster(
    cluster: &Cluster,
    request: StartRequest,
    state: Option<NodeState>,
    on_event: &impl Fn(StartupEvent),
) -> Result<()> {
    let mut events = cluster.events();
    let start = async {
        if let Some(state) = state {
            return cluster.resume(state.membership).await;
        }
        let missing = || Error::new(ErrorKind::InvalidInput, "the start request has no password");
        let password = request.password.ok_or_else(missing)?;
        match request.task {
            StartTask::Join {
                role,
                seed,
                endpoint,
                replace,
                ..
            } => {
                let seed = Seed::new(seed, endpoint);
                cluster.join(&password, role, seed, replace).await?;
                // Waits for the first subnets, so that the node can create networks even if it is cut off next.
                let _ = tokio::time::timeout(SUBNETS_TIMEOUT, cluster.choose_subnet()).await;
                Ok(())
            }
            _ => cluster.boot(&password).await,
        }
    };
    tokio::pin!(start);
    loop {
        tokio::select! {
            // Reports all events before the result.
            biased;
            Ok(event) = events.recv() => match event {
                ClusterEvent::Progress { message } => on_event(StartupEvent::Progress(message)),
                ClusterEvent::Warning { message } => on_event(StartupEvent::Warning(message)),
                _ => {}
            },
            result = &mut start => return result,
        }
    }
}

async fn serve_until_shutdown(
    config: &HostConfig,
    parts: NodeParts,
    listener: UnixListener,
    on_event: &impl Fn(StartupEvent),
) -> Result<()> {
    let cluster = parts.cluster.clone();
    if let Err(error) =
        arpanet_util::file::replace_file(&config.paths().started_marker(), b"", 0o600)
    {
        tracing::warn!(%error, "could not record the start of the node");
    }
    let docker_networks = parts.docker_networks.clone();
    let descriptors = parts.descriptors.clone();
    let _metrics_server = config.metrics_address.map(|addr| {
        metrics::serve(addr, parts.clone()).inspect_err(|error| {
            let warning = error.message_with_causes();
            tracing::warn!("{warning}");
            on_event(StartupEvent::Warning(warning));
        })
    });
    let (shutdown_requests, mut receiver) = mpsc::channel(1);
    let api = api::router(parts, shutdown_requests);
    let server = tokio::spawn(async move { axum::serve(listener, api).await });
    tracing::info!(node = %cluster.local_node(), "ready");
    systemd::notify_ready();
    on_event(StartupEvent::Ready);
    let shutdown = wait_for_shutdown(&mut receiver).await?;
    systemd::notify(NotifyState::Stopping);
    tracing::info!(?shutdown, "shutting down");
    match shutdown {
        Shutdown::Detach => descriptors.keep(),
        Shutdown::Leave | Shutdown::Reset => descriptors.close(),
    }
    let result = match shutdown {
        Shutdown::Detach => cluster.stop().await,
        Shutdown::Leave => cluster.leave().await,
        Shutdown::Reset => cluster.decommission().await,
    };
    let restored = match (shutdown, docker_networks) {
        (Shutdown::Leave, Some(networks)) => networks.restore_docker_dns().await,
        _ => Ok(()),
    };
    server.abort();
    result.and(restored)
}

fn bind_socket(paths: &Paths) -> Result<UnixListener> {
    let path = paths.socket();
    // This process has the lock, so the file is a leftover of an earlier agent.
    let _ = std::fs::remove_file(&path);
    let listener = UnixListener::bind(&path).and_then(|listener| {
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).map(|()| listener)
    });
    listener.map_err(file_error("create the socket", &path))
}

/// Waits for a request or a signal. Signals only detach, so that a restart of the agent does not affect the cluster.
async fn wait_for_shutdown(requests: &mut mpsc::Receiver<Shutdown>) -> Result<Shutdown> {
    let failed =
        |source| Error::new(ErrorKind::Internal, "could not handle signals").with_source(source);
    let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
    Ok(tokio::select! {
        Some(shutdown) = requests.recv() => shutdown,
        _ = terminate.recv() => Shutdown::Detach,
        _ = interrupt.recv() => Shutdown::Detach,
    })
}
