//! Finds out whether the issuer can reach the nodes under a host name, as the challenge HTTP-01 needs it.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use arpanet_core::Cluster;
use arpanet_core::cluster::NodeStatus;
use arpanet_core::discovery::MemberState;
use arpanet_core::ingress::{PROXY_PORTS, accepting_addresses};
use arpanet_util::http::client_builder;
use futures_util::future::join_all;
use tokio::net::lookup_host;
use tokio::sync::{Mutex, Semaphore};
use tokio::time::{Instant, sleep, timeout};

use crate::acme::AccountKey;
use crate::caddy::config::CHALLENGE_PATH;

const CONCURRENT_LOOKUPS: usize = 32;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// A firewall can keep nodes from reaching each other's public ports, so the wait for them ends.
const PORT_TIMEOUT: Duration = Duration::from_secs(10);
const PROBE_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(crate) struct Reachability {
    lookups: Semaphore,
    /// The last time at which this node has waited for port 80.
    ports_checked: Mutex<Option<Instant>>,
}

impl Reachability {
    pub(crate) fn new() -> Self {
        Self {
            lookups: Semaphore::new(CONCURRENT_LOOKUPS),
            ports_checked: Mutex::default(),
        }
    }

    /// Returns the addresses of a name, or `None` if this node finds none.
    pub(crate) async fn look_up(&self, host: &str) -> Option<BTreeSet<IpAddr>> {
        let lookup = async {
            let _slot = self.lookups.acquire().await;
            lookup_host((host, 0)).await
        };
        let found = timeout(LOOKUP_TIMEOUT, lookup).await.ok()?.ok()?;
        Some(found.map(|address| address.ip()).collect())
    }

    /// Waits until all nodes answer challenges. The issuer can connect to any of them, and counts a failure against its limit.
    pub(crate) async fn wait_for_ports(&self, cluster: &Cluster, key: &AccountKey) {
        let mut checked = self.ports_checked.lock().await;
        if checked.is_some_and(|time| time.elapsed() < PORT_TIMEOUT) {
            return;
        }
        let (Ok(client), Ok(nodes), Some(thumbprint)) = (
            client_builder().build(),
            cluster.nodes().await,
            key.thumbprint(),
        ) else {
            return;
        };
        let answers = async |ip: Ipv4Addr| {
            let address = SocketAddr::from((ip, PROXY_PORTS[0].number()));
            let request = client.get(format!("http://{address}{CHALLENGE_PATH}probe"));
            let text = request
                .timeout(LOOKUP_TIMEOUT)
                .send()
                .await
                .ok()?
                .text()
                .await
                .ok()?;
            text.ends_with(&thumbprint).then_some(())
        };
        let addresses = nodes
            .iter()
            .filter_map(|node| public_address(node, node.address == cluster.local_node()));
        let waits = addresses.map(async |ip| {
            while answers(ip).await.is_none() {
                sleep(PROBE_INTERVAL).await;
            }
        });
        let _ = timeout(PORT_TIMEOUT, join_all(Vec::from_iter(waits))).await;
        *checked = Some(Instant::now());
    }
}

/// Returns the address at which this node can test the ingress of a node, if that has any.
fn public_address(node: &NodeStatus, is_local: bool) -> Option<Ipv4Addr> {
    let ip = match node.endpoint.map(|endpoint| endpoint.ip().to_canonical()) {
        _ if is_local => Ipv4Addr::LOCALHOST,
        Some(IpAddr::V4(ip)) => ip,
        _ => return None,
    };
    let accepts = accepting_addresses(&node.labels)
        .ok()?
        .iter()
        .any(|range| range.contains(&ip));
    (accepts && node.state == MemberState::Alive && !node.has_closed_ingress).then_some(ip)
}

/// Returns a hint if one of a name's addresses is that of a node which is down. Let's Encrypt tries only one A record.
pub(crate) async fn dead_node_hint(
    cluster: &Cluster,
    addresses: &BTreeSet<IpAddr>,
) -> Option<String> {
    let nodes = cluster.nodes().await.ok()?;
    let down = nodes.iter().filter(|node| node.state != MemberState::Alive);
    let mut dead = down.filter_map(|node| Some(node.endpoint?.ip().to_canonical()));
    let ip = dead.find(|ip| addresses.contains(ip))?;
    Some(format!(
        "the issuer tries only one address of the name, and the node at {ip} is down; bring it back, or remove its DNS record"
    ))
}
