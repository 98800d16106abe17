//! Services that a node provides while it is in a cluster.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use tokio::sync::{broadcast, watch};

use super::cluster::WeakCluster;
use crate::admission::Membership;
use crate::cluster::event::ClusterEvent;
use crate::discovery::Instance;
use crate::{AppNet, Discovery, NodeAddr, Result};

/// The parts of a node that a subsystem can use.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct SubsystemContext {
    /// The node and its cluster.
    pub membership: Membership,
    /// The discovery layer.
    pub discovery: Arc<dyn Discovery>,
    /// The node. A subsystem that keeps a [`Cluster`](crate::Cluster) must drop it when it stops.
    pub cluster: WeakCluster,
    pub(in crate::cluster) events: broadcast::Sender<ClusterEvent>,
    pub(in crate::cluster) foreign_subnets: watch::Receiver<BTreeSet<(NodeAddr, AppNet)>>,
    pub(in crate::cluster) group_names: watch::Receiver<Vec<Instance>>,
}

impl SubsystemContext {
    /// Watches the nodes and subnets whose containers this host does not route, because it uses these addresses for another network.
    #[must_use]
    pub fn foreign_subnets(&self) -> watch::Receiver<BTreeSet<(NodeAddr, AppNet)>> {
        self.foreign_subnets.clone()
    }

    /// Watches the instances with the names of [groups](crate::leadership). Discovery lacks them, because each node derives them itself.
    #[must_use]
    pub fn group_names(&self) -> watch::Receiver<Vec<Instance>> {
        self.group_names.clone()
    }

    /// Emits a warning about a failure that the subsystem will retry.
    pub fn warn(&self, message: impl Into<String>) {
        let event = ClusterEvent::Warning {
            message: message.into(),
        };
        event.log();
        // An error means that there are no subscribers.
        let _ = self.events.send(event);
    }
}

/// A service that runs while the node is in a cluster, such as DNS or the Docker API.
///
/// A node is ready when all its subsystems have started.
#[cfg_attr(feature = "mock", mockall::automock)]
#[async_trait]
pub trait Subsystem: fmt::Debug + Send + Sync + 'static {
    /// Returns the name for messages, as in "could not start NAME".
    fn name(&self) -> &'static str;

    /// Starts the service, and returns when it accepts requests. A second call does nothing.
    ///
    /// # Errors
    /// [`Unavailable`](crate::ErrorKind::Unavailable) if a port is in use. The message names the process that uses it.
    async fn start(&self, context: &SubsystemContext) -> Result<()>;

    /// Stops the service. A second call does nothing.
    ///
    /// # Errors
    /// The first error, after all steps have been tried.
    async fn stop(&self) -> Result<()>;
}
