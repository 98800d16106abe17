//! Resets the open connections to a server that can be dead or cut off, and lets new ones pass.
//!
//! For a few seconds, the router answers the packets of exactly these connections with resets. [Probes](crate::lost_addresses) make
//! their clients send such a packet. A server on this host gets probes, too, so that it ends the sessions whose clients are gone.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Weak;
use std::time::Duration;

use arpanet_core::blocking::run_blocking;
use arpanet_core::overlay::AttachAddr;
use arpanet_core::{AppAddr, Result};
use arpanet_netlink::TransportProtocol::Tcp;
use arpanet_netlink::nftables::Statement::{Equals, InSet, PacketMark, Refuse, SetPacketMark};
use arpanet_netlink::nftables::{Field, Hook, Set, Table, concatenate};
use arpanet_netlink::{Namespace, established_connections, listening_sockets};
use tokio::time::timeout;

use crate::ingress::{INGRESS_ADDRESS, TO_HOST_MARK};
use crate::lost_addresses::{probe, probe_packet, probe_socket, remove};
use crate::redirects::TCP_RST;
use crate::router::Router;
use crate::transport::RunningTransport;

const TABLE_NAME: &str = "arpanet2-resets";
/// After ingress has marked its packets.
const PREROUTING_PRIORITY: i32 = 0;
/// Before ingress drops the packets for an instance that has left.
const FORWARD_PRIORITY: i32 = -10;
const KEY: [Field; 4] = [
    Field::Source,
    Field::SourcePort,
    Field::Destination,
    Field::DestinationPort,
];
/// Linux answers at most one probe of a connection in 500 ms.
const PROBE_INTERVAL: Duration = Duration::from_millis(600);
const PROBES: usize = 5;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Connection {
    client: SocketAddrV4,
    /// The address that the client has used. For ingress, it differs from `server`.
    destination: SocketAddrV4,
    server: SocketAddrV4,
}

/// The work of [`run_resets`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct PendingResets {
    connections: BTreeSet<Connection>,
    servers: BTreeSet<Ipv4Addr>,
}

impl Router {
    /// Lists the connections, and passes them to [`run_resets`].
    pub(crate) async fn reset_connections(
        &self,
        servers: &BTreeSet<AppAddr>,
        spared: &BTreeSet<AppAddr>,
    ) -> Result<()> {
        let ips = BTreeSet::from_iter(servers.iter().map(|server| server.ip()));
        let is_client = |own: &AppAddr| {
            let can_reach = |server: &AppAddr| own.net().is_none() || server.net() == own.net();
            !spared.contains(own) && servers.iter().any(can_reach)
        };
        let attached = Vec::from_iter(self.state.lock().await.links.attached.keys().copied());
        let mut connections = BTreeSet::new();
        for addr in attached {
            if matches!(addr, AttachAddr::Application(own) if !is_client(&own)) {
                continue;
            }
            let ips = ips.clone();
            let found = self.in_container(addr.ip(self.node), move || outgoing_connections(&ips));
            connections.extend(found.await.into_iter().flatten());
        }
        let (router, selected) = (self.namespace().clone(), ips.clone());
        let tracked = run_blocking(move || {
            router.tracked_connections(|tracked| {
                tracked.protocol == Tcp
                    && tracked.destination != tracked.server
                    && selected.contains(tracked.server.ip())
            })
        });
        let tracked = tracked.await;
        connections.extend(tracked.iter().flatten().map(|tracked| Connection {
            client: tracked.source,
            destination: tracked.destination,
            server: tracked.server,
        }));
        self.resets.send_modify(|pending| {
            pending.connections.extend(connections);
            pending.servers.extend(ips);
        });
        tracked.map(drop)
    }

    /// Runs a function in the namespace of the attached container with this address. That container can end at any time.
    async fn in_container<T: Send + 'static>(
        &self,
        ip: Ipv4Addr,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let namespace = self.container_namespace(ip).await.ok()??;
        run_blocking(move || namespace.run(work)).await.ok()
    }

    async fn send_probes(&self, pending: &PendingResets) {
        let (router, connections) = (self.namespace().clone(), pending.connections.clone());
        let result = run_blocking(move || router.run(|| probe_clients(&connections))).await;
        if !matches!(result, Ok(Ok(()))) {
            tracing::warn!(?result, "could not probe the clients of a former leader");
        }
        for ip in &pending.servers {
            self.in_container(*ip, || probe(|client| !client.is_loopback()))
                .await;
        }
    }
}

/// Returns the connections to these servers that the calling thread's network namespace has opened.
fn outgoing_connections(servers: &BTreeSet<Ipv4Addr>) -> Vec<Connection> {
    let listening = BTreeSet::from_iter(listening_sockets(Tcp).iter().map(SocketAddrV4::port));
    let mut all = established_connections();
    all.retain(|(local, remote)| {
        servers.contains(remote.ip()) && !listening.contains(&local.port())
    });
    Vec::from_iter(all.into_iter().map(|(client, server)| Connection {
        client,
        destination: server,
        server,
    }))
}

/// Must run in the router's namespace.
fn probe_clients(connections: &BTreeSet<Connection>) -> std::io::Result<()> {
    let socket = probe_socket()?;
    for Connection {
        client,
        destination,
        ..
    } in connections
    {
        let is_outside = *destination.ip() == INGRESS_ADDRESS;
        socket.set_mark(if is_outside { TO_HOST_MARK } else { 0 })?;
        // A container that has ended has no route.
        let _ = socket.send_to(&probe_packet(*destination, *client), &(*client).into());
    }
    Ok(())
}

fn install(router: &Namespace, connections: &BTreeSet<Connection>) -> Result<()> {
    let table = Table::new(TABLE_NAME);
    if connections.is_empty() {
        return remove(router, &table);
    }
    let keys = connections.iter().map(|Connection { client, server, .. }| {
        concatenate(&[
            &client.ip().octets(),
            &client.port().to_be_bytes(),
            &server.ip().octets(),
            &server.port().to_be_bytes(),
        ])
    });
    // The reset with which a client answers its server must pass.
    let is_selected = [
        Equals(Field::Protocol.into(), vec![Tcp.number()]),
        Equals(Field::TcpFlags.masked([TCP_RST], [0]), vec![0]),
        InSet(KEY.into(), "connections"),
    ];
    // The address of a removed server has no route, so its packets are never forwarded.
    let of_containers = [&is_selected[..], &[PacketMark(0), Refuse(Tcp)]].concat();
    // A client of ingress has a route only with this mark, which the reset inherits.
    let of_ingress = [
        &is_selected[..],
        &[SetPacketMark(TO_HOST_MARK), Refuse(Tcp)],
    ]
    .concat();
    table
        .set(Set::new("connections", &KEY, keys))
        .chain(
            Hook::FilterPrerouting,
            PREROUTING_PRIORITY,
            vec![of_containers],
        )
        .forward_filter(FORWARD_PRIORITY, vec![of_ingress])
        .update(router)
}

/// Probes the pending connections repeatedly, and then removes their rules. Also removes those of a previous process.
pub(crate) async fn run_resets<S: RunningTransport>(transport: Weak<S>) {
    let Some(mut changes) = transport
        .upgrade()
        .map(|running| running.router().resets.subscribe())
    else {
        return;
    };
    let mut sent_probes = 0;
    while let Some(running) = transport.upgrade() {
        let (router, pending) = (running.router(), changes.borrow_and_update().clone());
        let (namespace, connections) = (router.namespace().clone(), pending.connections.clone());
        let installed = router
            .table_updates
            .run(move || install(&namespace, &connections));
        let (result, is_idle) = (installed.await, pending.servers.is_empty());
        if !is_idle {
            if let Err(error) = result {
                tracing::warn!(%error, "could not reset the connections to a former leader");
            }
            router.send_probes(&pending).await;
        }
        drop(running);
        let pause = if is_idle {
            Duration::MAX
        } else {
            PROBE_INTERVAL
        };
        sent_probes = match timeout(pause, changes.changed()).await {
            Ok(_) => 0,
            Err(_) => sent_probes + 1,
        };
        if sent_probes >= PROBES
            && let Some(running) = transport.upgrade()
        {
            running.router().resets.send_modify(|current| {
                if *current == pending {
                    *current = PendingResets::default();
                }
            });
        }
    }
}
