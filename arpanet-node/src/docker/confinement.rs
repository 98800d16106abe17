//! Makes confined containers refuse their own connections to hosts and to private addresses.
//!
//! A container leaves its host through Docker's bridge, which the router never sees. So the filter is in the container's own network
//! namespace, and is installed before its first process starts. It outlives the agent, and ends with that namespace.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::blocking::run_blocking;
use arpanet_core::network::{Confinement, EgressFilter};
use arpanet_core::{AppAddr, Cluster, Result};
use arpanet_netlink::Namespace;
use arpanet_netlink::TransportProtocol::{Tcp, Udp};
use arpanet_netlink::nftables::Statement::{
    Accept, Destination, DestinationInSet, DestinationPort, Discard, Equals, OutputLink, Refuse,
};
use arpanet_netlink::nftables::{Field, Hook, Statement, Table};
use tokio::sync::Mutex;

use crate::dns::sandbox::open_sandbox;
use crate::ticks::next_tick;

const TABLE_NAME: &str = "arpanet2-confinement";
/// After destination NAT, so that a redirect cannot lead around the filter.
const FILTER_PRIORITY: i32 = 0;
/// The direction of packets in connections that others have opened.
const REPLY: u8 = 1;
/// The longest time in which a running container can reach a new public address of a host.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Filters the connections of all confined containers of this host.
#[derive(Debug)]
pub(super) struct Confiner {
    cluster: Cluster,
    engine_socket: PathBuf,
    /// By the paths of the network namespaces.
    sandboxes: Mutex<HashMap<PathBuf, Sandbox>>,
}

#[derive(Debug)]
struct Sandbox {
    endpoints: Vec<(AppAddr, Confinement)>,
    /// The addresses of the hosts in its filter.
    hosts: Vec<Ipv4Addr>,
}

impl Confiner {
    pub(super) fn new(cluster: Cluster, engine_socket: PathBuf) -> Self {
        Self {
            cluster,
            engine_socket,
            sandboxes: Mutex::default(),
        }
    }

    /// Installs or replaces the filter of a network namespace.
    pub(super) async fn confine(
        &self,
        path: &Path,
        endpoints: Vec<(AppAddr, Confinement)>,
    ) -> Result<()> {
        let mut sandboxes = self.sandboxes.lock().await;
        let sandbox = Sandbox {
            endpoints,
            hosts: self.hosts().await?,
        };
        self.install(path, &sandbox).await?;
        sandboxes.insert(path.to_owned(), sandbox);
        Ok(())
    }

    /// Stops updating a filter, and leaves it installed.
    pub(super) async fn release(&self, path: &Path) {
        self.sandboxes.lock().await.remove(path);
    }

    /// Updates the filters when the addresses of the hosts change.
    pub(super) async fn follow_hosts(self: Arc<Self>) {
        loop {
            next_tick(POLL_INTERVAL).await;
            if self.sandboxes.lock().await.is_empty() {
                continue;
            }
            let Ok(hosts) = self.hosts().await else {
                continue;
            };
            let mut sandboxes = self.sandboxes.lock().await;
            for (path, sandbox) in sandboxes.iter_mut().filter(|(_, own)| own.hosts != hosts) {
                let is_retry = std::mem::replace(&mut sandbox.hosts, hosts.clone()).is_empty();
                if let Err(error) = self.install(path, sandbox).await {
                    // The next round tries again.
                    sandbox.hosts.clear();
                    if is_retry {
                        continue;
                    }
                    tracing::warn!(sandbox = %path.display(), %error, "could not update the filter of an untrusted container");
                }
            }
        }
    }

    /// This host also has the addresses of its bridges.
    async fn hosts(&self) -> Result<Vec<Ipv4Addr>> {
        let mut hosts = self.cluster.plumbing().host_addresses();
        for own in Namespace::current()?.netlink()?.addresses().await? {
            if let IpAddr::V4(ip) = own.address.addr() {
                hosts.insert(ip);
            }
        }
        Ok(Vec::from_iter(hosts))
    }

    async fn install(&self, path: &Path, sandbox: &Sandbox) -> Result<()> {
        let namespace = open_sandbox(&self.engine_socket, path).map_err(|error| {
            let error = error.context("could not confine the container before its start");
            error.with_hint("untrusted and opened services need Docker 28 or later")
        })?;
        let tables = tables(EgressFilter::new(&sandbox.endpoints, &sandbox.hosts));
        run_blocking(move || {
            tables
                .iter()
                .try_for_each(|table| table.install(&namespace))
        })
        .await
    }
}

fn tables(filter: EgressFilter) -> Vec<Table> {
    let is_reply = Equals(Field::ConnectionDirection.into(), vec![REPLY]);
    let mut rules: Vec<Vec<Statement>> =
        vec![vec![OutputLink("lo"), Accept], vec![is_reply, Accept]];
    for exception in &filter.exceptions {
        let (ip, port) = (*exception.ip(), exception.port());
        rules.extend([Tcp, Udp].map(|protocol| {
            vec![
                Destination(ip..=ip),
                DestinationPort(protocol, port..=port),
                Accept,
            ]
        }));
    }
    rules.extend([Refuse(Tcp), Refuse(Udp), Discard].map(|end| vec![DestinationInSet, end]));
    let ipv4 = Table::new(TABLE_NAME).address_set(filter.refused);
    let mut tables = vec![ipv4.chain(Hook::FilterOutput, FILTER_PRIORITY, rules)];
    if filter.refuses_ipv6 && Path::new("/proc/sys/net/ipv6").exists() {
        let rules = vec![vec![OutputLink("lo"), Accept], vec![Discard]];
        tables.push(Table::for_ipv6(TABLE_NAME).chain(Hook::FilterOutput, FILTER_PRIORITY, rules));
    }
    tables
}
