//! Startup and shutdown of a node, admission of other nodes, roles, and the stored membership.

mod admission_policy;
mod key_rotation;
mod membership_problems;
mod membership_writer;
mod node_removal;
mod recovery;
mod role_change;
mod role_follower;
mod rollback;
mod shutdown;
mod startup;
mod tokens;

use tokio::task::AbortHandle;

pub use self::membership_problems::{MembershipProblem, MembershipProblemKind};
pub(super) use self::membership_writer::MembershipWriter;
pub use self::node_removal::RemovalReport;
pub use self::role_change::RoleChange;
pub(super) use self::role_follower::AppliedRole;
use crate::admission::ClusterKeys;

/// Whether the node is in a cluster.
#[derive(Debug, Default)]
pub(crate) enum Lifecycle {
    #[default]
    Down,
    Up {
        /// The reconciler and the role follower.
        tasks: [AbortHandle; 2],
        /// The keys that the admission layer uses.
        served_keys: ClusterKeys,
    },
}
