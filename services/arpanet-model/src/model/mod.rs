//! The model of containers, services and nodes. It has no I/O. `docs/contributing/architecture/services.md` explains it.

mod access;
pub mod addresses;
pub mod backup;
pub mod calendar;
mod caller;
mod capability;
mod condition;
mod data;
mod desired;
pub mod directives;
mod files;
mod identity;
pub mod image_labels;
mod inventory;
pub mod job;
pub mod job_record;
mod lost;
mod lost_data;
mod member;
mod names;
mod node;
pub mod policy;
mod routing;
mod runs;
pub mod runtime;
mod stamp;
mod summary;
mod ties;
mod transfer;
mod url;
mod url_claim;
mod volume;
mod workload;

pub use self::access::Access;
pub use self::caller::{Caller, CallerKind};
pub use self::capability::Capability;
pub use self::condition::{Condition, Defect};
pub(crate) use self::data::data_of;
pub use self::data::{Data, DataKind, stores_data};
pub use self::desired::{
    DesiredState, DesiredStates, Difference, Failure, Intent, NUMBER_MARK, Observation,
    OpenOperation, OperationKind, PendingRollout, Project, ReleaseHeader, ReleaseKind, ReleaseLog,
    RevisionNotes, RunState, ServiceVersion, StoredRevision, by_service, failed_deploys,
    merge_states, name_pattern, replica_name, rolled_back,
};
pub use self::files::{CopiedFiles, Original, PathLocation, ProjectFiles, Readiness};
pub use self::identity::{
    AnyContainer, NO_PREDECESSOR, Place, ServiceId, revision_of, split_temporary,
    split_temporary_of, temporary_name,
};
pub use self::inventory::{
    EngineInfo, Inventory, Removal, Removals, Stop, TagSummary, Tagging, UsedPath, Vanished,
    VolumeRemoval, VolumeSummary, stable_hash,
};
pub use self::lost::{Found, LostContainer};
pub use self::lost_data::LostData;
pub use self::member::{Generation, Member, Order};
pub use self::names::{NetworkNames, aliases_of, networks_of_labels};
pub use self::node::{Link, LinkState, Node, Nodes};
pub(crate) use self::routing::routing_version;
pub use self::runs::{RunTracker, Runs};
pub use self::stamp::{OriginalRequest, Stamp, published_label};
pub use self::summary::{ContainerSummary, Details, Protection};
pub use self::ties::{Dependencies, Pull, means};
pub use self::transfer::{Transfer, Transfers};
pub use self::url::Url;
pub(crate) use self::url_claim::host_owners;
pub use self::url_claim::{UrlClaim, url_table};
pub use self::volume::{Disk, VolumeLocation};
pub(crate) use self::workload::DEFAULT_MODE;
pub use self::workload::Workload;
