//! The model of containers, services and nodes. It has no I/O. `docs/architecture/services.md` explains it.

mod access;
pub(crate) mod addresses;
mod caller;
mod capability;
mod condition;
mod data;
mod desired;
mod identity;
mod inventory;
mod member;
pub(crate) mod policy;
mod stamp;
mod summary;
mod ties;
mod transfer;

pub use self::access::Access;
pub(crate) use self::caller::{Caller, CallerKind};
pub(crate) use self::capability::Capability;
pub(crate) use self::condition::{Condition, Defect};
pub(crate) use self::data::{DISPOSABLE_HINT, Data, DataKind, data_of};
pub(crate) use self::desired::{
    DesiredState, DesiredStates, Difference, NUMBER_MARK, PendingRollout, RunState, StoredRevision,
    by_service, merge_states, name_pattern,
};
pub(crate) use self::identity::{
    AnyContainer, NO_PREDECESSOR, Place, ServiceId, revision_of, split_temporary,
    split_temporary_of, temporary_name,
};
pub(crate) use self::inventory::{
    EngineInfo, Inventory, Removal, Removals, Stop, UsedPath, Vanished, VolumeSummary, stable_hash,
};
pub(crate) use self::member::{Generation, Member, Order};
pub(crate) use self::stamp::{OriginalRequest, Stamp, published_label};
pub(crate) use self::summary::{ContainerSummary, Details, Protection};
pub(crate) use self::ties::{Dependencies, Pull, means};
pub(crate) use self::transfer::{Transfer, Transfers};
