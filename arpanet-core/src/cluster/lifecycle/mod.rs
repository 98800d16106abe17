//! Startup and shutdown of a node, admission of other nodes, and the stored membership.

mod admission_policy;
mod key_rotation;
mod membership_writer;
mod node_removal;
mod rollback;
mod shutdown;
mod startup;

use tokio::task::AbortHandle;

pub(super) use self::membership_writer::MembershipWriter;
use crate::admission::ClusterKeys;

/// Whether the node is in a cluster.
#[derive(Debug, Default)]
pub(crate) enum Lifecycle {
    #[default]
    Down,
    Up {
        task: AbortHandle,
        /// The keys that the admission layer uses.
        served_keys: ClusterKeys,
    },
}
