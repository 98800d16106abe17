//! Keeps the overlay out of the way of the host's own network, and rejects hosts that conflict with their new cluster.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::cluster::{SubsystemContext, WeakCluster};
use arpanet_core::task::JoinSetExt;
use arpanet_core::{Cluster, Error, ErrorKind, Result};
use arpanet_macros::async_impl;
use arpanet_netlink::Namespace;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::backends::overlay::RouterHost;
use crate::host;
use crate::task_subsystem::TaskSubsystem;
use crate::ticks::next_tick;

/// Longest delay until the overlay knows a new DNS server of the host, or a network that has no container yet.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The addresses of a host rarely change, and their list needs that of all its links.
const ADDRESS_INTERVAL: Duration = Duration::from_secs(10);
/// How long a joining node waits for the records of other members than the seed.
const RECORDS_TIMEOUT: Duration = Duration::from_secs(2);
const RECORDS_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Passes the networks of the cluster and the DNS servers of the host to the overlay, and the host's own addresses to the cluster.
#[derive(Debug, Clone)]
pub(crate) struct HostNetworkSubsystem {
    router: Arc<dyn RouterHost>,
    /// Set by the start.
    cluster: Arc<Mutex<WeakCluster>>,
    /// Whether a conflict fails the start. A member resumes in spite of one.
    is_new: bool,
}

impl HostNetworkSubsystem {
    /// Starts nothing.
    pub(crate) fn new(router: Arc<dyn RouterHost>, is_new: bool) -> Self {
        Self {
            router,
            cluster: Arc::default(),
            is_new,
        }
    }

    fn cluster(&self) -> Option<Cluster> {
        self.cluster.lock().upgrade()
    }

    /// Applies the current values, and publishes the prefixes of the host. Called before the cluster chooses a subnet.
    pub(crate) async fn refresh(&self) -> Result<()> {
        let Some(cluster) = self.cluster() else {
            return Ok(());
        };
        let (networks, resolvers) = (cluster.plumbing().network_subnets(), host::host_resolvers());
        self.router
            .set_networks_and_resolvers(networks, resolvers)
            .await?;
        cluster
            .plumbing()
            .set_host_prefixes(self.router.host_prefixes().await?)
            .await
    }

    async fn publish_addresses(&self) -> Result<()> {
        let all = host::underlay_addresses(&Namespace::current()?.netlink()?).await?;
        let ipv4 = all.into_iter().filter_map(|ip| match ip {
            IpAddr::V4(ip) => Some(ip),
            IpAddr::V6(_) => None,
        });
        match self.cluster() {
            Some(cluster) => {
                cluster
                    .plumbing()
                    .set_host_addresses(&Vec::from_iter(ipv4))
                    .await
            }
            None => Ok(()),
        }
    }

    /// Returns the current problems; see [`RoutedOverlay::host_problems`](arpanet_router::RoutedOverlay::host_problems).
    pub(crate) async fn problems(&self) -> Result<Vec<Error>> {
        self.refresh().await?;
        self.router.host_problems().await
    }

    /// Fails if the host conflicts with a network, flat address or plugin subnet of the cluster.
    async fn reject_conflicts(&self) -> Result<()> {
        if let Some(cluster) = self.cluster() {
            // A conflict in records that arrive later is reported like any other conflict of a running node.
            let _ = timeout(RECORDS_TIMEOUT, wait_for_records(&cluster)).await;
        }
        let mut problems = self.problems().await?.into_iter();
        problems
            .find(|problem| problem.kind() == ErrorKind::Conflict)
            .map_or(Ok(()), Err)
    }
}

/// Waits until the overlay has a peer for each other live member.
async fn wait_for_records(cluster: &Cluster) -> Result<()> {
    while cluster.overlay().peers().await?.len() + 1 < cluster.live_nodes().len() {
        sleep(RECORDS_POLL_INTERVAL).await;
    }
    Ok(())
}

#[async_impl]
impl TaskSubsystem for HostNetworkSubsystem {
    fn name(&self) -> &'static str {
        "the host's routes to the cluster"
    }

    async fn start(&self, context: &SubsystemContext, tasks: &mut JoinSet<()>) -> Result<()> {
        *self.cluster.lock() = context.cluster.clone();
        if self.is_new {
            self.reject_conflicts().await?;
        }
        let this = self.clone();
        let poll = async move {
            loop {
                if let Err(error) = this.refresh().await {
                    tracing::warn!(%error, "could not update the host's routes to the cluster");
                }
                next_tick(POLL_INTERVAL).await;
            }
        };
        let this = self.clone();
        let publish = async move {
            loop {
                if let Err(error) = this.publish_addresses().await {
                    tracing::warn!(%error, "could not publish the addresses of the host");
                }
                next_tick(ADDRESS_INTERVAL).await;
            }
        };
        tasks.spawn_boxed(async {
            tokio::join!(poll, publish);
        });
        Ok(())
    }
}
