//! What the calls and the background tasks of one node share, and their view of the cluster.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

use arpanet_core::application::Applications;
use arpanet_core::conventions::PROXY_SERVICE;
use arpanet_core::deployment::HttpRequest;
use arpanet_core::{Cluster, ContainerName, Deployments, NodeAddr, Result};
use arpanet_secrets::Secrets;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use crate::state::{PREFIX, State};

/// The calls with which a node runs the proxy.
pub trait Services: fmt::Debug + Send + Sync {
    /// Returns the service API.
    fn deployments(&self) -> Arc<dyn Deployments>;

    /// Moves a container to a node, and returns when it serves there.
    fn move_container(&self, name: String, node: NodeAddr) -> BoxFuture<'_, Result<()>>;

    /// Counts and keeps requests that a replica on this node has served. It fails only while the node starts or stops.
    fn store_requests(&self, requests: Vec<HttpRequest>) -> BoxFuture<'_, Result<()>>;

    /// Records that a replica on this node has dropped requests up to a time.
    fn note_dropped_requests(&self, until: SystemTime) -> BoxFuture<'_, Result<()>>;

    /// Returns the URLs whose responses have mostly been server errors for a minute, if this node has served such responses.
    fn failing_urls(&self) -> BoxFuture<'_, Result<BTreeSet<String>>>;

    /// Returns when the replicas of the proxy on all reachable nodes have the present certificates and settings.
    fn wait_for_proxy(&self) -> BoxFuture<'_, Result<()>>;
}

#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) cluster: Cluster,
    pub(crate) secrets: Arc<Secrets>,
    pub(crate) services: Box<dyn Services>,
    /// The [number of changes](Secrets::changes) that the state includes, and the state.
    cache: Mutex<(Option<u64>, Arc<State>)>,
    was_leader: Mutex<bool>,
}

/// The cluster at one moment, while all its URLs are known.
#[derive(Debug)]
pub(crate) struct View {
    pub(crate) state: Arc<State>,
    pub(crate) applications: Arc<Applications>,
    /// The live nodes that can run the proxy, sorted.
    pub(crate) live_nodes: Vec<NodeAddr>,
    /// Whether this node is the first of them. Each side of a partition has a leader, whose changes merge afterwards.
    pub(crate) is_leader: bool,
}

impl View {
    /// Iterates over the host names that need a certificate. One can repeat.
    pub(crate) fn secure_hosts(&self) -> impl Iterator<Item = &str> {
        let urls = self.applications.urls.iter();
        urls.filter(|url| url.is_secure())
            .map(|url| url.host.as_str())
    }
}

impl Context {
    pub(crate) fn new(
        cluster: Cluster,
        secrets: Arc<Secrets>,
        services: Box<dyn Services>,
    ) -> Self {
        Self {
            cluster,
            secrets,
            services,
            cache: Mutex::default(),
            was_leader: Mutex::default(),
        }
    }

    pub(crate) fn state(&self) -> Arc<State> {
        let (known, state) = &mut *self.cache.lock();
        if *known != Some(self.secrets.changes()) {
            let (changes, values) = self.secrets.changed_since(PREFIX, *known);
            *known = Some(changes);
            if !values.is_empty() {
                Arc::make_mut(state).update(values);
            }
        }
        Arc::clone(state)
    }

    /// Returns `None` until the cluster has had a URL, and while this node can lack some.
    pub(crate) fn view(&self) -> Option<View> {
        let state = Some(self.state()).filter(|state| state.account_key.is_some())?;
        let (applications, mut live_nodes) =
            (self.cluster.applications(), self.cluster.live_nodes());
        let capable = applications.proxy_nodes.as_ref()?;
        live_nodes.retain(|node| capable.contains(node));
        live_nodes.sort();
        let is_leader = live_nodes.first() == Some(&self.cluster.local_node());
        *self.was_leader.lock() = is_leader;
        Some(View {
            state,
            applications,
            live_nodes,
            is_leader,
        })
    }

    /// Whether this node was the leader in its last view.
    pub(crate) fn was_leader(&self) -> bool {
        *self.was_leader.lock()
    }

    /// Returns the running replicas of the proxy on this node, also those that get no traffic.
    pub(crate) fn local_replicas(&self) -> Vec<ContainerName> {
        if self.state().account_key.is_none() {
            return Vec::new();
        }
        let port = self
            .cluster
            .ingress()
            .into_iter()
            .find(|port| port.service == PROXY_SERVICE);
        let instances = port.into_iter().flat_map(|port| port.instances);
        let local = instances.filter(|instance| instance.node == self.cluster.local_node());
        local.map(|instance| instance.container).collect()
    }
}
