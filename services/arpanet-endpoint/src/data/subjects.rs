//! The containers of the cluster that can have backups, and the names of these.

use std::collections::BTreeSet;

use arpanet_core::label;

use super::DataAccess;
use crate::model::backup::{BackupPolicy, DataHolder, Retention, Schedule, backup_name};
use crate::model::{AnyContainer, ContainerSummary, DataKind, Place};
use crate::transport::Node;

/// A container of any node that has data, or requests backups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subject {
    /// The name of its backups.
    pub name: String,
    /// The name by which [`DataAccess::source`] finds it. That differs only if it [stands for its group](Self::for_group).
    pub replica: String,
    /// The name of its group, as in `shop/db`.
    pub group: Option<String>,
    /// Whether it has the label `arpanet.leader`.
    pub has_leader_check: bool,
    /// The [replica](Self::replica) that leads its group.
    pub leader: Option<String>,
    /// Its node, and its named volumes.
    pub holder: DataHolder,
    /// `None` if it requests no regular backups.
    pub schedule: Option<Schedule>,
    /// Whether it has the label `arpanet.backup`, with any value.
    pub has_label: bool,
    /// Seconds since 1970.
    pub created: u64,
    /// Whether it has been started. Its volumes are empty until then, unless it has a predecessor.
    pub has_run: bool,
    /// Whether its container runs.
    pub is_running: bool,
    /// Changes with each start.
    pub run: String,
    /// The name of its container.
    pub(super) container: String,
    /// The kinds of data in its backups. Those of another replica have the rest.
    pub(super) kinds: Vec<DataKind>,
    /// With a leader check, the label `arpanet.backup.keep` of the first member that has it.
    pub(super) group_retention: Option<Retention>,
}

impl Subject {
    /// Describes a container without a schedule that has not run.
    #[must_use]
    pub fn new(name: &str, holder: DataHolder) -> Self {
        Self {
            name: name.to_owned(),
            replica: name.to_owned(),
            group: None,
            has_leader_check: false,
            leader: None,
            holder,
            schedule: None,
            has_label: false,
            created: 0,
            has_run: false,
            is_running: false,
            run: String::new(),
            container: String::new(),
            kinds: Vec::new(),
            group_retention: None,
        }
    }

    /// Returns it under the name of its group if it has a leader check, and else unchanged.
    #[must_use]
    pub fn for_group(&self) -> Self {
        let group = self.group.as_ref().filter(|_| self.has_leader_check);
        Self {
            name: group.unwrap_or(&self.name).clone(),
            ..self.clone()
        }
    }

    /// Whether it [stands for its group](Self::for_group).
    #[must_use]
    pub fn is_group(&self) -> bool {
        self.has_leader_check && self.group.as_ref() == Some(&self.name)
    }

    /// Whether it is the leader of its group.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.leader.as_ref() == Some(&self.replica)
    }

    /// Whether it stands for a group that it does not lead.
    #[must_use]
    pub fn is_standby(&self) -> bool {
        self.is_group() && !self.is_leader()
    }

    /// Whether both are members of one group.
    #[must_use]
    pub fn shares_group_with(&self, other: &Self) -> bool {
        self.group.is_some() && self.group == other.group
    }
}

type Candidate<'a> = (&'a Node, &'a ContainerSummary);

/// Returns the name of a container's group for its backups. It gets a suffix while a service outside of the group has that name.
fn group_name(known: &ContainerSummary, all: &[Candidate<'_>]) -> Option<String> {
    let id = known.labels().membership()?;
    let name = id.replace('@', "").trim_start_matches('/').to_owned();
    let is_taken = all.iter().any(|(_, other)| {
        other.labels().membership() != Some(id) && other.unit().to_string() == name
    });
    Some(if is_taken { name + ".group" } else { name })
}

impl DataAccess {
    /// Whether a container of this node has a schedule of backups, or can get one from its group. This reads no other node's containers.
    #[must_use]
    pub fn can_have_schedules(&self) -> bool {
        let inventory = self.services.site.inventory();
        let mut all = inventory.containers.values().map(AnyContainer::labels);
        all.any(|labels| labels.has(label::BACKUP) || labels.led_group().is_some())
    }

    /// Returns the containers of all members, also of those that are down.
    #[must_use]
    pub fn subjects(&self) -> Vec<Subject> {
        let nodes = self.services.site.nodes();
        let mut all = Vec::from_iter(nodes.containers_with_nodes());
        all.retain(|(_, known)| {
            known.place() == Place::Current
                && (known.data.is_some() || known.labels().is_set(label::BACKUP))
                && backup_name(*known).is_some()
        });
        Vec::from_iter(all.iter().filter_map(|own| self.subject(*own, &all)))
    }

    /// Replicas share their named volumes, and on each host their paths. The replica with the lowest number backs those up.
    fn subject(&self, (node, known): Candidate<'_>, all: &[Candidate<'_>]) -> Option<Subject> {
        let (mut name, unit, has_run) = (backup_name(known)?, known.unit(), !known.is_unstarted());
        let has = |kind| known.data_of_kind(kind).next().is_some();
        let mut kinds = vec![DataKind::Volume, DataKind::Path, DataKind::Anonymous];
        if name != unit.to_string() {
            let is_earlier = |(_, other): &&Candidate<'_>| {
                other.number() < known.number() && other.unit() == unit
            };
            let earlier = all.iter().filter(is_earlier);
            let earlier = BTreeSet::from_iter(earlier.map(|(node, _)| node.address));
            // The first replica can be lost with its own data, which this one does not continue.
            let is_lost = || has_run && self.waiting_services().contains(&unit.to_string());
            if earlier.is_empty() && (has(DataKind::Volume) || has(DataKind::Path)) && !is_lost() {
                name = unit.to_string();
            } else {
                kinds.drain(..1 + usize::from(earlier.contains(&node.address)));
                kinds.iter().find(|kind| has(**kind))?;
            }
        }
        let volumes = known.data_of_kind(DataKind::Volume);
        let volumes = volumes.filter(|_| kinds.contains(&DataKind::Volume));
        let led_group = known.labels().led_group();
        let members = if led_group.is_some() { all } else { &[] };
        let members = members.iter().map(|(_, other)| *other);
        let members = members.filter(|other| other.labels().led_group() == led_group);
        let first_with = |label: &str| {
            let labelled = members
                .clone()
                .filter(|member| member.labels().is_set(label));
            labelled.min_by_key(|member| backup_name(*member))
        };
        let labels = first_with(label::BACKUP).unwrap_or(known).labels();
        let policy = first_with(label::BACKUP_KEEP);
        let policy = policy.and_then(|member| BackupPolicy::of(member.labels()).ok());
        // A leader that is cut off from most nodes might have been replaced.
        let cluster = &self.services.site.cluster;
        let leader = led_group.filter(|_| cluster.has_quorum()).and_then(|id| {
            let key = cluster.group(id).leader()?.key.clone();
            backup_name(
                members
                    .clone()
                    .find(|member| member.key().as_str() == key)?,
            )
        });
        Some(Subject {
            replica: name.clone(),
            group: group_name(known, all),
            has_leader_check: led_group.is_some(),
            group_retention: policy.map(|policy| policy.retention),
            is_running: known.is_running,
            leader,
            holder: DataHolder {
                node: node.address,
                joined: node.info()?.joined,
                volumes: volumes.map(str::to_owned).collect(),
                constraint: known.labels().get(label::NODE).to_owned(),
                is_gone: false,
                restoring: None,
            },
            schedule: Schedule::of(labels).ok().flatten(),
            has_label: labels.is_set(label::BACKUP),
            created: known.created.try_into().unwrap_or_default(),
            run: format!("{} {:?}", known.id, known.runs().started_at()),
            container: known.name.to_string(),
            has_run,
            kinds,
            name,
        })
    }
}
