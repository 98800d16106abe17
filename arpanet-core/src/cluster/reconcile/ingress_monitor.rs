//! Publishes the public ports that this host does not forward.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use crate::Result;
use crate::cluster::ingress::HostProblem;
use crate::cluster::node::NodeContext;
use crate::cluster::records::record;
use crate::task::spawn_boxed;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Starts a task that asks the overlay for problems while this node accepts ports.
pub(super) fn spawn_ingress_monitor(
    node: &Arc<NodeContext>,
    mut accepts_ports: watch::Receiver<bool>,
) -> AbortOnDropHandle<()> {
    let node = Arc::downgrade(node);
    AbortOnDropHandle::new(spawn_boxed(async move {
        while accepts_ports.wait_for(|accepts| *accepts).await.is_ok() {
            sleep(POLL_INTERVAL).await;
            let Some(node) = node.upgrade() else { return };
            if let Err(error) = publish_ingress_problems(&node).await {
                tracing::debug!(%error, "could not publish the problems of public ports");
            }
        }
    }))
}

pub(super) async fn publish_ingress_problems(node: &NodeContext) -> Result<()> {
    let mut ports_by_cause = BTreeMap::<_, Vec<_>>::new();
    let mut current = node.overlay.ingress_problems().await?;
    let lacks_engine = node.lacks_containers();
    let uptime = node.view().members.uptime();
    if node.view().ingress.is_engine_starting(lacks_engine, uptime) {
        current.clear();
    }
    for (port, error) in current {
        let hint = error.hint().unwrap_or_default().to_owned();
        let cause = (error.message_with_causes(), hint);
        ports_by_cause.entry(cause).or_default().push(port);
    }
    let mut problems = Vec::new();
    for ((reason, hint), ports) in ports_by_cause {
        problems.push(HostProblem {
            ports,
            reason,
            hint,
        });
    }
    while record::encode(&problems)?.len() > record::MAX_VALUE_BYTES {
        match problems.last_mut() {
            Some(last) if last.ports.len() > 1 => last.ports.truncate(last.ports.len() / 2),
            _ => drop(problems.pop()),
        }
    }
    node.publish_report(record::INGRESS_PROBLEMS_KEY, &problems)
        .await
}
