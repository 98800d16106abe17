//! Keeps the logs of this node's containers after their removal, and reads the log of one container for a search.
//!
//! The engine has the log of a container as long as that exists. Only afterwards does the copy in the [`store`] count, so no line appears twice.
//! [`keeping`] makes that copy, and [`source`] filters either one for [`reading`]. [`excerpts`] are the ends of logs, such as those of crashes.

pub(crate) mod description;
pub(crate) mod excerpts;
pub(crate) mod keeping;
pub(crate) mod lines;
pub(crate) mod reading;
mod source;
pub(crate) mod store;

use std::time::{Duration, SystemTime};

use arpanet_core::deployment::LogGap;
use tokio::time::timeout;

pub(crate) use self::description::{Log, Scope};
pub(crate) use self::store::LogStore;
use super::Services;
use crate::model::DesiredStates;
use crate::transport::Node;

/// The time for which a stop of the agent waits for copies.
const FINISH_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns the gap of a node that does not respond. `subject` is plural, as in "the logs".
pub(crate) fn missing_node(node: &Node, subject: &str) -> LogGap {
    let (name, absence) = (&node.name, node.absence());
    let message = format!("{subject} on {name} are missing, because it {absence}");
    LogGap::new(node.address, message, false)
}

/// Waits until the logs of removed containers are copied, because their engine has already deleted them.
pub(crate) async fn finish_copies(services: &Services) {
    let _ = timeout(FINISH_TIMEOUT, services.logs.copies.write()).await;
}

/// Deletes the logs that have expired, those of removed projects, and those that exceed the limit of size.
pub(super) async fn sweep(services: &Services, states: DesiredStates) {
    excerpts::import_stored(services, true).await;
    let oldest = SystemTime::now().checked_sub(services.site.config.kept_logs_time);
    let sweep = move |store: &LogStore| {
        store.expire_damage(oldest);
        store.sweep(|kept| Some(kept.kept_at) <= oldest || kept.log.is_removed(&states));
    };
    let _ = services.logs.access(sweep).await;
}
