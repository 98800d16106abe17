//! Implements the trait [`Runtime`] with the [`ContainerManager`].

use std::sync::Arc;

use arpanet_core::runtime::{
    Container, ContainerSpec, Exec, ExecSpec, LogOptions, Output, Runtime, RuntimeCapabilities,
};
use arpanet_core::watch::Watch;
use arpanet_core::{ContainerName, Result};
use arpanet_macros::async_impl;
use arpanet_util::keyed_mutex::run_to_completion;
use tokio::sync::mpsc;

use crate::config::ProcessConfig;
use crate::container_manager::{self, ContainerManager};
use crate::error::BACKEND;
use crate::{exec, log_stream};

/// [`Runtime`] that runs commands of the host in separate namespaces. See the documentation of the crate.
///
/// Clones share the same containers. When the last clone is dropped, the containers continue. The next runtime with the same state
/// directory adopts them.
///
/// # Stops, restarts and failures
///
/// - `stop` sends SIGTERM to the command, and kills all processes of the container after the grace period.
/// - A restart policy restarts the command in the same namespaces, so the container keeps its addresses.
/// - Exit codes are those of a shell: 128 + N after signal N, 127 for a missing command, and 126 for one that cannot be executed.
/// - If your program is killed or upgraded, containers keep running. The next `open` adopts them.
/// - If a shim is killed or the machine reboots, the container gets the exit code 137. The policy `Always` restarts it.
/// - If the disk is full, containers keep running but lose output. `create` and `start` return `Exhausted`.
///
/// # The state directory
///
/// `state_dir/NAME` has the spec, status and output of a container. Only one runtime can use a state directory at a time.
/// If a file is damaged, `open` fails and reports its path, because the container might still run. To remove that container, kill its processes and delete its directory.
#[derive(Debug, Clone)]
pub struct ProcessRuntime {
    manager: Arc<ContainerManager>,
}

impl ProcessRuntime {
    /// Locks the state directory, and adopts its containers.
    ///
    /// Containers that exited in the meantime have their exit code. Containers that were killed by a reboot, or together with their
    /// shim, have the exit code 137. If their restart policy is `Always`, they are started again.
    ///
    /// The tokio runtime must have I/O and time enabled.
    ///
    /// # Errors
    /// - [`Conflict`](arpanet_core::ErrorKind::Conflict) if another runtime uses the directory, after two seconds.
    /// - [`Corrupt`](arpanet_core::ErrorKind::Corrupt) or [`Incompatible`](arpanet_core::ErrorKind::Incompatible) if a file cannot be read. The message has its path.
    pub async fn open(config: ProcessConfig) -> Result<Self> {
        let manager = ContainerManager::open(config)
            .await
            .map_err(|error| error.operation("open the process runtime"))?;
        Ok(Self { manager })
    }

    /// Unlocks the state directory and ends all watches, as dropping the last clone does. A second call does nothing.
    ///
    /// The containers continue. Afterwards, this runtime has none, and cannot create any.
    pub fn close(&self) {
        self.manager.close();
    }
}

/// See [`KeyedMutex::run_exclusive`](arpanet_util::keyed_mutex::KeyedMutex::run_exclusive).
async fn run_exclusive<T: Send + 'static>(
    manager: &ContainerManager,
    name: &ContainerName,
    operation: &'static str,
    future: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let result = manager.container_locks.run_exclusive(name.as_str(), future);
    result
        .await
        .map_err(|error| error.operation(operation).backend(BACKEND))
}

#[async_impl]
impl Runtime for ProcessRuntime {
    fn name(&self) -> &'static str {
        BACKEND
    }

    fn capabilities(&self) -> RuntimeCapabilities {
        // `set_resolver` is unsupported: without servers in the spec, no file is mounted over /etc/resolv.conf.
        RuntimeCapabilities::all()
            .without_images()
            .without_resolver()
    }

    async fn create(&self, spec: &ContainerSpec) -> Result<Container> {
        let supported = self.capabilities().check(BACKEND, spec);
        supported.map_err(|error| error.operation("create"))?;
        let name =
            container_manager::validate_spec(spec).map_err(|error| error.operation("create"))?;
        let operation = Arc::clone(&self.manager).create(name.clone(), spec.clone());
        run_exclusive(&self.manager, &name, "create", operation).await
    }

    async fn start(&self, name: &ContainerName) -> Result<()> {
        let operation = Arc::clone(&self.manager).start(name.clone());
        run_exclusive(&self.manager, name, "start", operation).await
    }

    async fn stop(&self, name: &ContainerName) -> Result<i32> {
        run_to_completion(Arc::clone(&self.manager).stop(name.clone()))
            .await
            .map_err(|error| error.operation("stop").backend(BACKEND))
    }

    async fn remove(&self, name: &ContainerName) -> Result<()> {
        let operation = Arc::clone(&self.manager).remove(name.clone());
        run_exclusive(&self.manager, name, "remove", operation).await
    }

    async fn inspect(&self, name: &ContainerName) -> Result<Container> {
        Ok(self.manager.container(name)?.snapshot())
    }

    async fn list(&self) -> Result<Vec<Container>> {
        let containers = self.manager.list();
        Ok(containers
            .iter()
            .map(|container| container.snapshot())
            .collect())
    }

    async fn watch(&self) -> Result<Watch<ContainerName, Container>> {
        Ok(self.manager.hub.watch())
    }

    async fn logs(
        &self,
        name: &ContainerName,
        options: LogOptions,
    ) -> Result<mpsc::Receiver<Output>> {
        Ok(log_stream::stream_log(
            self.manager.container(name)?,
            options,
        ))
    }

    async fn set_label(
        &self,
        name: &ContainerName,
        label: &str,
        value: Option<String>,
    ) -> Result<()> {
        let (manager, container, label) =
            (Arc::clone(&self.manager), name.clone(), label.to_owned());
        let operation = async move {
            manager
                .container(&container)?
                .set_label(&label, value)
                .await
        };
        run_exclusive(&self.manager, name, "set a label", operation).await
    }

    async fn exec(&self, name: &ContainerName, spec: &ExecSpec) -> Result<Exec> {
        let container = self.manager.container(name)?;
        run_to_completion(exec::exec(container, spec.clone()))
            .await
            .map_err(|error| error.operation("exec").backend(BACKEND))
    }
}
