//! Remembers the connections between the nodes for the list of problems.

use std::sync::Arc;
use std::time::Duration;

use arpanet_client::NodeLinks;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Longer than the interval at which the web page of a large cluster asks for the links.
const LINK_LIFETIME: Duration = Duration::from_secs(30);

/// The last response of `/v1/links`, which costs a call to each node.
#[derive(Debug, Clone, Default)]
pub(crate) struct RecentLinks(Arc<Mutex<Option<TimedLinks>>>);

type TimedLinks = (Instant, Vec<NodeLinks>);

impl RecentLinks {
    pub(crate) fn set(&self, links: &[NodeLinks]) {
        *self.0.lock() = Some((Instant::now(), links.to_vec()));
    }

    pub(crate) fn get(&self) -> Vec<NodeLinks> {
        let recent = self
            .0
            .lock()
            .clone()
            .filter(|it| it.0.elapsed() < LINK_LIFETIME);
        recent.map(|it| it.1).unwrap_or_default()
    }
}
