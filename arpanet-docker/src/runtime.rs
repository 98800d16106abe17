//! The implementation of [`Runtime`] for Docker engines.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::addr::ROUTER_ADDRESS;
use arpanet_core::runtime::{
    Container, ContainerSpec, ContainerState, Exec, ExecSpec, LogOptions, Output, Pull, PullPolicy,
    PullReporter, PullRequest, ResolverConfig, RestartPolicy, Runtime, RuntimeCapabilities,
    validate_image_name,
};
use arpanet_core::watch::Watch;
use arpanet_core::{ContainerName, Error, ErrorKind, Result};
use arpanet_macros::async_impl;
use arpanet_util::keyed_mutex::{KeyedMutex, run_to_completion};
use bollard::errors::Error as Failure;
use bollard::models::{ContainerUpdateBody, RestartPolicy as Restart, RestartPolicyNameEnum};
use futures_util::StreamExt;
use ipnet::Ipv4Net;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use crate::client::{EngineClient, OPERATION_TIMEOUT};
use crate::config::DockerConfig;
use crate::engine_settings::EngineSettings;
use crate::error::{BACKEND, backend_error, if_found};
use crate::event_watcher::LazyEventWatcher;
use crate::image::inspect_defaults_by_name;
use crate::inventory::ContainerInventory;
use crate::label_store::LabelStore;
use crate::spec::{self, InspectedContainer};
use crate::{exec, host_resources, image, logs, resolver};

/// Stop timeout if neither the spec nor the container has one.
const DEFAULT_STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the engine can take to complete a change after its response.
const STATE_CHANGE_TIMEOUT: Duration = Duration::from_secs(30);

/// Poll interval while a container changes its state.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// [`Runtime`] on a Docker engine, or on Podman, which has the same API. See the crate's documentation.
///
/// Clones share their state. Dropping the last one ends its watches, and leaves the containers running.
///
/// # Managed containers
///
/// `list` and `watch` return the containers that `DockerRuntime` created. They also return other containers that have settings of arpanet2:
/// a label or the variable `WEAVE_CIDR`. The other methods accept any container by its name.
///
/// A setting can grant privileges in the whole cluster, so it counts only if the container's creator passed it. Settings from the image are ignored,
/// and reported in the container's `problems`. All settings are ignored if the image cannot be inspected, for example after `docker rmi -f`.
/// With the containerd image store, Docker before 28.1 cannot inspect an image with several platforms.
///
/// # Limits
///
/// - A container joins the cluster's network and gets its DNS servers shortly after its start, because Docker creates the network namespace only then.
///   A program that connects at once must retry.
/// - Containers with the network mode `host`, `container:` or `ns:` never join the cluster's network, because they have no namespace of their own.
/// - `set_resolver` changes a container's `/etc/resolv.conf`. It skips containers with `--dns` or in user-defined networks, and does not work if the engine
///   runs in a virtual machine.
/// - `create` pulls a missing image without credentials. For a private image, pass credentials to `pull`; this crate does not read `config.json`.
/// - An operation on a container completes even if its caller is cancelled. Later operations on that container wait for it.
/// - Dropping a command of `exec` kills its process. If the engine is in another PID namespace, the command keeps running.
/// - When a container with a terminal restarts, followed logs might repeat up to one second of its output.
#[derive(Debug, Clone)]
pub struct DockerRuntime {
    inner: Arc<EngineRuntime>,
}

#[derive(Debug)]
struct EngineRuntime {
    inventory: Arc<ContainerInventory>,
    container_locks: KeyedMutex,
    events: LazyEventWatcher,
}

impl DockerRuntime {
    /// Creates a runtime without connecting to the engine.
    ///
    /// Calls return [`ErrorKind::Unavailable`] while the engine is down, and succeed again after its restart.
    ///
    /// # Errors
    /// [`ErrorKind::Corrupt`] if the file with label changes is damaged.
    pub fn open(config: DockerConfig) -> Result<Self> {
        let label_store = LabelStore::open(config.labels)?;
        let inner = EngineRuntime {
            inventory: Arc::new(ContainerInventory::new(config.socket, label_store)),
            container_locks: KeyedMutex::default(),
            events: LazyEventWatcher::default(),
        };
        Ok(Self {
            inner: Arc::new(inner),
        })
    }

    /// Creates a runtime and checks that the engine responds.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] if no engine responds at the socket; [`ErrorKind::PermissionDenied`]; errors of
    /// [`open`](Self::open).
    pub async fn connect(config: DockerConfig) -> Result<Self> {
        let runtime = Self::open(config)?;
        runtime.version().await?;
        Ok(runtime)
    }

    /// Returns the engine's version, such as `20.10.24`.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] if the engine does not respond.
    pub async fn version(&self) -> Result<String> {
        let client = &self.inner.inventory.client;
        let version = client.query(async |docker| docker.version().await).await;
        let version = version.map_err(|error| error.operation("connect to the engine"))?;
        Ok(version.version.unwrap_or_default())
    }

    /// Connects to the engine, and returns the negotiated version of its API. This is faster than [`version`](Self::version).
    ///
    /// A second call returns the same version without a request, unless another call has failed since.
    ///
    /// # Errors
    /// Same as [`version`](Self::version).
    pub async fn api_version(&self) -> Result<String> {
        let client = &self.inner.inventory.client;
        let version = client
            .query(async |docker| Ok(docker.client_version()))
            .await;
        let version = version.map_err(|error| error.operation("connect to the engine"))?;
        Ok(version.to_string())
    }

    /// Restores the engine's DNS settings in all running containers. Used when arpanet2 is removed from a host. A second call
    /// has no effect.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] if the engine does not respond; otherwise the first failure, after all containers were tried.
    pub async fn restore_resolvers(&self) -> Result<()> {
        let restored = resolver::restore_all(&self.inner.inventory).await;
        restored.map_err(|error| error.operation("restore the name servers"))
    }

    /// Runs an operation after all earlier ones on the same container, and completes it if the caller is cancelled.
    async fn run_exclusive<T: Send + 'static, F>(
        &self,
        operation: &'static str,
        name: &ContainerName,
        run: impl FnOnce(Arc<EngineRuntime>, ContainerName) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let run = run(Arc::clone(&self.inner), name.clone());
        let locks = &self.inner.container_locks;
        let result = locks.run_exclusive(name.as_str(), run).await;
        result.map_err(|error| error.operation(operation))
    }
}

impl EngineRuntime {
    fn client(&self) -> &EngineClient {
        &self.inventory.client
    }

    async fn create(self: Arc<Self>, spec: ContainerSpec) -> Result<Container> {
        let name = spec::validate(&spec)?;
        if spec.memory_bytes.is_some() {
            host_resources::check_memory_controller(&self.client().get_json("/info").await?)?;
        }
        let mut body = spec::create_body(&spec, name)?;
        // The search domain of the cluster would replace those of the engine.
        if spec.dns == [ROUTER_ADDRESS]
            && let Some(domains) = body
                .host_config
                .as_mut()
                .and_then(|config| config.dns_search.as_mut())
        {
            domains.extend(
                EngineSettings::fetch(self.client().socket())
                    .await
                    .dns_search,
            );
        }
        if spec.pull == PullPolicy::Always {
            match if_found(self.inventory.get(name).await)? {
                Some(existing) => return reuse_existing(existing, &spec),
                None => self.pull(&spec).await?,
            }
        }
        let deadline = Instant::now() + STATE_CHANGE_TIMEOUT;
        loop {
            let (mut body, image) = (body.clone(), spec.image.as_deref().unwrap_or_default());
            if let Some(defaults) = inspect_defaults_by_name(self.client(), image).await {
                defaults.override_labels(body.labels.get_or_insert_default());
            }
            let created = self.client().create_container(name.as_str(), body);
            let Err(error) = created.await else {
                let container = self.inventory.get(name).await?.container;
                if !spec::is_host_name(name) {
                    let (labels, name) = (&self.inventory.label_store, name.to_string());
                    labels
                        .set(&container.id, spec::ORIGINAL_NAME_LABEL, Some(name), None)
                        .await?;
                }
                self.events.refresh(&container.id);
                return Ok(container);
            };
            match error.kind() {
                // Another container has the name.
                ErrorKind::Conflict => match self.inventory.get(name).await {
                    Ok(existing) => return reuse_existing(existing, &spec),
                    // The other container is being removed.
                    Err(error)
                        if error.kind() == ErrorKind::NotFound && Instant::now() < deadline =>
                    {
                        sleep(POLL_INTERVAL).await;
                    }
                    Err(_) => return Err(error),
                },
                ErrorKind::NotFound => {
                    self.pull(&spec).await?;
                    if Instant::now() > deadline + OPERATION_TIMEOUT {
                        return Err(error);
                    }
                }
                _ => return Err(host_resources::explain_create_error(error)),
            }
        }
    }

    /// Pulls the image of a container by its policy, without credentials.
    async fn pull(&self, spec: &ContainerSpec) -> Result<()> {
        let image = spec.image.as_deref().unwrap_or_default();
        let request = PullRequest::new(image).policy(spec.pull);
        let pulled = image::pull(self.client(), &request, &PullReporter::default()).await;
        pulled.map(drop)
    }

    async fn start(self: Arc<Self>, name: ContainerName) -> Result<()> {
        let inspected = self.inventory.get(&name).await?;
        self.set_restart_policy(&inspected, RestartPolicyNameEnum::ALWAYS)
            .await?;
        let id = inspected.container.id;
        let Err(error) = self.client().start_container(&id).await else {
            self.inventory.watched.forget(&id);
            self.events.refresh(&id);
            return Ok(());
        };
        if matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Timeout) {
            return Err(error);
        }
        // Engines report an invalid command with different errors, but all of them set the exit code of a shell.
        let inspected = self.inventory.get_without_image(&name).await?;
        if matches!(inspected.exit_code, 126 | 127) {
            let message = format!("{name} cannot be started: {error}");
            return Err(backend_error(ErrorKind::InvalidInput, message));
        }
        Err(host_resources::explain_start_error(&name, error))
    }

    /// Sets the engine's restart policy for a container with [`RestartPolicy::Always`].
    ///
    /// A running container has `always`: an engine that restarts after a crash treats running containers as stopped, and does
    /// not restart those with `unless-stopped`. A stopped container has `unless-stopped`, so that it stays stopped.
    async fn set_restart_policy(
        &self,
        inspected: &InspectedContainer,
        policy: RestartPolicyNameEnum,
    ) -> Result<()> {
        let has_always_policy = inspected.original_spec.as_ref().map(|spec| spec.restart)
            == Some(RestartPolicy::Always);
        if !has_always_policy || inspected.restart_policy == Some(policy) {
            return Ok(());
        }
        let id = inspected.container.id.as_str();
        let body = ContainerUpdateBody {
            restart_policy: Some(Restart {
                name: Some(policy),
                maximum_retry_count: None,
            }),
            ..ContainerUpdateBody::default()
        };
        let client = self.client();
        let updated = client.change(async |docker| docker.update_container(id, body).await);
        // `NotFound` means that the container is gone, which the next request reports, or that this is Podman before 5, which
        // cannot change the policy.
        if_found(updated.await).map(drop)
    }

    async fn stop(self: Arc<Self>, name: ContainerName) -> Result<i32> {
        let inspected = self.inventory.get_without_image(&name).await?;
        self.set_restart_policy(&inspected, RestartPolicyNameEnum::UNLESS_STOPPED)
            .await?;
        match inspected.container.state {
            ContainerState::Exited { code } if !inspected.is_restarting => return Ok(code),
            ContainerState::Created => return Ok(0),
            _ => {}
        }
        let timeout = inspected.stop_timeout.unwrap_or(DEFAULT_STOP_TIMEOUT);
        let id = inspected.container.id;
        let limit = OPERATION_TIMEOUT.saturating_add(timeout);
        let stopping = self.client().stop_container(&id, timeout);
        // The exit code of a container with `--rm` is lost unless a request is already waiting for it.
        let code = self.wait_for_exit_code(&id, limit);
        tokio::pin!(code, stopping);
        let received = tokio::select! {
            biased;
            received = &mut code => stopping.await.map(|()| Some(received))?,
            stopped = &mut stopping => stopped.map(|()| None)?,
        };
        self.inventory.watched.forget(&id);
        let final_code = async {
            match received {
                Some(received) => received,
                None => code.await,
            }
        };
        let deadline = Instant::now() + STATE_CHANGE_TIMEOUT;
        loop {
            match if_found(self.inventory.get_without_image(&name).await)? {
                Some(inspected) if inspected.container.id == id => {
                    match inspected.container.state {
                        ContainerState::Exited { code } if !inspected.is_restarting => {
                            return Ok(code);
                        }
                        _ if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                        _ => {
                            let message = format!("{name} does not stop");
                            return Err(backend_error(ErrorKind::Timeout, message));
                        }
                    }
                }
                _ => return final_code.await,
            }
        }
    }

    /// Waits until a running container exits, and returns its exit code.
    async fn wait_for_exit_code(&self, id: &str, limit: Duration) -> Result<i32> {
        let docker = self.client().connect(limit).await?;
        let mut exits = docker.wait_container(id, None);
        let exit = tokio::time::timeout(limit, exits.next()).await;
        let code = match exit.unwrap_or(Some(Err(Failure::RequestTimeoutError))) {
            Some(Ok(exit)) => exit.status_code,
            Some(Err(Failure::DockerContainerWaitError { code, .. })) => code,
            Some(Err(failure)) => return Err(self.client().map_error(failure)),
            None => {
                return Err(backend_error(
                    ErrorKind::Unavailable,
                    "the engine ended the wait request",
                ));
            }
        };
        Ok(i32::try_from(code).unwrap_or(i32::MAX))
    }

    async fn remove(self: Arc<Self>, name: ContainerName) -> Result<()> {
        let deadline = Instant::now() + STATE_CHANGE_TIMEOUT;
        while let Some(inspected) = if_found(self.inventory.get_without_image(&name).await)? {
            let id = inspected.container.id;
            match self.client().remove_container(&id).await {
                Ok(true) => {
                    self.inventory.remove_label_changes([&id]);
                    self.inventory.watched.forget(&id);
                    self.events.refresh(&id);
                    break;
                }
                Ok(false) => {}
                // Another client is removing the container.
                Err(error) if error.kind() == ErrorKind::Conflict && Instant::now() < deadline => {
                    sleep(POLL_INTERVAL).await;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    async fn set_label(
        self: Arc<Self>,
        name: ContainerName,
        label: String,
        value: Option<String>,
    ) -> Result<()> {
        let inspected = self.inventory.watched_or_inspect(&name).await?;
        let inspected = self.inventory.convert(&inspected).await?;
        let id = &inspected.container.id;
        self.inventory
            .label_store
            .set(id, &label, value, inspected.original_labels.get(&label))
            .await?;
        self.inventory.mark_changed(id);
        self.events.refresh(id);
        Ok(())
    }
}

/// Returns an existing container if it was created from the same spec.
fn reuse_existing(existing: InspectedContainer, spec: &ContainerSpec) -> Result<Container> {
    if existing.original_spec.as_ref() == Some(spec) {
        return Ok(existing.container);
    }
    let name = &existing.container.name;
    let message = match existing.original_spec {
        Some(_) => format!("a container {name} with another spec exists"),
        None => format!("a container {name} of another docker client exists"),
    };
    Err(backend_error(ErrorKind::Conflict, message))
}

#[async_impl]
impl Runtime for DockerRuntime {
    fn name(&self) -> &'static str {
        BACKEND
    }

    fn capabilities(&self) -> RuntimeCapabilities {
        // The engine creates the network namespace when it starts the container.
        RuntimeCapabilities::all()
            .without_attach_before_start()
            .with_mounts()
            .with_ports()
            .with_limits()
            .with_engine_options()
    }

    async fn pull(&self, request: &PullRequest) -> Result<Pull> {
        validate_image_name(&request.image)
            .map_err(|error| error.operation("pull").backend(BACKEND))?;
        let (inner, request) = (Arc::clone(&self.inner), request.clone());
        Ok(Pull::spawn(async move |reporter| {
            let pulled = image::pull(&inner.inventory.client, &request, &reporter).await;
            pulled.map_err(|error| error.operation("pull"))
        }))
    }

    async fn create(&self, spec: &ContainerSpec) -> Result<Container> {
        let supported = self.capabilities().check(BACKEND, spec);
        let name = supported.and_then(|()| spec::validate(spec));
        let name = name.map_err(|error| error.operation("create"))?;
        let spec = spec.clone();
        self.run_exclusive("create", name, |inner, _| inner.create(spec))
            .await
    }

    async fn start(&self, name: &ContainerName) -> Result<()> {
        self.run_exclusive("start", name, EngineRuntime::start)
            .await
    }

    async fn stop(&self, name: &ContainerName) -> Result<i32> {
        // Not exclusive, so that `remove` does not wait for the stop timeout.
        run_to_completion(Arc::clone(&self.inner).stop(name.clone()))
            .await
            .map_err(|error| error.operation("stop"))
    }

    async fn remove(&self, name: &ContainerName) -> Result<()> {
        self.run_exclusive("remove", name, EngineRuntime::remove)
            .await
    }

    async fn inspect(&self, name: &ContainerName) -> Result<Container> {
        let inspected = self.inner.inventory.get(name).await;
        let inspected = inspected.map_err(|error| error.operation("inspect"))?;
        Ok(inspected.container)
    }

    async fn list(&self) -> Result<Vec<Container>> {
        let all = self.inner.inventory.list().await;
        all.map_err(|error| error.operation("list containers"))
    }

    /// If the engine does not respond within 5 seconds, the watch starts with an empty snapshot. It is
    /// [stale](arpanet_core::watch::Change::Stale) until the engine responds.
    async fn watch(&self) -> Result<Watch<ContainerName, Container>> {
        Ok(self.inner.events.watch(&self.inner.inventory).await)
    }

    async fn logs(
        &self,
        name: &ContainerName,
        options: LogOptions,
    ) -> Result<mpsc::Receiver<Output>> {
        let logs = logs::stream_logs(&self.inner.inventory, name, options).await;
        logs.map_err(|error: Error| error.operation("read logs"))
    }

    async fn exec(&self, name: &ContainerName, spec: &ExecSpec) -> Result<Exec> {
        let inventory = Arc::clone(&self.inner.inventory);
        run_to_completion(exec::exec(inventory, name.clone(), spec.clone()))
            .await
            .map_err(|error| error.operation("exec"))
    }

    async fn set_label(
        &self,
        name: &ContainerName,
        label: &str,
        value: Option<String>,
    ) -> Result<()> {
        let label = label.to_owned();
        self.run_exclusive("set a label", name, |inner, name| {
            inner.set_label(name, label, value)
        })
        .await
    }

    /// Changes the file that the engine mounts as `/etc/resolv.conf`, and writes again at each start. Containers in
    /// user-defined networks keep 127.0.0.11.
    async fn set_resolver(
        &self,
        name: &ContainerName,
        resolver: Option<ResolverConfig>,
    ) -> Result<bool> {
        self.run_exclusive("set a resolver", name, |inner, name| async move {
            resolver::set(&inner.inventory, &name, resolver).await
        })
        .await
    }

    async fn bridge_address(&self) -> Result<Option<Ipv4Addr>> {
        // An engine can run without its default bridge.
        let network = if_found(self.inner.client().inspect_network("bridge").await)
            .map_err(|error| error.operation("find the bridge"))?;
        let pools = network.and_then(|network| network.ipam?.config);
        let pools = pools.unwrap_or_default().into_iter();
        Ok(pools
            .filter_map(|pool| pool.gateway.or(pool.subnet))
            .find_map(|text| parse_bridge_address(&text)))
    }
}

/// Parses the bridge's address from its gateway or its subnet. Without a configured gateway, the engine uses the first address,
/// but reports it only after its first restart.
fn parse_bridge_address(text: &str) -> Option<Ipv4Addr> {
    match text.parse::<Ipv4Net>() {
        Ok(subnet) if subnet.addr() == subnet.network() => subnet.hosts().next(),
        Ok(gateway) => Some(gateway.addr()),
        Err(_) => text.parse().ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::parse_bridge_address;

    #[test]
    fn uses_the_first_address_of_a_bridge_without_a_gateway() {
        for (text, expected) in [
            ("172.17.0.1", Some("172.17.0.1")),
            ("172.17.0.9/16", Some("172.17.0.9")),
            ("172.17.0.0/16", Some("172.17.0.1")),
            ("fd00::1", None),
            ("fd00::/64", None),
        ] {
            let expected = expected.map(|ip| ip.parse().unwrap());
            assert_eq!(parse_bridge_address(text), expected, "{text}");
        }
    }
}
