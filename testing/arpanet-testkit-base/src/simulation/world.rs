//! The simulated world, its hosts and their backends.

use std::net::SocketAddr;
use std::sync::Arc;

use tokio::time::Instant;

use super::admission::{MemoryAdmission, MemoryStore};
use super::calls::MemoryCalls;
use super::discovery::MemoryDiscovery;
use super::host_ref::HostRef;
use super::key_value::MemoryKeyValue;
use super::overlay::MemoryOverlay;
use super::prober::MemoryProber;
use super::runtime::MemoryRuntime;
use super::state::{HostHandle, Simulation, WorldState};
use super::underlay_state::HostIndex;
use arpanet_core::NodeAddr;
use arpanet_core::admission::NodeInfo;
use arpanet_core::overlay::NetNamespace;
use arpanet_core::roster::{Role, RosterEntry};

/// A simulated set of hosts on one underlay network. Clones share the same state.
///
/// Hosts are created when their node address is first used, for example by `world.overlay("0.1")`.
///
/// All handles belong to the current agent process of a host. After [`power_off`](World::power_off) and
/// [`kill_agent`](World::kill_agent), they return [`Unavailable`](arpanet_core::ErrorKind::Unavailable) and must be
/// replaced.
#[derive(Debug, Clone)]
pub struct World {
    pub(super) shared: Arc<Simulation>,
}

/// A host of a simulated world.
#[derive(Debug, Clone)]
pub struct WorldHost {
    world: World,
    index: HostIndex,
}

impl WorldHost {
    pub(super) const fn index(&self) -> HostIndex {
        self.index
    }

    /// Returns the host's overlay.
    #[must_use]
    pub fn overlay(&self) -> MemoryOverlay {
        self.world.overlay(self)
    }

    /// Returns the host's discovery.
    #[must_use]
    pub fn discovery(&self) -> MemoryDiscovery {
        self.world.discovery(self)
    }

    /// Returns the host's runtime.
    #[must_use]
    pub fn runtime(&self) -> MemoryRuntime {
        self.world.runtime(self)
    }

    /// Returns the host's prober.
    #[must_use]
    pub fn prober(&self) -> MemoryProber {
        self.world.prober(self)
    }

    /// Returns the host's admission.
    #[must_use]
    pub fn admission(&self) -> MemoryAdmission {
        self.world.admission(self)
    }

    /// Returns the host's key-value store.
    #[must_use]
    pub fn key_value(&self) -> MemoryKeyValue {
        self.world.key_value(self)
    }

    /// Returns the host's transport for calls between nodes.
    #[must_use]
    pub fn calls(&self) -> MemoryCalls {
        MemoryCalls::new(self.world.handle(self))
    }

    /// Returns the host's disk.
    #[must_use]
    pub fn store(&self) -> MemoryStore {
        self.world.store(self)
    }
}

impl World {
    /// Creates a world without hosts. The seed determines all random events.
    ///
    /// # Panics
    /// Outside of a Tokio runtime.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self {
            shared: Simulation::start(seed),
        }
    }

    /// Returns the address, name and role with which a host boots or joins.
    #[must_use]
    pub fn node_info(&self, host: impl HostRef, role: Role) -> NodeInfo {
        let index = host.host_index(self);
        self.shared.with(|state| {
            let host = &state.hosts[index];
            NodeInfo::new(host.node, host.name.clone(), role)
        })
    }

    pub(super) fn roster_entry(&self, host: impl HostRef, info: &NodeInfo) -> RosterEntry {
        let index = host.host_index(self);
        self.shared.with(|state| {
            let host = &state.hosts[index];
            RosterEntry::new(info.node, info.name.clone(), info.role, host.public_key, 0)
                .with_endpoint(Some(host.endpoint))
        })
    }

    pub(super) fn host_index(&self, node: NodeAddr) -> HostIndex {
        self.shared.with(|state| {
            let known = state.hosts_by_node.get(&node).copied();
            known.unwrap_or_else(|| state.add_host(node, None))
        })
    }

    /// Returns a host.
    #[must_use]
    pub fn host(&self, host: impl HostRef) -> WorldHost {
        WorldHost {
            world: self.clone(),
            index: host.host_index(self),
        }
    }

    fn handle(&self, host: impl HostRef) -> HostHandle {
        let host = host.host_index(self);
        let process = self.shared.with(|state| state.hosts[host].process);
        HostHandle {
            shared: Arc::clone(&self.shared),
            host,
            process,
        }
    }

    /// Returns the overlay of a host.
    #[must_use]
    pub fn overlay(&self, host: impl HostRef) -> MemoryOverlay {
        MemoryOverlay::new(self.handle(host))
    }

    /// Returns the discovery of a host.
    #[must_use]
    pub fn discovery(&self, host: impl HostRef) -> MemoryDiscovery {
        MemoryDiscovery::new(self.handle(host))
    }

    /// Returns the runtime of a host.
    #[must_use]
    pub fn runtime(&self, host: impl HostRef) -> MemoryRuntime {
        MemoryRuntime::new(self.handle(host))
    }

    /// Returns the prober of a host.
    #[must_use]
    pub fn prober(&self, host: impl HostRef) -> MemoryProber {
        MemoryProber::new(self.handle(host))
    }

    /// Returns the admission of a host.
    #[must_use]
    pub fn admission(&self, host: impl HostRef) -> MemoryAdmission {
        MemoryAdmission::new(self.handle(host))
    }

    /// Returns the key-value store of a host.
    #[must_use]
    pub fn key_value(&self, host: impl HostRef) -> MemoryKeyValue {
        MemoryKeyValue::new(self.handle(host))
    }

    /// Returns the disk of a host.
    #[must_use]
    pub fn store(&self, host: impl HostRef) -> MemoryStore {
        MemoryStore::new(self.handle(host))
    }

    /// Returns the endpoint of a host on the underlay.
    #[must_use]
    pub fn endpoint(&self, host: impl HostRef) -> SocketAddr {
        let index = host.host_index(self);
        self.shared.with(|state| state.hosts[index].endpoint)
    }

    pub(super) fn with_state<R>(&self, action: impl FnOnce(&mut WorldState, Instant) -> R) -> R {
        self.shared.with(|state| action(state, Instant::now()))
    }

    /// Creates a network namespace without a container.
    #[must_use]
    pub fn namespace(&self, host: impl HostRef) -> NetNamespace {
        let index = host.host_index(self);
        self.with_state(|state, _| state.hosts[index].router.make_namespace())
    }

    /// Removes a network namespace with its addresses. A second call does nothing.
    pub fn remove_namespace(&self, host: impl HostRef, namespace: &NetNamespace) {
        self.change_host(host, |host| host.router.remove_namespace(namespace));
    }
}
