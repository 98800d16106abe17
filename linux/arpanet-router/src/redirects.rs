//! Redirects the new connections of containers from former addresses to current ones.
//!
//! The rules are in the namespace of each client. So the router tracks no connection, and an open one stays with its server.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};

use arpanet_core::blocking::run_blocking;
use arpanet_core::overlay::AttachAddr;
use arpanet_core::{AppAddr, ContainerName, Result};
use arpanet_netlink::TransportProtocol::{Tcp, Udp};
use arpanet_netlink::nftables::Statement::{Accept, Destination, Differs, Dnat, Equals};
use arpanet_netlink::nftables::{Field, Hook, Table};
use arpanet_netlink::{Namespace, has_udp_sockets};
use futures_util::{StreamExt, stream};

use crate::container_links::{find_container_end, link_name};
use crate::router::Router;

const TABLE_NAME: &str = "arpanet2-redirects";
const CHAIN_NAME: &str = "nat-output-0";
const DSTNAT: i32 = -110;
pub(crate) const TCP_SYN: u8 = 2;
pub(crate) const TCP_RST: u8 = 4;
pub(crate) const TCP_ACK: u8 = 16;
const CONCURRENT_UPDATES: usize = 8;

/// Current addresses by former ones.
pub(crate) type Redirects = BTreeMap<Ipv4Addr, Ipv4Addr>;

impl Router {
    pub(crate) async fn set_redirects(&self, all: &BTreeMap<Ipv4Addr, AppAddr>) {
        let mut state = self.state.lock().await;
        let mut containers = BTreeMap::<ContainerName, Vec<AppAddr>>::new();
        for (addr, name) in &state.links.attached {
            if let AttachAddr::Application(addr) = addr {
                containers.entry(name.clone()).or_default().push(*addr);
            }
        }
        state.redirects.retain(|it, _| containers.contains_key(it));
        let mut changes = Vec::new();
        for (name, own) in containers {
            let applying = all.iter().filter(|(former, current)| {
                own.iter().any(|it| it.net() == current.net())
                    && own.iter().all(|it| it.ip() != **former)
            });
            let redirects = Redirects::from_iter(applying.map(|it| (*it.0, it.1.ip())));
            if state.redirects.get(&name) != Some(&redirects) {
                changes.push((state.redirects.remove(&name), name, own[0].ip(), redirects));
            }
        }
        let updates = changes.into_iter().map(|(earlier, name, ip, redirects)| async move {
            // A container can end at any time, and can change its own network. That must not affect others.
            if let Err(error) = self.update_container(ip, earlier, redirects.clone()).await {
                tracing::warn!(container = %name, %error, "could not redirect the addresses of replaced containers");
            }
            (name, redirects)
        });
        let updates = stream::iter(Vec::from_iter(updates)).buffer_unordered(CONCURRENT_UPDATES);
        let applied: Vec<_> = updates.collect().await;
        state.redirects.extend(applied);
    }

    async fn update_container(
        &self,
        ip: Ipv4Addr,
        earlier: Option<Redirects>,
        redirects: Redirects,
    ) -> Result<()> {
        let Some(namespace) = self.container_namespace(ip).await? else {
            return Ok(());
        };
        run_blocking(move || install(&namespace, &earlier.unwrap_or_default(), &redirects)).await
    }

    /// Returns the network namespace of the attached container with this address, unless that has ended.
    pub(crate) async fn container_namespace(&self, ip: Ipv4Addr) -> Result<Option<Namespace>> {
        let Some(router_end) = self.router_net.link(&link_name(ip)).await? else {
            return Ok(None);
        };
        let container_end = find_container_end(&router_end).await?;
        Ok(container_end.map(|(container_net, _)| container_net.namespace().clone()))
    }
}

/// A table stays when it becomes empty, because open connections can need its hook.
fn install(namespace: &Namespace, earlier: &Redirects, redirects: &Redirects) -> Result<()> {
    // Tracking can begin in the middle of a connection.
    let is_open = vec![
        Equals(Field::Protocol.into(), vec![Tcp.number()]),
        Differs(
            Field::TcpFlags.masked([TCP_SYN | TCP_ACK], [0]),
            vec![TCP_SYN],
        ),
        Accept,
    ];
    let rules = redirects.iter().map(|(former, current)| {
        vec![
            Destination(*former..=*former),
            Dnat(SocketAddrV4::new(*current, 0)),
        ]
    });
    let rules = [is_open].into_iter().chain(rules).collect();
    let table = Table::new(TABLE_NAME).chain(Hook::NatOutput, DSTNAT, rules);
    if redirects.is_empty() && !table.has_chain(namespace, CHAIN_NAME).unwrap_or_default() {
        return Ok(());
    }
    table.update(namespace)?;
    // The kernel reads the connections of all namespaces for this deletion.
    if !namespace.run(has_udp_sockets)? {
        return Ok(());
    }
    // A UDP flow has no end, so it follows at once.
    namespace.delete_connections(|flow| {
        let ip = flow.destination.ip();
        flow.protocol == Udp
            && (redirects.contains_key(ip) || earlier.contains_key(ip))
            && flow.server.ip() != redirects.get(ip).unwrap_or(ip)
    })
}
