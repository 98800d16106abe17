//! A node of a cluster: connects an overlay, discovery and a container runtime, using only their traits.
//!
//! Start with [`Cluster`]. Its methods change the state of the node's parts, and the reconciler applies the changes to the layers below.
//! `ARCHITECTURE.md` in the repository lists the parts.
//!
//! # Lock order
//!
//! A task takes the locks of a node in this order, and may skip any of them:
//!
//! 1. `applied` of the role follower, and then `lifecycle`, for startup, shutdown, a new role and new admission keys
//! 2. `address_change_lock`, for changes of container addresses
//! 3. `applied` of the reconciler, for a reconciliation
//! 4. `view`, or the DNS configuration of containers. These and the next ones are synchronous: they are never held across an `await`.
//! 5. The state of `membership`, or the locks inside of a watch
//!
//! The reconciler only tries to lock `lifecycle` and `address_change_lock`, because their holders can wait for a
//! reconciliation. If a lock is taken, the reconciler retries later.
//!
//! No lock is held while a call waits until another node grants addresses. Two waits for other nodes do hold a lock, because
//! the next holder depends on their result:
//!
//! - `lifecycle`: a joining node waits for its seed, and a leaving node notifies the others. Other calls that start or stop
//!   the node, or rotate keys, wait meanwhile.
//! - `applied`: discovery waits for a limited time until other nodes acknowledge a record or an instance. A claim must be
//!   published before its address is attached. The caller of such a reconciliation can hold the first two locks, too.
//!
//! Lookups, status queries and health checks need none of the first three locks.

// Each module uses only those before it in this list. `tests/integration/layers.rs` checks that.
mod event;

mod records;

mod membership;

mod containers;

mod claims;

mod networks;

mod addresses;

mod health;

mod traffic;

mod groups;

mod ingress;

mod node;

mod reconcile;

mod access;

mod remote;

mod state_events;

mod handle;

mod lifecycle;

mod plumbing;

mod api;

#[cfg(any(test, fuzzing))]
pub mod fuzzing;

pub use self::addresses::AddressPreference;
pub use self::api::{CatalogSnapshot, NodeRuntime, NodeStatus, RemovalReport};
pub use self::event::ClusterEvent;
#[cfg(feature = "mock")]
pub use self::handle::MockSubsystem;
pub use self::handle::{
    Cluster, ClusterBuilder, ReplicaCommand, ReplicaCommands, Subsystem, SubsystemContext,
    WeakCluster,
};
pub use self::membership::{MembershipProblem, MembershipProblemKind, RoleChange};
pub use self::networks::NamedNetwork;
pub use self::plumbing::Plumbing;
pub use self::remote::{CallStream, CallTransport};
pub use self::state_events::{EventId, StateChange, StateEvent, StateEvents};
pub use self::traffic::{ClusterContainers, ContainerStatus};
pub use crate::membership::node_labels::{LabelChanges, NodeLabels, NodeResources, check_labels};
