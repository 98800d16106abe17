//! Docker's network driver `arpanet`, on top of the cluster.
//!
//! Docker connects to a plugin socket, which a process of its own serves: the plugin proxy. It outlives the agent, so that Docker
//! can remove networks while no agent runs. [`ensure_proxy`] starts it, and [`run_plugin_proxy`] is its main function.

use std::ffi::OsString;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::blocking::run_blocking;
use arpanet_core::cluster::{Subsystem, SubsystemContext};
use arpanet_core::network::Confinement;
use arpanet_core::overlay::{ContainerEndpoint, EndpointLink};
use arpanet_core::task::spawn_boxed;
use arpanet_core::{AppAddr, AppNet, Cluster, EndpointId, Error, ErrorKind, Result};
use arpanet_docker::driver::{
    self, DriverServer, EngineRepair, EngineSync, NetworkBackend, NetworkDriver, NewNetwork,
    PluginProxyConfig, SubnetRequest,
};
use arpanet_macros::async_impl;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::confinement::Confiner;
use super::own_address;
use crate::backends::host_network::HostNetworkSubsystem;
use crate::config::HostConfig;
use crate::dns::ClusterDns;
use crate::dns::sandbox;
use crate::paths::Paths;
use crate::process::descriptor_store::holder;
use crate::process::helper_program::HelperProgram;
use crate::ticks::next_tick;

const PROXY_START_TIMEOUT: Duration = Duration::from_secs(5);
const PROXY_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Implements the requests of the driver.
#[derive(Debug)]
struct ClusterNetworkBackend {
    dns: Arc<ClusterDns>,
    host_network: Arc<HostNetworkSubsystem>,
    cluster: Cluster,
    sync: Arc<EngineSync>,
    confiner: Arc<Confiner>,
}

#[async_impl]
impl NetworkBackend for ClusterNetworkBackend {
    async fn find_free_network(&self) -> Result<AppNet> {
        self.cluster.plumbing().find_free_network(&[])
    }

    async fn request_subnet(&self, request: &SubnetRequest) -> Result<AppNet> {
        if request.net.is_none() {
            self.host_network.refresh().await?;
        }
        self.sync.request_subnet(request).await
    }

    async fn release_subnet(&self, net: AppNet) {
        self.sync.release_subnet(net);
    }

    async fn add_network(&self, network: &NewNetwork) -> Result<()> {
        self.sync.add_engine_network(network).await
    }

    async fn remove_engine_network(&self, id: &str) -> Result<()> {
        self.sync.remove_engine_network(id).await
    }

    // `remove_engine_network` has done everything.
    async fn remove_network(&self, _: AppNet) -> Result<()> {
        Ok(())
    }

    async fn reserve_address(&self, net: AppNet, ip: Option<Ipv4Addr>) -> Result<AppAddr> {
        self.sync.reserve_address(net, ip).await
    }

    async fn release_address(&self, addr: AppAddr) -> Result<()> {
        self.cluster.plumbing().release(addr).await
    }

    async fn create_endpoint(&self, endpoint: &ContainerEndpoint) -> Result<EndpointLink> {
        self.sync.check_isolation(endpoint.addr)?;
        self.cluster.overlay().create_endpoint(endpoint).await
    }

    async fn delete_endpoint(&self, endpoint: &EndpointId) -> Result<()> {
        self.cluster.overlay().delete_endpoint(endpoint).await
    }

    async fn confine_sandbox(
        &self,
        path: &Path,
        endpoints: Vec<(AppAddr, Confinement)>,
    ) -> Result<()> {
        if let Some(sandboxes) = self.dns.sandboxes() {
            let inbound_only = endpoints.iter().filter(|(_, own)| own.is_inbound_only);
            sandboxes.hide_networks(
                path,
                inbound_only.filter_map(|(addr, _)| addr.net()).collect(),
            );
        }
        self.confiner.confine(path, endpoints).await
    }

    async fn update_sandbox(&self, path: &Path, addresses: Vec<AppAddr>) {
        if addresses.is_empty() {
            self.confiner.release(path).await;
        }
        if let Some(sandboxes) = self.dns.sandboxes() {
            sandboxes.update(path, addresses).await;
        }
    }

    async fn container_endpoints(&self) -> Result<Vec<(EndpointId, AppAddr)>> {
        self.cluster.overlay().container_endpoints().await
    }
}

/// The driver and its plugin proxy.
#[derive(Debug)]
pub(crate) struct NetworkDriverSubsystem {
    paths: Paths,
    engine_socket: PathBuf,
    dns: Arc<ClusterDns>,
    host_network: Arc<HostNetworkSubsystem>,
    helper: HelperProgram,
    running: Mutex<Option<RunningNetworkDriver>>,
}

#[derive(Debug)]
struct RunningNetworkDriver {
    _server: DriverServer,
    _engine_repair: EngineRepair,
    driver: Arc<NetworkDriver>,
    sync: Arc<EngineSync>,
    _proxy_watch: AbortOnDropHandle<()>,
    _host_watch: AbortOnDropHandle<()>,
    _port_watch: AbortOnDropHandle<()>,
}

impl NetworkDriverSubsystem {
    /// Creates the driver for the Docker engine at this socket. Starts nothing.
    pub(crate) fn new(
        paths: &Paths,
        engine_socket: PathBuf,
        helper: HelperProgram,
        dns: Arc<ClusterDns>,
        host_network: Arc<HostNetworkSubsystem>,
    ) -> Self {
        Self {
            paths: paths.clone(),
            engine_socket,
            dns,
            host_network,
            helper,
            running: Mutex::default(),
        }
    }

    /// Lets containers use Docker's own DNS until the node starts again.
    pub(crate) async fn restore_docker_dns(&self) -> Result<()> {
        restore_docker_dns(&self.paths, &self.engine_socket).await
    }

    /// Waits until the engine has followed the creation or removal of a network; see [`EngineSync::wait_for_engine`].
    pub(crate) async fn wait_for_engine(&self, name: &str) {
        let sync = self
            .running
            .lock()
            .as_ref()
            .map(|running| Arc::clone(&running.sync));
        if let Some(sync) = sync {
            sync.wait_for_engine(name).await;
        }
    }
}

#[async_impl]
impl Subsystem for NetworkDriverSubsystem {
    fn name(&self) -> &'static str {
        "Docker's network driver"
    }

    async fn start(&self, context: &SubsystemContext) -> Result<()> {
        if self.running.lock().is_some() {
            return Ok(());
        }
        ensure_proxy(&self.paths, &self.helper).await?;
        let cluster = context
            .cluster
            .upgrade()
            .ok_or_else(|| Error::new(ErrorKind::Unavailable, "the node is still starting"))?;
        let runtime = Arc::clone(cluster.runtime()?);
        let file = self.paths.engine_networks_file();
        let sync = Arc::new(EngineSync::open(cluster.clone(), &self.engine_socket, file).await?);
        let confiner = Arc::new(Confiner::new(cluster.clone(), self.engine_socket.clone()));
        let backend = Arc::new(ClusterNetworkBackend {
            confiner: Arc::clone(&confiner),
            dns: Arc::clone(&self.dns),
            host_network: Arc::clone(&self.host_network),
            cluster,
            sync: Arc::clone(&sync),
        });
        let state = self.paths.driver_state();
        let driver = run_blocking(move || NetworkDriver::open(state, backend)).await?;
        driver.correct_hosts_files(&self.engine_socket);
        sync.set_driver(&driver);
        let journal = self.paths.driver_journal();
        let server = DriverServer::start(
            Arc::clone(&driver),
            self.paths.driver_socket(),
            Some(&journal),
        );
        let server = server.await?;
        sync.start().await;
        *self.running.lock() = Some(RunningNetworkDriver {
            _server: server,
            _host_watch: AbortOnDropHandle::new(spawn_boxed(confiner.follow_hosts())),
            _port_watch: AbortOnDropHandle::new(spawn_boxed(own_address::follow_containers(
                runtime,
            ))),
            _engine_repair: EngineRepair::start(Arc::clone(&driver), &self.engine_socket),
            driver,
            sync,
            _proxy_watch: AbortOnDropHandle::new(spawn_boxed(watch_proxy(
                self.paths.clone(),
                self.helper.clone(),
            ))),
        });
        Ok(())
    }

    /// The proxy continues to run while the engine has networks of the driver, to process their removal.
    async fn stop(&self) -> Result<()> {
        let Some(running) = self.running.lock().take() else {
            return Ok(());
        };
        // A network that the engine finishes later would escape the cleanup of a reset.
        running.sync.stop().await;
        let has_networks = !running.driver.networks().is_empty();
        drop(running);
        match has_networks {
            true => Ok(()),
            false => driver::stop_proxy(Path::new(driver::PLUGIN_SOCKET)).await,
        }
    }
}

async fn restore_docker_dns(paths: &Paths, engine_socket: &Path) -> Result<()> {
    for sandbox in driver::stored_sandboxes(paths.driver_state())? {
        sandbox::remove_redirect(engine_socket, &sandbox).await;
    }
    Ok(())
}

/// Removes the networks of the driver from the Docker engine, and ends the proxy. If the engine is not running, its networks
/// remain, and containers in them cannot start.
///
/// # Errors
/// If the plugin socket cannot be removed.
pub(crate) async fn remove_driver(config: &HostConfig) -> Result<()> {
    if let Err(error) = restore_docker_dns(&config.paths(), &config.docker_config().socket).await {
        tracing::warn!(%error, "could not restore Docker's DNS in containers");
    }
    let plugin_socket = Path::new(driver::PLUGIN_SOCKET);
    if driver::proxy_version(plugin_socket).await.is_some()
        && let Err(error) = driver::remove_networks(&config.docker_config().socket).await
    {
        tracing::warn!(%error, "could not remove the networks of the driver from Docker");
    }
    // The identity is written once, when the host becomes a node.
    if let Ok(joined_at) = config
        .paths()
        .identity_file()
        .metadata()
        .and_then(|file| file.modified())
        && config.paths().driver_state().exists()
        && let Err(error) =
            driver::remove_gateway_bridge(&config.docker_config().socket, joined_at).await
    {
        tracing::warn!(%error, "could not remove docker_gwbridge");
    }
    driver::stop_proxy(plugin_socket).await
}

/// Starts the plugin proxy if it is not running, and replaces one of another version.
///
/// # Errors
/// [`ErrorKind::Unavailable`] if it does not start within 5 seconds.
pub(crate) async fn ensure_proxy(paths: &Paths, helper: &HelperProgram) -> Result<()> {
    let socket = Path::new(driver::PLUGIN_SOCKET);
    let version = format!("{} {}", driver::PROXY_VERSION, helper.build_id());
    let is_running = || async { driver::proxy_version(socket).await.as_ref() == Some(&version) };
    if is_running().await {
        return Ok(());
    }
    let failed = || {
        let message = format!("could not start the plugin proxy at {}", socket.display());
        Error::new(ErrorKind::Unavailable, message)
    };
    let mut proxy = Command::new(helper.path()?)
        .arg("plugin-proxy")
        .arg(socket)
        .arg(paths.driver_socket())
        .arg(paths.driver_journal())
        .arg(&version)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .map_err(|source| failed().with_source(source))?;
    let started_at = Instant::now();
    while !is_running().await {
        let exit_status = proxy.try_wait().ok().flatten();
        if exit_status.is_some() || started_at.elapsed() > PROXY_START_TIMEOUT {
            return Err(failed());
        }
        sleep(Duration::from_millis(1)).await;
    }
    // Reaps the process if it ends before the agent. The agent's end would wait for a blocking task of the runtime.
    let _ = std::thread::Builder::new().spawn(move || proxy.wait());
    Ok(())
}

async fn watch_proxy(paths: Paths, helper: HelperProgram) {
    loop {
        next_tick(PROXY_CHECK_INTERVAL).await;
        if let Err(error) = ensure_proxy(&paths, &helper).await {
            tracing::warn!(%error, "Docker cannot use the network driver");
        }
    }
}

/// Runs the plugin proxy. Its arguments are the plugin socket, the agent's socket, the journal, and the version.
///
/// With other arguments, the agent uses this function for the process that keeps its sockets open during a restart.
///
/// # Errors
/// [`ErrorKind::InvalidInput`] for a wrong number of arguments, and errors of the sockets.
pub async fn run_plugin_proxy(args: &[OsString]) -> Result<()> {
    // Leaves the session of the agent. Fails if the process already leads one.
    let _ = nix::unistd::setsid();
    if let [role, state_dir, run_dir] = args
        && role == holder::ARGUMENT
    {
        let paths = Paths::new(state_dir.into(), run_dir.into());
        let hold = move || {
            // The agent has left its DNS entry for the next one. Resolvers skip the entry if it cannot be removed.
            holder::run(&paths, || drop(crate::dns::host::remove_entry())).map_err(|source| {
                Error::new(ErrorKind::Unavailable, "could not hold the agent's sockets")
                    .with_source(source)
            })
        };
        return run_blocking(hold).await;
    }
    let [plugin_socket, agent_socket, journal, version] = args else {
        return Err(Error::new(
            ErrorKind::InvalidInput,
            "this command is internal: the agent runs it",
        ));
    };
    let config = PluginProxyConfig::new(plugin_socket, agent_socket, journal);
    driver::run_proxy(config.version(version.to_string_lossy()), || {}).await
}
