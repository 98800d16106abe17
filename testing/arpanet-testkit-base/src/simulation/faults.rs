//! Faults of hosts, agents and containers.

use tokio::time::Instant;

use super::host_ref::HostRef;
use super::prober::ContainerFault;
use super::state::{SimulatedHost, WorldState};
use super::underlay_state::HostIndex;
use super::world::World;
use arpanet_core::runtime::{Container, ContainerSpec, EngineHealth};
use arpanet_core::{ContainerName, Result};

impl World {
    /// Reinstalls a host: its disk is empty, it has a new public key, and its endpoint stays the same. Existing handles
    /// stop working.
    pub fn reinstall(&self, host: impl HostRef) {
        let index = host.host_index(self);
        self.with_state(|state, now| {
            power_off(state, index, now);
            let host = &state.hosts[index];
            let (node, name, endpoint) = (host.node, host.name.clone(), host.endpoint);
            let reinstalled = state.add_host(node, Some(endpoint));
            state.hosts[reinstalled].name = name;
        });
    }

    /// Powers a host off. Its agent and containers end, and its disk remains. A second call does nothing.
    pub fn power_off(&self, host: impl HostRef) {
        let index = host.host_index(self);
        self.with_state(|state, now| power_off(state, index, now));
    }

    /// Kills the agent process. Containers and their addresses remain.
    pub fn kill_agent(&self, host: impl HostRef) {
        let index = host.host_index(self);
        self.with_state(|state, now| end_agent(state, index, now));
    }

    /// Stops a host's container engine, while its containers continue to run, like Docker with live restore. Calls
    /// return [`Unavailable`](arpanet_core::ErrorKind::Unavailable), and watches become stale. A second call does
    /// nothing.
    pub fn stop_engine(&self, host: impl HostRef) {
        self.change_host(host, |host| host.engine.set_stopped(true));
    }

    /// Starts a host's container engine again. A second call does nothing.
    pub fn start_engine(&self, host: impl HostRef) {
        self.change_host(host, |host| host.engine.set_stopped(false));
    }

    /// Sets the fraction of failing calls, from 0 to 1. It affects all calls to container engines and overlays, and
    /// changes through discovery.
    ///
    /// Failing calls return [`Unavailable`](arpanet_core::ErrorKind::Unavailable). Half of them still have an effect,
    /// as if only the response was lost.
    pub fn set_error_rate(&self, rate: f64) {
        self.with_state(|state, _| state.error_rate = rate.clamp(0.0, 1.0));
    }

    pub(super) fn change_host<R>(
        &self,
        host: impl HostRef,
        change: impl FnOnce(&mut SimulatedHost) -> R,
    ) -> R {
        let index = host.host_index(self);
        self.with_state(|state, _| {
            state.activity += 1;
            change(&mut state.hosts[index])
        })
    }

    /// Powers a host on. The test must start the agent. A second call does nothing.
    pub fn power_on(&self, host: impl HostRef) {
        let index = host.host_index(self);
        self.with_state(|state, now| {
            let clock = state.wall_clock(now);
            let host = &mut state.hosts[index];
            if !std::mem::replace(&mut host.is_powered, true) {
                host.engine.regain_power(&mut host.router, clock);
                state.activity += 1;
                state.notify_store_watches();
            }
        });
    }

    /// Starts a container without the agent, like another client of the container engine.
    ///
    /// # Errors
    /// The errors of [`Runtime::create`](arpanet_core::Runtime::create) and
    /// [`Runtime::start`](arpanet_core::Runtime::start).
    pub fn start_external(&self, host: impl HostRef, spec: &ContainerSpec) -> Result<Container> {
        self.start_external_with_problems(host, spec, Vec::new())
    }

    /// Starts a container with invalid settings in its labels, without the agent.
    ///
    /// # Errors
    /// The errors of [`start_external`](World::start_external).
    pub fn start_external_with_problems(
        &self,
        host: impl HostRef,
        spec: &ContainerSpec,
        problems: Vec<String>,
    ) -> Result<Container> {
        let index = host.host_index(self);
        self.with_state(|state, now| {
            let clock = state.wall_clock(now);
            let host = &mut state.hosts[index];
            let (created, _) = host.engine.create(index, &mut host.router, spec, clock)?;
            host.engine.get(&created.name)?.container.problems = problems;
            host.engine.start(&mut host.router, &created.name, clock)?;
            state.activity += 1;
            Ok(host.engine.get(&created.name)?.container.clone())
        })
    }

    /// Gives a container a name that no other one has, without the agent. Does nothing for an unknown container.
    pub fn rename_external(
        &self,
        host: impl HostRef,
        earlier: &ContainerName,
        name: &ContainerName,
    ) {
        self.change_host(host, |host| host.engine.rename(earlier, name));
    }

    /// Removes a container without the agent, like another client of the container engine. A second call does nothing.
    pub fn remove_external(&self, host: impl HostRef, name: &ContainerName) {
        self.change_host(host, |host| host.engine.remove(&mut host.router, name));
    }

    /// Removes a container's network namespace, as if it shared the one of the host.
    ///
    /// # Errors
    /// [`NotFound`](arpanet_core::ErrorKind::NotFound) for an unknown container.
    pub fn remove_container_namespace(
        &self,
        host: impl HostRef,
        name: &ContainerName,
    ) -> Result<()> {
        self.change_host(host, |host| {
            host.engine.remove_namespace(&mut host.router, name)
        })
    }

    /// Sets the result of the container engine's health check.
    ///
    /// # Errors
    /// [`NotFound`](arpanet_core::ErrorKind::NotFound) for an unknown container.
    pub fn set_health(
        &self,
        host: impl HostRef,
        name: &ContainerName,
        health: Option<EngineHealth>,
    ) -> Result<()> {
        self.change_host(host, |host| host.engine.set_health(name, health))
    }

    /// Makes a container's health checks fail, also after a restart, or pass again if `fault` is `None`.
    ///
    /// # Errors
    /// [`NotFound`](arpanet_core::ErrorKind::NotFound) for an unknown container.
    pub fn set_fault(
        &self,
        host: impl HostRef,
        name: &ContainerName,
        fault: Option<ContainerFault>,
    ) -> Result<()> {
        self.change_host(host, |host| {
            host.engine.get(name)?.fault = fault;
            Ok(())
        })
    }

    /// Sets whether a container passes HTTP checks of the path `/primary`, like the leader of a group. After each start, it fails them.
    ///
    /// # Errors
    /// [`NotFound`](arpanet_core::ErrorKind::NotFound) for an unknown container.
    pub fn set_leading(&self, host: impl HostRef, name: &ContainerName, leads: bool) -> Result<()> {
        self.change_host(host, |host| {
            let member = host.engine.get(name)?;
            member.leading_in = member.container.namespace.clone().filter(|_| leads);
            Ok(())
        })
    }

    /// Ends a container with an exit code. Its restart policy applies.
    ///
    /// # Errors
    /// [`NotFound`](arpanet_core::ErrorKind::NotFound) for an unknown container.
    pub fn exit_container(
        &self,
        host: impl HostRef,
        name: &ContainerName,
        code: i32,
    ) -> Result<()> {
        let index = host.host_index(self);
        self.with_state(|state, now| {
            let clock = state.wall_clock(now);
            let host = &mut state.hosts[index];
            host.engine.get(name)?;
            if host.engine.end(&mut host.router, name, code) {
                state.activity += 1;
                let host = &mut state.hosts[index];
                host.engine
                    .restart_by_policy(&mut host.router, name, code, clock)?;
            }
            Ok(())
        })
    }
}

/// Ends the agent process of a host. Its handles stop working.
fn end_agent(state: &mut WorldState, index: HostIndex, now: Instant) {
    let host = &mut state.hosts[index];
    host.process += 1;
    host.admission = None;
    host.call_server = Default::default();
    host.overlay = None;
    host.engine.disconnect();
    host.discovery = None;
    state.close_store_watches(index);
    state.update_reachability(now);
}

fn power_off(state: &mut WorldState, index: HostIndex, now: Instant) {
    if !state.hosts[index].is_powered {
        return;
    }
    end_agent(state, index, now);
    let host = &mut state.hosts[index];
    host.is_powered = false;
    host.router.clear();
    host.engine.lose_power();
    state.notify_store_watches();
}
