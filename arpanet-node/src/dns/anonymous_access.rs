//! Detects whether Consul's ACLs reject DNS queries, which cannot contain a token.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arpanet_core::cluster::SubsystemContext;
use arpanet_dns::DnsServer;
use tokio::time::{Instant, sleep};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Time after the start in which queries can fail because Consul has no leader yet.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);

const REJECTED_ADVICE: &str = "Consul's DNS does not return services: with ACLs, allow the anonymous token to read services and nodes";

/// The result of the check. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct AnonymousAccess {
    is_rejected: Arc<AtomicBool>,
}

impl AnonymousAccess {
    /// Returns a recommendation to the operator while queries are rejected.
    pub(crate) fn advice(&self) -> Option<String> {
        let is_rejected = self.is_rejected.load(Ordering::Relaxed);
        is_rejected.then(|| REJECTED_ADVICE.to_owned())
    }

    /// Queries the service `consul`, which always exists, until it is returned.
    pub(crate) async fn watch(
        self,
        server: Arc<DnsServer>,
        domain: String,
        context: SubsystemContext,
    ) {
        let name = format!("consul.service.{domain}");
        let started_at = Instant::now();
        while server.resolve(&name).await.is_empty() {
            let has_leader = started_at.elapsed() >= LEADER_TIMEOUT;
            if has_leader && !self.is_rejected.swap(true, Ordering::Relaxed) {
                context.warn(REJECTED_ADVICE);
            }
            sleep(CHECK_INTERVAL).await;
        }
        if self.is_rejected.swap(false, Ordering::Relaxed) {
            tracing::info!("Consul's DNS returns services again");
        }
    }
}
