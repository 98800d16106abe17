//! Simulated runtime.

use std::net::Ipv4Addr;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::containers::{KILLED, SimulatedProgram, StopPlan, not_running};
use super::state::{HostHandle, Simulation, WorldState};
use super::underlay_state::HostIndex;
use arpanet_core::runtime::{
    Container, ContainerSpec, ContainerState, Exec, ExecInput, ExecOutput, ExecSpec, LogOptions,
    Mount, Output, OutputStream, Pull, PullReporter, PullRequest, ResolverConfig, Runtime,
    RuntimeCapabilities,
};
use arpanet_core::watch::Watch;
use arpanet_core::{ContainerName, Error, ErrorKind, Result};

const BACKEND: &str = "memory";

/// A command that prints the container's name servers.
const NAME_SERVERS_COMMAND: &str = "servers";

/// Capacity of the channels for output and input.
const CHANNEL_CAPACITY: usize = 64;

/// Implements [`Runtime`] for a host of a [`World`](super::World). Containers continue to run when the agent ends.
///
/// No process is started. These commands are simulated:
/// - `exit CODE`, `print TEXT`, `print-both OUT ERR`, `lines COUNT` and `env NAME` print their output and exit.
/// - `ignore-term` prints `ready` and runs until SIGKILL.
/// - `cat` copies its input, and `servers` prints the name servers. Both work only with [`exec`](Runtime::exec).
/// - Paths that start with `/nonexistent` cannot be started or mounted.
/// - `sh -c LINE` with [`exec`](Runtime::exec) succeeds, unless the container has a [fault](super::World::set_fault).
///   Health checks use this.
/// - All other commands and all images run until they are stopped.
///
/// Mounts and limits have no effect. A published port carries no traffic, but only one running container of a host can have it.
///
/// All hosts share a registry. It contains all images except those that start with `nonexistent`. Images that start
/// with `private/` need the user `reader` and the password `secret`.
#[derive(Debug, Clone)]
pub struct MemoryRuntime {
    handle: HostHandle,
    capabilities: RuntimeCapabilities,
}

impl MemoryRuntime {
    pub(super) const fn new(handle: HostHandle) -> Self {
        Self {
            handle,
            capabilities: RuntimeCapabilities::all()
                .with_mounts()
                .with_ports()
                .with_limits()
                .with_engine_options(),
        }
    }

    /// Restricts the supported features.
    #[must_use]
    pub const fn with_capabilities(mut self, capabilities: RuntimeCapabilities) -> Self {
        self.capabilities = capabilities;
        self
    }

    pub(super) fn with_engine<R>(
        &self,
        operation: &'static str,
        action: impl FnOnce(&mut WorldState, HostIndex) -> Result<R>,
    ) -> Result<R> {
        let at_engine = |state: &mut WorldState, host: HostIndex| {
            if state.hosts[host].engine.is_stopped {
                let message = "the container engine is stopped";
                return Err(Error::new(ErrorKind::Unavailable, message));
            }
            state.with_errors(|state| action(state, host))
        };
        self.handle
            .with_state(at_engine)
            .map_err(|error| error.operation(operation).backend(BACKEND))
    }
}

#[async_trait]
impl Runtime for MemoryRuntime {
    fn name(&self) -> &'static str {
        BACKEND
    }

    fn capabilities(&self) -> RuntimeCapabilities {
        self.capabilities
    }

    async fn pull(&self, request: &PullRequest) -> Result<Pull> {
        if !self.capabilities.images {
            return Err(Error::unsupported(BACKEND, "pull images"));
        }
        if request.image.is_empty() {
            let message = "the image name is empty";
            return Err(Error::new(ErrorKind::InvalidInput, message).backend(BACKEND));
        }
        let (runtime, request, busy) =
            (self.clone(), request.clone(), self.handle.track_operation());
        Ok(Pull::spawn(async move |reporter| {
            let _busy = busy;
            let pulled = runtime.fetch(&request, &reporter).await;
            pulled.map_err(|error| error.operation("pull").backend(BACKEND))
        }))
    }

    async fn create(&self, spec: &ContainerSpec) -> Result<Container> {
        let _busy = self.handle.track_operation();
        self.capabilities.check(BACKEND, spec)?;
        let mut sources = spec.mounts.iter().map(Mount::source);
        if let Some(path) = sources.find(|source| source.starts_with("/nonexistent")) {
            let message = format!("{path} does not exist on this host");
            return Err(Error::new(ErrorKind::InvalidInput, message).backend(BACKEND));
        }
        if spec.image.is_some() && !self.capabilities.images {
            let message = "this runtime does not support images";
            return Err(Error::new(ErrorKind::InvalidInput, message).backend(BACKEND));
        }
        tokio::task::yield_now().await;
        let exists = self.with_engine("create", |state, host| {
            Ok(state.hosts[host].engine.contains(spec.name.as_ref()))
        })?;
        if let Some(image) = spec.image.as_ref().filter(|_| !exists) {
            let request = PullRequest::new(image).policy(spec.pull);
            let pulled = self.fetch(&request, &PullReporter::default()).await;
            pulled.map_err(|error| error.operation("create").backend(BACKEND))?;
        }
        self.with_engine("create", |state, host| {
            let now = state.wall_clock(Instant::now());
            let at = &mut state.hosts[host];
            let (container, is_new) = at.engine.create(host, &mut at.router, spec, now)?;
            state.activity += u64::from(is_new);
            Ok(container)
        })
    }

    async fn start(&self, name: &ContainerName) -> Result<()> {
        let _busy = self.handle.track_operation();
        tokio::task::yield_now().await;
        self.with_engine("start", |state, host| {
            let now = state.wall_clock(Instant::now());
            let at = &mut state.hosts[host];
            let started = at.engine.start(&mut at.router, name, now)?;
            state.activity += u64::from(started);
            Ok(())
        })
    }

    async fn stop(&self, name: &ContainerName) -> Result<i32> {
        let plan = self.with_engine("stop", |state, host| {
            state.hosts[host].engine.plan_stop(name)
        })?;
        let (grace, code) = match plan {
            StopPlan::Ended(code) => return Ok(code),
            StopPlan::After(grace, code) => (grace, code),
        };
        tokio::time::sleep(grace).await;
        self.with_engine("stop", |state, host| {
            let at = &mut state.hosts[host];
            if at.engine.end(&mut at.router, name, code) {
                state.activity += 1;
                return Ok(code);
            }
            // The container was ended or removed by another call.
            match at.engine.get(name)?.container.state {
                ContainerState::Exited { code } => Ok(code),
                _ => Ok(KILLED),
            }
        })
    }

    async fn remove(&self, name: &ContainerName) -> Result<()> {
        let _busy = self.handle.track_operation();
        tokio::task::yield_now().await;
        self.with_engine("remove", |state, host| {
            let at = &mut state.hosts[host];
            if at.engine.remove(&mut at.router, name) {
                state.activity += 1;
            }
            Ok(())
        })
    }

    async fn inspect(&self, name: &ContainerName) -> Result<Container> {
        self.with_engine("inspect", |state, host| {
            Ok(state.hosts[host].engine.get(name)?.container.clone())
        })
    }

    async fn list(&self) -> Result<Vec<Container>> {
        self.with_engine("list containers", |state, host| {
            let all = state.hosts[host].engine.containers.values();
            Ok(all.map(|simulated| simulated.container.clone()).collect())
        })
    }

    async fn watch(&self) -> Result<Watch<ContainerName, Container>> {
        // Succeeds even if the engine is stopped.
        let watch = self
            .handle
            .with_state(|state, host| Ok(state.hosts[host].engine.hub().watch()));
        watch.map_err(|error| error.operation("watch containers").backend(BACKEND))
    }

    async fn logs(
        &self,
        name: &ContainerName,
        options: LogOptions,
    ) -> Result<mpsc::Receiver<Output>> {
        let (id, skip) = self.with_engine("read logs", |state, host| {
            let simulated = state.hosts[host].engine.get(name)?;
            let tail = options.tail.unwrap_or(usize::MAX);
            let skip = simulated.output.len().saturating_sub(tail);
            Ok((simulated.container.id.clone(), skip))
        })?;
        let (to, from) = mpsc::channel(CHANNEL_CAPACITY);
        let reader = OutputReader {
            handle: self.handle.clone(),
            name: name.clone(),
            id,
        };
        tokio::spawn(reader.run(skip, options, to));
        Ok(from)
    }

    async fn exec(&self, name: &ContainerName, spec: &ExecSpec) -> Result<Exec> {
        if !self.capabilities.exec {
            return Err(Error::unsupported(BACKEND, "run commands in containers"));
        }
        let program = self.with_engine("exec", |state, host| {
            let simulated = state.hosts[host].engine.get(name)?;
            if simulated.container.state != ContainerState::Running {
                return Err(not_running(name));
            }
            if spec.command == [NAME_SERVERS_COMMAND] {
                let lines = simulated.name_servers().iter().map(|ip| format!("{ip}\n"));
                return Ok(SimulatedProgram::Print(lines.collect(), String::new(), 0));
            }
            let mut env = simulated.container.spec.env.clone();
            env.0.extend(spec.env.0.clone());
            simulated.exec(&spec.command, &env)
        })?;
        let (input, commands) = mpsc::channel(CHANNEL_CAPACITY);
        let (results, output) = mpsc::channel(CHANNEL_CAPACITY);
        tokio::spawn(execute(program, commands, results));
        Ok(Exec::new(input, output))
    }

    async fn set_label(
        &self,
        name: &ContainerName,
        label: &str,
        value: Option<String>,
    ) -> Result<()> {
        if !self.capabilities.relabel {
            return Err(Error::unsupported(BACKEND, "change labels"));
        }
        let _busy = self.handle.track_operation();
        tokio::task::yield_now().await;
        self.with_engine("set a label", |state, host| {
            let changed = state.hosts[host].engine.set_label(name, label, value)?;
            state.activity += u64::from(changed);
            Ok(())
        })
    }

    async fn set_resolver(
        &self,
        name: &ContainerName,
        resolver: Option<ResolverConfig>,
    ) -> Result<bool> {
        if !self.capabilities.resolver {
            let what = "change the DNS configuration of containers";
            return Err(Error::unsupported(BACKEND, what));
        }
        let _busy = self.handle.track_operation();
        tokio::task::yield_now().await;
        self.with_engine("set the DNS configuration", |state, host| {
            let (is_applied, is_new) = state.hosts[host].engine.set_resolver(name, resolver)?;
            state.activity += u64::from(is_new);
            Ok(is_applied)
        })
    }

    async fn bridge_address(&self) -> Result<Option<Ipv4Addr>> {
        self.with_engine("find the bridge", |_, _| Ok(None))
    }
}

/// Sends the output of a container to a channel.
struct OutputReader {
    handle: HostHandle,
    name: ContainerName,
    id: String,
}

impl OutputReader {
    async fn run(self, mut position: usize, options: LogOptions, to: mpsc::Sender<Output>) {
        let shared: &Arc<Simulation> = &self.handle.shared;
        loop {
            let changed = shared.changed.notified();
            let Some(written) = self.output_after(position) else {
                return;
            };
            position += written.len();
            for (at, output) in written {
                let is_included = options.since.is_none_or(|since| at >= since);
                if is_included && to.send(output).await.is_err() {
                    return;
                }
            }
            if !options.follow {
                return;
            }
            tokio::select! {
                () = changed => {}
                () = to.closed() => return,
            }
        }
    }

    /// Returns the output after a position, or `None` if the container was removed.
    fn output_after(&self, position: usize) -> Option<Vec<(std::time::SystemTime, Output)>> {
        self.handle
            .with_state(|state, host| {
                let simulated = state.hosts[host].engine.get(&self.name)?;
                if simulated.container.id != self.id {
                    return Ok(None);
                }
                Ok(simulated.output.get(position..).map(<[_]>::to_vec))
            })
            .ok()
            .flatten()
    }
}

async fn execute(
    program: SimulatedProgram,
    mut input: mpsc::Receiver<ExecInput>,
    output: mpsc::Sender<ExecOutput>,
) {
    let piece = |stream, text: String| ExecOutput::Output(Output::new(stream, Bytes::from(text)));
    let code = match program {
        SimulatedProgram::Print(out, err, code) => {
            for (stream, text) in [(OutputStream::Stdout, out), (OutputStream::Stderr, err)] {
                if !text.is_empty() && output.send(piece(stream, text)).await.is_err() {
                    return;
                }
            }
            code
        }
        SimulatedProgram::Cat => {
            while let Some(command) = input.recv().await {
                if let ExecInput::Data(bytes) = command {
                    let echoed = ExecOutput::Output(Output::new(OutputStream::Stdout, bytes));
                    if output.send(echoed).await.is_err() {
                        return;
                    }
                }
            }
            0
        }
        SimulatedProgram::Forever | SimulatedProgram::IgnoreTerm => {
            // Runs until both channels are closed.
            while input.recv().await.is_some() {}
            output.closed().await;
            return;
        }
    };
    // The receiver may be gone.
    let _ = output.send(ExecOutput::Exited(code)).await;
}
