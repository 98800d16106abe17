//! Simulated health probes.

use std::net::{Ipv4Addr, SocketAddrV4};

use async_trait::async_trait;

use super::state::HostHandle;
use arpanet_core::health::{HttpResponse, Prober};
use arpanet_core::runtime::ContainerState;
use arpanet_core::{Error, ErrorKind, Result};

/// A fault that makes a container's health checks fail.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum ContainerFault {
    /// The container refuses connections and responds with status 503 and this text. Commands print the text and exit
    /// with 1.
    Fails(String),
    /// The container never responds.
    Hangs,
}

/// Implements [`Prober`] for a host of a [`World`](super::World). Containers are healthy unless they have a
/// [fault](super::World::set_fault).
#[derive(Debug, Clone)]
pub struct MemoryProber {
    handle: HostHandle,
}

impl MemoryProber {
    pub(super) const fn new(handle: HostHandle) -> Self {
        Self { handle }
    }

    /// Returns the fault of the container with this address. With `needs_leader`, a container that does not lead fails.
    fn fault(&self, ip: Ipv4Addr, needs_leader: bool) -> Result<Option<ContainerFault>> {
        self.handle.with_state(|state, index| {
            let node = state.overlay(index).map(|overlay| overlay.node);
            let host = &mut state.hosts[index];
            let mut attached = host.router.attached().iter();
            let found = attached.find(|one| node.is_some_and(|node| one.addr.ip(node) == ip));
            let name = found.map(|one| one.container.clone());
            let simulated = name.and_then(|name| host.engine.containers.get(&name));
            match simulated {
                Some(one) if one.container.state == ContainerState::Running => {
                    let is_refused = needs_leader && one.leading_in != one.container.namespace;
                    let refusal = is_refused.then(|| ContainerFault::Fails("standby".to_owned()));
                    Ok(one.fault.clone().or(refusal))
                }
                _ => {
                    let message = format!("{ip} is unreachable");
                    Err(Error::new(ErrorKind::Unavailable, message))
                }
            }
        })
    }
}

#[async_trait]
impl Prober for MemoryProber {
    fn name(&self) -> &'static str {
        "memory"
    }

    async fn connect(&self, to: SocketAddrV4) -> Result<()> {
        match self.fault(*to.ip(), false)? {
            None => Ok(()),
            Some(ContainerFault::Fails(_)) => {
                let message = format!("{to} refuses the connection");
                Err(Error::new(ErrorKind::Unavailable, message))
            }
            Some(ContainerFault::Hangs) => std::future::pending().await,
        }
    }

    async fn get(&self, to: SocketAddrV4, path: &str) -> Result<HttpResponse> {
        match self.fault(*to.ip(), path == "/primary")? {
            None => Ok(HttpResponse::new(200, "")),
            Some(ContainerFault::Fails(why)) => Ok(HttpResponse::new(503, why)),
            Some(ContainerFault::Hangs) => std::future::pending().await,
        }
    }
}
