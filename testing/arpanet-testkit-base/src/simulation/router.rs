//! Simulated kernel state of a host: network namespaces and the addresses in them.

use std::collections::BTreeSet;

use super::underlay_state::HostIndex;
use arpanet_core::overlay::{AttachAddr, Attachment, NetNamespace};
use arpanet_core::{ContainerName, Error, ErrorKind, NodeAddr, Result};

/// The namespace of the host itself.
const HOST_NAMESPACE: u64 = 0;

#[derive(Debug, Clone)]
pub(super) struct AttachedAddr {
    pub(super) container: ContainerName,
    pub(super) addr: AttachAddr,
    namespace: u64,
}

#[derive(Debug, Default)]
pub(super) struct SimulatedRouter {
    namespaces: BTreeSet<u64>,
    /// The id of the last namespace. Its upper half identifies the host.
    last_namespace: u64,
    attached: Vec<AttachedAddr>,
}

impl SimulatedRouter {
    pub(super) fn new(host: HostIndex) -> Self {
        Self {
            last_namespace: (host as u64 + 1) << 32,
            ..Self::default()
        }
    }

    /// Creates a namespace with an id that is unique in the simulation.
    pub(super) fn make_namespace(&mut self) -> NetNamespace {
        self.last_namespace += 1;
        self.namespaces.insert(self.last_namespace);
        NetNamespace::Simulated(self.last_namespace)
    }

    /// Removes a namespace with its addresses.
    pub(super) fn remove_namespace(&mut self, namespace: &NetNamespace) {
        if let NetNamespace::Simulated(id) = namespace {
            self.attached.retain(|attached| attached.namespace != *id);
            self.namespaces.remove(id);
        }
    }

    /// Removes everything after a power failure.
    pub(super) fn clear(&mut self) {
        self.namespaces.clear();
        self.attached.clear();
    }

    /// Attaches an address to a container. Returns whether something changed.
    pub(super) fn attach(&mut self, node: NodeAddr, attachment: &Attachment) -> Result<bool> {
        let NetNamespace::Simulated(id) = attachment.namespace else {
            let message = "simulated hosts have no namespace files";
            return Err(Error::new(ErrorKind::InvalidInput, message));
        };
        if id == HOST_NAMESPACE {
            let message = format!(
                "{} shares the network namespace of its host",
                attachment.container
            );
            return Err(Error::new(ErrorKind::InvalidInput, message));
        }
        if !self.namespaces.contains(&id) {
            let message = format!("the namespace of {} no longer exists", attachment.container);
            return Err(Error::new(ErrorKind::NotFound, message));
        }
        let ip = attachment.addr.ip(node);
        let requested = AttachedAddr {
            container: attachment.container.clone(),
            addr: attachment.addr,
            namespace: id,
        };
        let existing = self
            .attached
            .iter_mut()
            .find(|attached| attached.addr.ip(node) == ip);
        match existing {
            Some(existing) if existing.container != requested.container => {
                let message = format!("{ip} belongs to the container {}", existing.container);
                Err(Error::new(ErrorKind::Conflict, message))
            }
            Some(existing) if existing.addr == requested.addr && existing.namespace == id => {
                Ok(false)
            }
            Some(existing) => {
                *existing = requested;
                Ok(true)
            }
            None => {
                self.attached.push(requested);
                Ok(true)
            }
        }
    }

    pub(super) fn detach(&mut self, container: &ContainerName, addr: AttachAddr) -> bool {
        let before = self.attached.len();
        self.attached
            .retain(|attached| attached.container != *container || attached.addr != addr);
        self.attached.len() != before
    }

    pub(super) fn detach_all(&mut self) {
        self.attached.clear();
    }

    pub(super) fn attached(&self) -> &[AttachedAddr] {
        &self.attached
    }
}
