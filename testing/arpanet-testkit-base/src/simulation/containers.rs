//! Simulated containers and their commands. No process is started.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::{Duration, SystemTime};

use bytes::Bytes;

use super::prober::ContainerFault;
use super::router::SimulatedRouter;
use super::underlay_state::HostIndex;
use arpanet_core::overlay::NetNamespace;
use arpanet_core::runtime::{
    Container, ContainerSpec, ContainerState, EngineHealth, Environment, Output, OutputStream,
    ResolverConfig, RestartPolicy,
};
use arpanet_core::watch::WatchHub;
use arpanet_core::{ContainerName, Error, ErrorKind, Result};

/// Default time between SIGTERM and SIGKILL.
const STOP_GRACE: Duration = Duration::from_secs(10);

/// Exit codes after SIGTERM and SIGKILL.
pub(super) const TERMINATED: i32 = 128 + 15;
pub(super) const KILLED: i32 = 128 + 9;

/// The behaviour of a command. Unknown commands and images run until they are stopped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum SimulatedProgram {
    Forever,
    IgnoreTerm,
    Print(String, String, i32),
    Cat,
}

impl SimulatedProgram {
    pub(super) fn parse(command: &[String], env: &Environment) -> Result<Self> {
        let words: Vec<&str> = command.iter().map(String::as_str).collect();
        let lines = |count: &str| -> String {
            let count = count.parse::<usize>().unwrap_or(0);
            (1..=count).map(|line| format!("line {line}\n")).collect()
        };
        Ok(match words.as_slice() {
            ["exit", code] => Self::Print(String::new(), String::new(), parse_exit_code(code)?),
            ["print", text] => Self::Print(format!("{text}\n"), String::new(), 0),
            ["print-both", out, err] => Self::Print(format!("{out}\n"), format!("{err}\n"), 0),
            ["lines", count] => Self::Print(lines(count), String::new(), 0),
            ["env", name] => {
                let value = env.0.get(*name).map_or("", String::as_str);
                Self::Print(format!("{value}\n"), String::new(), 0)
            }
            ["ignore-term"] => Self::IgnoreTerm,
            ["cat"] => Self::Cat,
            [path, ..] if path.starts_with("/nonexistent") => {
                let message = format!("{path} cannot be started: no such file");
                return Err(Error::new(ErrorKind::InvalidInput, message));
            }
            _ => Self::Forever,
        })
    }
}

fn parse_exit_code(text: &str) -> Result<i32> {
    text.parse().map_err(|_| {
        Error::new(
            ErrorKind::InvalidInput,
            format!("{text:?} is not an exit code"),
        )
    })
}

/// A container and its output.
#[derive(Debug)]
pub(super) struct SimulatedContainer {
    pub(super) container: Container,
    /// The original spec. Labels in the container's own spec can change.
    requested_spec: ContainerSpec,
    /// The changed DNS configuration, which applies until the container ends.
    resolver: Option<ResolverConfig>,
    pub(super) program: SimulatedProgram,
    pub(super) output: Vec<(SystemTime, Output)>,
    /// Makes health checks fail.
    pub(super) fault: Option<ContainerFault>,
    /// The run in which it passes the leader check.
    pub(super) leading_in: Option<NetNamespace>,
}

pub(super) fn not_running(name: &ContainerName) -> Error {
    let message = format!("the container {name} is not running");
    Error::new(ErrorKind::Unavailable, message)
}

impl SimulatedContainer {
    /// Runs a shell command. Unknown commands succeed or fail according to the container's fault.
    fn run_shell(&self, line: &str, env: &Environment) -> Result<SimulatedProgram> {
        let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        Ok(match SimulatedProgram::parse(&words, env)? {
            SimulatedProgram::Forever => match &self.fault {
                None => SimulatedProgram::Print(String::new(), String::new(), 0),
                Some(ContainerFault::Fails(why)) => {
                    SimulatedProgram::Print(format!("{why}\n"), String::new(), 1)
                }
                Some(ContainerFault::Hangs) => SimulatedProgram::Forever,
            },
            program => program,
        })
    }

    /// Determines the behaviour of a command that runs in the container.
    pub(super) fn exec(&self, command: &[String], env: &Environment) -> Result<SimulatedProgram> {
        match command {
            [shell, flag, line] if shell == "sh" && flag == "-c" => self.run_shell(line, env),
            _ => SimulatedProgram::parse(command, env),
        }
    }

    /// Returns the name servers that the container uses.
    pub(super) fn name_servers(&self) -> &[Ipv4Addr] {
        let changed = self.resolver.as_ref();
        changed.map_or(&self.requested_spec.dns, |resolver| &resolver.servers)
    }

    fn write(&mut self, stream: OutputStream, text: &str, now: SystemTime) {
        for line in text.split_inclusive('\n') {
            let bytes = Bytes::copy_from_slice(line.as_bytes());
            self.output.push((now, Output::new(stream, bytes)));
        }
    }
}

/// The container engine of a host. Like Docker, it runs independently of the agent.
#[derive(Debug, Default)]
pub(super) struct ContainerEngine {
    pub(super) containers: BTreeMap<ContainerName, SimulatedContainer>,
    hub: Option<WatchHub<ContainerName, Container>>,
    created_count: u64,
    /// Images on disk.
    pub(super) images: BTreeSet<String>,
    /// Whether the engine is stopped. Its containers continue to run.
    pub(super) is_stopped: bool,
}

impl ContainerEngine {
    pub(super) fn get(&mut self, name: &ContainerName) -> Result<&mut SimulatedContainer> {
        self.containers.get_mut(name).ok_or_else(|| {
            let message = format!("the container {name} does not exist");
            Error::new(ErrorKind::NotFound, message)
        })
    }

    /// Whether a container has this name.
    pub(super) fn contains(&self, name: Option<&ContainerName>) -> bool {
        name.is_some_and(|name| self.containers.contains_key(name))
    }

    pub(super) fn hub(&mut self) -> WatchHub<ContainerName, Container> {
        if self.hub.is_none() {
            let hub = WatchHub::new();
            hub.set_stale(true);
            self.hub = Some(hub);
            self.publish_all();
        }
        self.hub.get_or_insert_default().clone()
    }

    /// Stops or starts the engine.
    pub(super) fn set_stopped(&mut self, is_stopped: bool) {
        self.is_stopped = is_stopped;
        if let Some(hub) = &self.hub
            && is_stopped
        {
            hub.set_stale(true);
        }
        self.publish_all();
    }

    /// Publishes all containers, unless the engine is stopped.
    fn publish_all(&self) {
        let Some(hub) = self.hub.as_ref().filter(|_| !self.is_stopped) else {
            return;
        };
        let containers = self.containers.iter();
        hub.replace(
            containers
                .map(|(name, simulated)| (name.clone(), simulated.container.clone()))
                .collect(),
        );
        hub.set_stale(false);
    }

    /// Closes the watches of an agent that ended.
    pub(super) fn disconnect(&mut self) {
        if let Some(hub) = self.hub.take() {
            hub.close();
        }
    }

    pub(super) fn rename(&mut self, earlier: &ContainerName, name: &ContainerName) {
        let Some(mut simulated) = self.containers.remove(earlier) else {
            return;
        };
        simulated.container.name = name.clone();
        simulated.container.spec.name = Some(name.clone());
        if let Some(hub) = self.hub.as_ref().filter(|_| !self.is_stopped) {
            hub.rename(earlier, name.clone(), simulated.container.clone());
        }
        self.containers.insert(name.clone(), simulated);
    }

    fn publish(&self, name: &ContainerName) {
        if self.is_stopped {
            return;
        }
        if let (Some(hub), Some(simulated)) = (&self.hub, self.containers.get(name)) {
            hub.upsert(name.clone(), simulated.container.clone());
        }
    }

    /// Creates a container, or returns the existing one with the same spec. The flag is true if it is new.
    pub(super) fn create(
        &mut self,
        host: HostIndex,
        router: &mut SimulatedRouter,
        spec: &ContainerSpec,
        now: SystemTime,
    ) -> Result<(Container, bool)> {
        let Some(name) = &spec.name else {
            return Err(Error::new(
                ErrorKind::InvalidInput,
                "a container needs a name",
            ));
        };
        if spec.image.is_none() && spec.command.is_empty() {
            let message = format!("the container {name} has neither image nor command");
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        if let Some(existing) = self.containers.get(name) {
            if existing.requested_spec == *spec {
                return Ok((existing.container.clone(), false));
            }
            let message = format!("the container {name} exists with another spec");
            return Err(Error::new(ErrorKind::Conflict, message));
        }
        self.created_count += 1;
        let container = Container::new(
            name.clone(),
            format!("{host:04x}{:08x}", self.created_count),
            spec.clone(),
            now,
        )
        .namespace(Some(router.make_namespace()));
        let simulated = SimulatedContainer {
            container: container.clone(),
            requested_spec: spec.clone(),
            resolver: None,
            // Like a real engine, parses the command at the start.
            program: SimulatedProgram::Forever,
            output: Vec::new(),
            fault: None,
            leading_in: None,
        };
        self.containers.insert(name.clone(), simulated);
        self.publish(name);
        Ok((container, true))
    }

    /// Sets or removes a label. Returns whether it changed.
    pub(super) fn set_label(
        &mut self,
        name: &ContainerName,
        label: &str,
        value: Option<String>,
    ) -> Result<bool> {
        let labels = &mut self.get(name)?.container.spec.labels;
        let before = match value.clone() {
            Some(value) => labels.insert(label.to_owned(), value),
            None => labels.remove(label),
        };
        self.publish(name);
        Ok(before != value)
    }

    /// Changes the DNS configuration. Returns whether the container uses it, and whether it changed.
    pub(super) fn set_resolver(
        &mut self,
        name: &ContainerName,
        resolver: Option<ResolverConfig>,
    ) -> Result<(bool, bool)> {
        let simulated = self.get(name)?;
        if simulated.container.state != ContainerState::Running {
            return Err(not_running(name));
        }
        if !simulated.requested_spec.dns.is_empty() {
            return Ok((false, false));
        }
        let is_applied = resolver.is_some();
        let is_new = simulated.resolver != resolver;
        simulated.resolver = resolver;
        Ok((is_applied, is_new))
    }

    pub(super) fn remove_namespace(
        &mut self,
        router: &mut SimulatedRouter,
        name: &ContainerName,
    ) -> Result<()> {
        if let Some(namespace) = self.get(name)?.container.namespace.take() {
            router.remove_namespace(&namespace);
        }
        self.publish(name);
        Ok(())
    }

    pub(super) fn set_health(
        &mut self,
        name: &ContainerName,
        health: Option<EngineHealth>,
    ) -> Result<()> {
        self.get(name)?.container.health = health;
        self.publish(name);
        Ok(())
    }

    /// Starts a container. Returns whether it was not running.
    pub(super) fn start(
        &mut self,
        router: &mut SimulatedRouter,
        name: &ContainerName,
        now: SystemTime,
    ) -> Result<bool> {
        let container = &self.get(name)?.container;
        if container.state == ContainerState::Running {
            return Ok(false);
        }
        for port in container.spec.ports.clone() {
            let others = self.containers.values().map(|other| &other.container);
            let running = others.filter(|other| other.state == ContainerState::Running);
            let mut used = running.flat_map(|other| &other.spec.ports);
            if used.any(|used| used.conflicts_with(&port)) {
                let message = format!("port {} of the host is in use", port.host_port());
                return Err(Error::new(ErrorKind::Conflict, message));
            }
        }
        let simulated = self.get(name)?;
        let spec = &simulated.container.spec;
        simulated.program = SimulatedProgram::parse(&spec.command, &spec.env)?;
        if simulated.container.namespace.is_none() {
            simulated.container.namespace = Some(router.make_namespace());
        }
        simulated.container.state = ContainerState::Running;
        if simulated.program == SimulatedProgram::IgnoreTerm {
            simulated.write(OutputStream::Stdout, "ready\n", now);
        }
        if let SimulatedProgram::Print(out, err, code) = simulated.program.clone() {
            simulated.write(OutputStream::Stdout, &out, now);
            simulated.write(OutputStream::Stderr, &err, now);
            self.end(router, name, code);
        } else {
            self.publish(name);
        }
        Ok(true)
    }

    /// Ends a container and removes its namespace.
    pub(super) fn end(
        &mut self,
        router: &mut SimulatedRouter,
        name: &ContainerName,
        code: i32,
    ) -> bool {
        let Some(simulated) = self.containers.get_mut(name) else {
            return false;
        };
        if simulated.container.state != ContainerState::Running {
            return false;
        }
        simulated.container.state = ContainerState::Exited { code };
        simulated.resolver = None;
        if let Some(namespace) = simulated.container.namespace.take() {
            router.remove_namespace(&namespace);
        }
        self.publish(name);
        true
    }

    pub(super) fn remove(&mut self, router: &mut SimulatedRouter, name: &ContainerName) -> bool {
        let Some(simulated) = self.containers.remove(name) else {
            return false;
        };
        if let Some(namespace) = &simulated.container.namespace {
            router.remove_namespace(namespace);
        }
        if let Some(hub) = self.hub.as_ref().filter(|_| !self.is_stopped) {
            hub.remove(name);
        }
        true
    }

    /// Ends all containers and removes their namespaces.
    pub(super) fn lose_power(&mut self) {
        self.disconnect();
        for simulated in self.containers.values_mut() {
            simulated.container.namespace = None;
            simulated.resolver = None;
            if simulated.container.state == ContainerState::Running {
                simulated.container.state = ContainerState::Exited { code: KILLED };
            }
        }
    }

    /// Starts the containers with the restart policy `Always`.
    pub(super) fn regain_power(&mut self, router: &mut SimulatedRouter, now: SystemTime) {
        let names: Vec<ContainerName> = self
            .containers
            .values()
            .filter(|simulated| {
                simulated.container.spec.restart == RestartPolicy::Always
                    && simulated.container.state == (ContainerState::Exited { code: KILLED })
            })
            .map(|simulated| simulated.container.name.clone())
            .collect();
        for name in names {
            // Cannot fail, because the container ran before.
            let _ = self.start(router, &name, now);
        }
    }

    /// Restarts a container that exited, if its restart policy requires it.
    pub(super) fn restart_by_policy(
        &mut self,
        router: &mut SimulatedRouter,
        name: &ContainerName,
        code: i32,
        now: SystemTime,
    ) -> Result<()> {
        let again = match self.get(name)?.container.spec.restart {
            RestartPolicy::No => false,
            RestartPolicy::OnFailure => code != 0,
            _ => true,
        };
        if again {
            self.start(router, name, now)?;
        }
        Ok(())
    }

    /// Determines the duration and exit code of stopping a container.
    pub(super) fn plan_stop(&mut self, name: &ContainerName) -> Result<StopPlan> {
        let simulated = self.get(name)?;
        Ok(match (simulated.container.state, &simulated.program) {
            (ContainerState::Exited { code }, _) => StopPlan::Ended(code),
            (ContainerState::Running, SimulatedProgram::IgnoreTerm) => StopPlan::After(
                simulated.container.spec.stop_grace.unwrap_or(STOP_GRACE),
                KILLED,
            ),
            (ContainerState::Running, _) => StopPlan::After(Duration::ZERO, TERMINATED),
            _ => StopPlan::Ended(0),
        })
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) enum StopPlan {
    Ended(i32),
    After(Duration, i32),
}
