//! Removes endpoints that the engine has lost. If an engine is killed before it has stored a new endpoint, it never requests
//! the removal.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::EndpointId;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::NetworkDriver;
use super::network_sync::EngineNetworks;

/// Interval between two comparisons. Engines store a new endpoint within milliseconds, so one that is missing twice is lost.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The task that removes lost endpoints. Dropping it ends the task.
#[derive(Debug)]
pub struct OrphanedEndpointGc {
    _task: AbortOnDropHandle<()>,
}

impl OrphanedEndpointGc {
    /// Starts comparing the endpoints of the driver with those of the engine at this socket.
    #[must_use]
    pub fn start(driver: Arc<NetworkDriver>, engine: impl Into<PathBuf>) -> Self {
        let engine = EngineNetworks::new(engine.into());
        Self {
            _task: AbortOnDropHandle::new(tokio::spawn(collect_orphans(driver, engine))),
        }
    }
}

async fn collect_orphans(driver: Arc<NetworkDriver>, engine: EngineNetworks) {
    let mut missing = BTreeSet::new();
    loop {
        sleep(CHECK_INTERVAL).await;
        // Read before the engine's endpoints, so that new ones are not reported as missing.
        let known = driver.endpoints();
        if known.is_empty() {
            continue;
        }
        let Ok(present) = engine.endpoints().await else {
            // The engine is unavailable. After its return, endpoints have to be missing twice again.
            missing.clear();
            continue;
        };
        let lost;
        (missing, lost) = find_orphans(&known, &present, &missing);
        if lost.is_empty() {
            continue;
        }
        tracing::info!(?lost, "the engine has lost endpoints of the network driver");
        if let Err(error) = driver.remove_orphans(&lost).await {
            // The next comparison repeats this.
            tracing::warn!(%error, "cannot remove endpoints that the engine has lost");
        }
    }
}

/// Returns the missing endpoints, and those of them that were already `previously_missing`.
fn find_orphans(
    known: &BTreeSet<EndpointId>,
    present: &BTreeSet<EndpointId>,
    previously_missing: &BTreeSet<EndpointId>,
) -> (BTreeSet<EndpointId>, BTreeSet<EndpointId>) {
    let missing = known - present;
    let lost = &missing & previously_missing;
    (missing, lost)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(ids: &[&str]) -> BTreeSet<EndpointId> {
        ids.iter().map(|id| id.parse().unwrap()).collect()
    }

    #[test]
    fn removes_endpoints_that_are_missing_twice() {
        let (missing, lost) = find_orphans(&ids(&["e1", "e2", "e3"]), &ids(&["e1"]), &ids(&[]));
        assert_eq!((&missing, lost), (&ids(&["e2", "e3"]), ids(&[])));
        // `e4` is being created.
        let known = ids(&["e1", "e2", "e3", "e4"]);
        let (missing, lost) = find_orphans(&known, &ids(&["e1", "e3"]), &missing);
        assert_eq!((missing, lost), (ids(&["e2", "e4"]), ids(&["e2"])));
    }
}
