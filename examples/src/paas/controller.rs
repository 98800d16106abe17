//! The control loop: decides whether this node may act, observes the cluster, and executes steps.

use std::collections::BTreeMap;
use std::time::Duration;

use arpanet_core::cluster::ContainerStatus;
use arpanet_core::health::ContainerHealth;
use arpanet_core::runtime::ContainerState;
use arpanet_core::{Cluster, Result, Runtime};
use tokio::time::{Instant, sleep};

use super::app::{APP_LABEL, RECORD_PREFIX, REVISION_LABEL};
use super::{App, Replica, ReplicaState, Step, plan};

/// The pause between two rounds.
const INTERVAL: Duration = Duration::from_millis(500);
/// The time for clients to finish with a replica after it has left DNS.
const DRAIN_PERIOD: Duration = Duration::from_secs(1);

/// An executed step, or the reason why an app makes no progress.
pub type Report = Result<Step>;

/// The control loop of a node. All nodes run one, and that of the lowest live node acts.
#[derive(Debug)]
pub struct Controller {
    cluster: Cluster,
    grace: Duration,
}

impl Controller {
    /// Creates a controller.
    ///
    /// `grace` is the time for which a node must be down before its replicas are replaced. A new leader waits as long, so that
    /// it receives the latest records, and the previous leader finishes its step.
    #[must_use]
    pub const fn new(cluster: Cluster, grace: Duration) -> Self {
        Self { cluster, grace }
    }

    /// Runs until the future is dropped. Failed steps are retried, and the next leader completes an interrupted step.
    pub async fn run(self, mut report: impl FnMut(Report)) {
        let mut leader_since = None;
        loop {
            sleep(INTERVAL).await;
            if !self.is_leader() {
                leader_since = None;
                continue;
            }
            if leader_since.get_or_insert_with(Instant::now).elapsed() < self.grace {
                continue;
            }
            for (key, value) in self.cluster.records(RECORD_PREFIX) {
                if let Some(result) = self.advance(&key, &value).await.transpose() {
                    report(result);
                }
            }
        }
    }

    /// Whether this node is the lowest live one on the side of the majority.
    fn is_leader(&self) -> bool {
        let lowest = self.cluster.live_nodes().into_iter().min();
        lowest == Some(self.cluster.local_node()) && self.cluster.has_quorum()
    }

    /// Executes the next step for the app of a record, and returns it.
    async fn advance(&self, key: &str, value: &str) -> Result<Option<Step>> {
        let app = App::from_record(key, value)?;
        let Some(step) = self.next_step(&app).await? else {
            return Ok(None);
        };
        let result = self.execute(&app, &step).await;
        result.map_err(|error| error.context(format!("could not {step}")))?;
        Ok(Some(step))
    }

    async fn next_step(&self, app: &App) -> Result<Option<Step>> {
        let mut listing = self.cluster.all_containers().await?;
        let members = self.cluster.nodes().await?;
        let live = self.cluster.live_nodes();
        let mut nodes = BTreeMap::new();
        for node in members {
            let address = node.address;
            if !live.contains(&address) {
                let downtime = self.cluster.downtime(address);
                if downtime.is_some_and(|downtime| downtime < self.grace) {
                    return Ok(None);
                }
            } else if let Some(error) = listing.unreachable.remove(&address) {
                // The replicas of this node are unknown. It may be behind a partition that is not detected yet.
                return Err(error.context(format!("waiting for {address}")));
            } else if !node.drained {
                let containers = listing.containers.iter().filter(|one| one.node == address);
                nodes.insert(address, containers.count());
            }
        }
        // A partition may have been detected during the listing.
        if !self.is_leader() {
            return Ok(None);
        }
        let containers = listing.containers.iter();
        let replicas: Vec<_> = containers.filter_map(|one| replica(app, one)).collect();
        plan(app, &nodes, &replicas)
    }

    async fn execute(&self, app: &App, step: &Step) -> Result<()> {
        match step {
            Step::Start(node, name) => {
                let spec = app.replica_spec(name.clone());
                self.cluster.on(*node).run(&spec).await.map(drop)
            }
            Step::Retire(node, name) => {
                let runtime = self.cluster.on(*node);
                if runtime.inspect(name).await?.state == ContainerState::Running {
                    runtime.drain_container(name).await?;
                    sleep(DRAIN_PERIOD).await;
                    runtime.stop(name).await?;
                }
                runtime.remove(name).await
            }
        }
    }
}

/// Returns a container as a replica, if it belongs to the app.
fn replica(app: &App, status: &ContainerStatus) -> Option<Replica> {
    let container = &status.container;
    let labels = &container.spec.labels;
    if labels.get(APP_LABEL)? != app.name.as_str() {
        return None;
    }
    let state = match (container.state, &status.health) {
        (ContainerState::Running, None | Some(ContainerHealth::Passing)) => ReplicaState::Passing,
        (ContainerState::Running, Some(ContainerHealth::Starting { .. })) => ReplicaState::Starting,
        _ => ReplicaState::Failed,
    };
    Some(Replica {
        node: status.node,
        name: container.name.clone(),
        revision: labels.get(REVISION_LABEL)?.clone(),
        state,
    })
}
