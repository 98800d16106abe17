//! A container as its node describes it to the other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arpanet_core::NodeAddr;
use arpanet_core::application::{Cause, ClosedPort, ServingState};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::inventory::is_default;
use super::{
    AnyContainer, Condition, Data, DataKind, NetworkNames, Place, Runs, ServiceId, UrlClaim, policy,
};
use crate::docker::{ContainerId, ContainerIdBuf, ContainerName, ContainerNameBuf, Labels, labels};

/// A container of an [inventory](super::Inventory).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerSummary {
    pub id: ContainerIdBuf,
    pub name: ContainerNameBuf,
    pub image: String,
    /// Seconds since 1970.
    pub created: i64,
    /// As in an inspection, this includes paused and restarting containers.
    pub is_running: bool,
    /// Only those that Compose and the endpoint need. The versions of an inventory share them.
    pub labels: Arc<Value>,
    /// A description of its first data. `None` for a stateless container.
    pub data: Option<String>,
    /// `None` for a stand-in, and in an [old format](crate::old_formats).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub details: Option<Details>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Details {
    #[serde(flatten)]
    pub condition: Condition,
    /// Identifies the end of the run to which the condition refers.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub finished: String,
    /// Whether it has ended without a command, while the agent was following it. Its restart policy can have hidden that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_exited: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub runs: Runs,
    /// Whether a command has ended its last run, through an endpoint or on its engine's own socket.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_stopped_by_command: bool,
    /// Whether it gets no new requests, as before a stop.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_drained: bool,
    /// Whether Compose has started it on its engine's own socket, in a network that only this engine has.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_local: bool,
    /// See [`routing_version`](super::routing_version).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub routing: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub urls: Option<Arc<UrlClaim>>,
    /// The first port behind its URLs that stays closed in its present run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub closed_port: Option<ClosedPort>,
    /// Whether a restore has stopped it, and will start it again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_restoring: bool,
    /// The list is cut if it would not fit into a record.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub data: Vec<Data>,
    /// Whether it belongs to a global service, and [stores data](super::stores_data) on its host. False from a node of version 0.1.6.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_host_data: bool,
    /// Its cluster networks, if it has data.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub networks: BTreeSet<String>,
    /// See [`aliases_of`](super::aliases_of). Empty until it has been inspected.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub aliases: NetworkNames,
    /// The host from whose project directory it mounts files, as originals or as copies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file_source: Option<NodeAddr>,
    /// Why its copies no longer follow the files of that host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_failure: Option<String>,
    /// Among duplicates, the container with the lowest rank is established.
    #[serde(rename = "since")]
    pub rank: i64,
    /// `None` unless failover was requested for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protection: Option<Protection>,
    /// Why nodes lack a current container that is [derived](super::Workload::has_derived) from it. Each reason is the end of a sentence about that.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub gaps: BTreeMap<NodeAddr, String>,
}

/// The state of a container for which failover was requested.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Protection {
    /// The nodes that have its recipe and its image. The first live one acts.
    pub deputies: Vec<NodeAddr>,
    /// Why it has no deputy, as a clause.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<String>,
    /// The remedy, if the obstacle has its own.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
}

impl AnyContainer for ContainerSummary {
    fn id(&self) -> &ContainerId {
        &self.id
    }

    fn name(&self) -> &ContainerName {
        &self.name
    }

    fn labels(&self) -> Labels<'_> {
        Labels(&self.labels)
    }

    fn is_running(&self) -> bool {
        self.is_running
    }

    fn routing_version(&self) -> Option<u64> {
        self.details.as_ref()?.routing
    }

    fn has_urls(&self) -> bool {
        self.url_claim().is_some()
    }
}

impl ContainerSummary {
    /// See [`Details::rank`].
    pub fn rank(&self) -> i64 {
        let by_creation = self.created.saturating_mul(1000);
        (self.details.as_ref()).map_or(by_creation, |details| details.rank)
    }

    pub fn set_rank(&mut self, rank: i64) {
        if let Some(details) = &mut self.details {
            details.rank = rank;
        }
    }

    pub fn condition(&self) -> Condition {
        match &self.details {
            Some(details) => details.condition.clone(),
            None if self.is_running => Condition::new(ServingState::Running),
            None => Condition::new(ServingState::Stopped),
        }
    }

    pub fn state(&self) -> ServingState {
        self.condition().state
    }

    /// Returns the condition for a container that stands for this one without running. `None` unless it has crashed.
    pub fn crash(&self) -> Option<Condition> {
        let condition = self.condition();
        let cause = condition.cause.unwrap_or(Cause::EarlierCrash);
        (condition.state == ServingState::Crashed && self.place() == Place::Current)
            .then(|| condition.with_cause(cause))
    }

    /// Whether only an inspection can show that it has no [defect](super::Defect).
    pub fn can_have_defect(&self) -> bool {
        self.can_have_exited() || !self.state().is_running()
    }

    /// Whether the container [has exited](Details::has_exited). Also true if its node is too old to publish that.
    pub fn can_have_exited(&self) -> bool {
        (self.details.as_ref()).is_none_or(|details| details.has_exited)
    }

    pub fn runs(&self) -> Runs {
        (self.details.as_ref()).map_or_else(Runs::default, |details| details.runs)
    }

    /// Returns the disk space that its service may use on its node, in bytes.
    pub fn disk_limit(&self) -> Option<u64> {
        let labels = self.labels();
        labels
            .parse(labels::DISK_LIMIT)
            .filter(|_| labels.is_applied())
    }

    /// See [`Details::file_source`].
    pub fn file_source(&self) -> Option<NodeAddr> {
        self.details.as_ref()?.file_source
    }

    /// See [`Details::copy_failure`].
    pub fn copy_failure(&self) -> Option<&String> {
        self.details.as_ref()?.copy_failure.as_ref()
    }

    pub fn url_claim(&self) -> Option<&UrlClaim> {
        self.details.as_ref()?.urls.as_deref()
    }

    /// See [`Details::closed_port`].
    pub fn closed_port(&self) -> Option<&ClosedPort> {
        self.details.as_ref()?.closed_port.as_ref()
    }

    /// See [`Details::is_restoring`].
    pub fn is_restoring(&self) -> bool {
        (self.details.as_ref()).is_some_and(|details| details.is_restoring)
    }

    pub fn protection(&self) -> Option<&Protection> {
        self.details.as_ref()?.protection.as_ref()
    }

    /// See [`Details::gaps`].
    pub fn gaps(&self) -> BTreeMap<NodeAddr, String> {
        (self.details.as_ref())
            .map(|details| details.gaps.clone())
            .unwrap_or_default()
    }

    pub fn deputies(&self) -> &[NodeAddr] {
        (self.protection()).map_or(&[], |protection| &protection.deputies)
    }

    /// Whether it runs, and has the name of its replica.
    pub fn is_serving(&self) -> bool {
        self.is_running && self.place() == Place::Current
    }

    /// Whether an endpoint has created it, or it has data and a cluster network.
    pub fn is_in_cluster(&self) -> bool {
        self.is_placed() || (self.details.iter()).any(|details| !details.networks.is_empty())
    }

    pub fn all_data(&self) -> &[Data] {
        self.details.as_ref().map_or(&[], |details| &details.data)
    }

    /// Iterates over the [names](Data::name) of its data of one kind.
    pub fn data_of_kind(&self, kind: DataKind) -> impl Iterator<Item = &str> {
        let data = self.all_data().iter().filter(move |data| data.kind == kind);
        data.map(|data| data.name.as_str())
    }

    /// See [`stores_data`](super::stores_data).
    pub fn stores_data(&self) -> bool {
        self.data.is_some() || (self.details.as_ref()).is_some_and(|details| details.has_host_data)
    }

    /// Whether it stores data that is not declared safe for other revisions.
    pub fn has_exclusive_data(&self) -> bool {
        self.stores_data() && policy::is_shareable(self.labels()) != Ok(true)
    }

    pub fn has_data(&self, kind: DataKind, name: &str) -> bool {
        self.data_of_kind(kind).any(|own| own == name)
    }

    /// See [`Details::is_drained`].
    pub fn is_drained(&self) -> bool {
        (self.details.as_ref()).is_some_and(|details| details.is_drained)
    }

    /// Returns its project if it runs, and [is local](Details::is_local).
    pub fn local_project(&self) -> Option<&str> {
        let is_local = self.details.as_ref()?.is_local && self.is_running;
        is_local.then(|| self.labels().get(labels::PROJECT))
    }

    /// See [`Details::is_stopped_by_command`].
    pub fn is_stopped_by_command(&self) -> bool {
        (self.details.as_ref()).is_some_and(|details| details.is_stopped_by_command)
    }

    /// Whether it has never run, and its [caller](super::Caller) has ended.
    pub fn is_abandoned(&self) -> bool {
        (self.details.as_ref())
            .is_some_and(|details| details.condition.cause == Some(Cause::Interrupted))
    }

    /// Whether it serves, or is about to. The inventories can lag behind its start.
    pub fn is_active(&self) -> bool {
        (self.is_running || self.is_unstarted()) && !self.place().is_retired()
    }

    /// Whether nothing has tried to start it yet.
    pub fn is_unstarted(&self) -> bool {
        self.state() == ServingState::Created || self.is_abandoned()
    }

    /// Whether it has the condition [`Condition::interrupted`].
    pub fn is_interrupted(&self) -> bool {
        (self.details.as_ref()).is_some_and(|details| details.condition == Condition::interrupted())
    }

    /// Whether `arpanet.disposable` would make it stateless.
    pub fn has_only_anonymous_volumes(&self) -> bool {
        (self.all_data().first()).is_some_and(|data| data.kind == DataKind::Anonymous)
    }

    /// Whether it was created to replace the other container, and still has its temporary name.
    pub fn replaces(&self, other: &Self) -> bool {
        self.predecessor().is_some_and(|id| other.has_had_id(id))
    }

    /// Whether both containers would be the same one on one engine. Replicas of a service count if they would share a path there.
    pub fn has_same_role(&self, other: &Self) -> bool {
        let is_same_service = || {
            let declared = ServiceId::declared(self.labels());
            let have_services = self.service().is_some() && other.service().is_some();
            declared.is_some() && declared == ServiceId::declared(other.labels()) && have_services
        };
        let number = self.labels().get(labels::NUMBER);
        let has_same_number = !number.is_empty() && number == other.labels().get(labels::NUMBER);
        let mut paths = self.data_of_kind(DataKind::Path);
        let shares_path = paths.any(|path| other.has_data(DataKind::Path, path));
        // With a volume of a file server, a successor that starts first can be on another node.
        let mut orders = [self, other]
            .into_iter()
            .filter_map(|own| Some(own.generation()?.order));
        let is_handover = self.place() != other.place()
            && orders.any(|order| !order.stops_first() && !order.is_move());
        self.name == other.name
            || (((has_same_number && !is_handover) || shares_path) && is_same_service())
    }
}
