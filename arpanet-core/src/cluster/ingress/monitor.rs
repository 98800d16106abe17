//! Publishes the public ports that this host does not forward.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::records::HostProblem;
use crate::Result;
use crate::cluster::{NodeInner, record};
use crate::task::spawn_boxed;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time that the engine has for its start.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(120);
/// Time until the overlay has checked the host again.
const SETTLING_TIME: Duration = Duration::from_secs(3);

impl NodeInner {
    /// Starts a task that asks the overlay for problems while this node accepts ports.
    pub(crate) fn spawn_ingress_monitor(self: &Arc<Self>) -> AbortOnDropHandle<()> {
        let (node, mut accepts_ports) = (Arc::downgrade(self), self.accepts_ports.subscribe());
        AbortOnDropHandle::new(spawn_boxed(async move {
            while accepts_ports.wait_for(|accepts| *accepts).await.is_ok() {
                sleep(POLL_INTERVAL).await;
                let Some(node) = node.upgrade() else { return };
                if let Err(error) = node.publish_ingress_problems().await {
                    tracing::debug!(%error, "could not publish the problems of public ports");
                }
            }
        }))
    }

    /// Whether the host is still being set up. Docker enables forwarding when it starts, which is after the node at a boot.
    fn is_engine_starting(&self) -> bool {
        let (view, now) = (&mut *self.view(), Instant::now());
        let is_booting = view
            .started_at
            .is_none_or(|start| now < start + ENGINE_TIMEOUT);
        if self.runtime.is_some() && !view.containers_known && is_booting {
            view.ingress.quiet_until = Some(now + SETTLING_TIME);
        }
        view.ingress.quiet_until.is_some_and(|end| now < end)
    }

    pub(crate) async fn publish_ingress_problems(&self) -> Result<()> {
        let mut ports_by_cause = BTreeMap::<_, Vec<_>>::new();
        let mut current = self.overlay.ingress_problems().await?;
        if self.is_engine_starting() {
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
        self.publish_report(record::INGRESS_PROBLEMS_KEY, &problems)
            .await
    }
}
