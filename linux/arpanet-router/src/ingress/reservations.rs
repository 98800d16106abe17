//! Holds the sockets of published ports, as Docker does, so that no other program can bind them.
//!
//! The kernel redirects IPv4 clients before they reach these sockets. The [`relay`] serves all others.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use arpanet_core::Result;
use arpanet_core::ingress::{IngressPlan, PortHolder, PublicPort};
use arpanet_netlink::Namespace;
use socket2::{Domain, Socket, Type};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::host_ports::protected_ports;
use super::relay::{self, Relay};
use crate::config::RouterConfig;

const BACKLOG: i32 = 1024;

/// The sockets close when this value is dropped.
#[derive(Debug)]
pub(super) struct Reservations {
    /// The address of each port, and the task that has its socket.
    held: BTreeMap<PublicPort, (Option<IpAddr>, JoinSet<()>)>,
    /// Limits the clients of all relays.
    pub(super) clients: Arc<Semaphore>,
}

impl Default for Reservations {
    fn default() -> Self {
        Self {
            held: BTreeMap::new(),
            clients: Arc::new(Semaphore::new(relay::MAX_CLIENTS)),
        }
    }
}

impl Reservations {
    /// Closes and opens sockets, and returns the ports of the plan that no other program can have.
    pub(super) async fn apply(
        &mut self,
        host: &Namespace,
        config: &RouterConfig,
        plan: &IngressPlan,
    ) -> Result<BTreeSet<PublicPort>> {
        let with_holder = |holder| {
            let bindings = plan
                .published
                .iter()
                .filter(move |it| it.1.holder == holder);
            bindings.map(|(port, binding)| (*port, binding.host_ip))
        };
        let mut missing = BTreeMap::from_iter(with_holder(PortHolder::Overlay));
        let surplus = (self.held).extract_if(.., |port, it| missing.get(port) != Some(&it.0));
        for (_, (_, mut task)) in Vec::from_iter(surplus) {
            task.shutdown().await;
        }
        missing.retain(|port, _| !self.held.contains_key(port));
        if !missing.is_empty() {
            let sockets = host.run(|| {
                let protected = protected_ports(config, plan);
                missing.retain(|port, _| !protected.contains_key(port));
                Vec::from_iter(missing.iter().map(|(port, ip)| reserve(*ip, *port)))
            })?;
            for ((port, ip), socket) in missing.into_iter().zip(sockets) {
                // The search for listening sockets reports the program that has the port.
                if let Ok(socket) = socket {
                    let relay = Relay::new(
                        host.clone(),
                        port,
                        Ipv4Addr::LOCALHOST,
                        Arc::clone(&self.clients),
                    );
                    let mut task = JoinSet::new();
                    task.spawn(relay.serve(socket));
                    self.held.insert(port, (ip, task));
                }
            }
        }
        let bound = with_holder(PortHolder::Engine).map(|it| it.0);
        Ok(bound.chain(self.held.keys().copied()).collect())
    }
}

/// Without an address, a host without IPv6 gets a socket at 0.0.0.0.
fn reserve(ip: Option<IpAddr>, port: PublicPort) -> io::Result<Socket> {
    let bind_to = |ip: IpAddr| bind((ip, port.number()).into(), port.is_udp(), true);
    match ip {
        Some(ip) => bind_to(ip),
        None => {
            bind_to(Ipv6Addr::UNSPECIFIED.into()).or_else(|_| bind_to(Ipv4Addr::UNSPECIFIED.into()))
        }
    }
}

/// With `is_dual_stack`, a socket of IPv6 also accepts IPv4.
pub(super) fn bind(address: SocketAddr, is_udp: bool, is_dual_stack: bool) -> io::Result<Socket> {
    let kind = if is_udp { Type::DGRAM } else { Type::STREAM };
    let socket = Socket::new(Domain::for_address(address), kind, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(!is_dual_stack)?;
    }
    socket.set_reuse_address(!is_udp)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    if !is_udp {
        socket.listen(BACKLOG)?;
    }
    Ok(socket)
}
