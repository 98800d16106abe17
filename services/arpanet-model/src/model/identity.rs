//! Who a container is: its service, its replica, and its place among the containers of that replica.

use arpanet_core::conventions::Suffix;
use arpanet_core::label;

use super::{Caller, Generation, Workload, stable_hash};
use crate::docker::{
    Container, ContainerId, ContainerKey, ContainerName, ContainerNameBuf, Labels, labels,
};

/// The service to which a container belongs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
pub enum ServiceId {
    #[display("{project}/{name}")]
    InProject { project: String, name: String },
    /// The containers with one value of the label `arpanet.service`, outside of a project.
    Labelled(String),
    /// The containers with one name: a container, and its predecessors and successors.
    Single(String),
}

impl ServiceId {
    pub fn in_project(project: &str, name: &str) -> Self {
        Self::InProject {
            project: project.to_owned(),
            name: name.to_owned(),
        }
    }

    /// Reads `PROJECT/SERVICE`.
    pub fn from_name(name: &str) -> Self {
        let (project, name) = name.split_once('/').unwrap_or_default();
        Self::in_project(project, name)
    }

    /// Returns labels that all its containers have, and that others can have, too.
    pub fn label_filter(&self) -> Vec<String> {
        match self {
            Self::InProject { project, name } => vec![
                format!("{}={project}", labels::PROJECT),
                format!("{}={name}", labels::SERVICE),
            ],
            _ => vec![labels::ID.to_owned()],
        }
    }

    /// Returns the service of a project that labels name, also those of a command that runs once in that service.
    pub fn declared(labels: Labels<'_>) -> Option<Self> {
        let (project, name) = (labels.get(labels::PROJECT), labels.get(labels::SERVICE));
        (!name.is_empty()).then(|| Self::in_project(project, name))
    }

    pub fn of(name: &str, labels: Labels<'_>) -> Self {
        // Each container of an image that Compose has built inherits the project and the service, but not the hash.
        let is_in_project = labels.is_set(labels::PROJECT)
            && (labels.is_set(labels::CONFIG_HASH) || Workload::of(labels).is_derived());
        let declared = Self::declared(labels).filter(|_| is_in_project);
        match (declared, labels.service()) {
            _ if labels.is_one_off() => Self::Single(name.to_owned()),
            (Some(service), _) => service,
            (None, Some(service)) => Self::Labelled(service.to_lowercase()),
            (None, None) => Self::Single(Place::of(name, labels, false).0.to_owned()),
        }
    }

    /// Returns the name under which a container owns the paths that it writes: that of its declared service, or else its own.
    pub fn owner_of_paths(name: &str, labels: Labels<'_>) -> String {
        Self::declared(labels).map_or_else(|| name.to_owned(), |service| service.to_string())
    }

    /// Returns the name of the containers that are spread over the nodes together. That is the name of their [`label::GROUP`], of their service, or else of their image.
    pub fn group(labels: Labels<'_>, image: &str) -> String {
        let name = labels.setting(label::GROUP).to_lowercase();
        if !name.is_empty() && !labels.is_one_off() {
            return format!(
                "{}{}{name}",
                labels.get(labels::PROJECT),
                labels::GROUP_MARK
            );
        }
        match Self::declared(labels).unwrap_or_else(|| Self::of("", labels)) {
            Self::Single(_) => image.to_owned(),
            service => service.to_string(),
        }
    }

    /// Returns the [group](Self::group) of a request or a template, if it has the label [`label::GROUP`].
    pub fn named_group(labels: Labels<'_>) -> Option<String> {
        Some(Self::group(labels, "")).filter(|group| labels::is_named_group(group))
    }

    pub fn project(&self) -> Option<&str> {
        match self {
            Self::InProject { project, .. } => Some(project),
            _ => None,
        }
    }
}

/// The relation of a container to the name of its replica. The container's own name stores it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    /// It will start before its predecessor stops, and still has the [name](temporary_name) of its creation.
    Temporary,
    /// It gets the name as soon as it is ready.
    Next,
    /// It has the name.
    Current,
    /// It has had the name, and stays for a rollback.
    Old,
    /// It is rolled back, together with its generation.
    Failed,
}

impl Place {
    /// Returns the name of the container's replica, too.
    pub fn of<'a>(name: &'a str, labels: Labels<'_>, is_running: bool) -> (&'a str, Self) {
        if !labels.is_set(labels::CONFIG_HASH) && !labels.is_set(labels::ID) {
            return (name, Self::Current);
        }
        match (Suffix::split(name), split_temporary_of(name, labels)) {
            ((replica, Some(Suffix::Next)), _) => (replica, Self::Next),
            ((replica, Some(Suffix::Old)), _) => (replica, Self::Old),
            ((replica, Some(_)), _) => (replica, Self::Failed),
            (_, Some((_, replica))) if !is_running && Generation::of(labels).is_some() => {
                (replica, Self::Temporary)
            }
            _ => (name, Self::Current),
        }
    }

    pub const fn suffix(self) -> Option<Suffix> {
        match self {
            Self::Next => Some(Suffix::Next),
            Self::Old => Some(Suffix::Old),
            Self::Failed => Some(Suffix::Failed),
            Self::Temporary | Self::Current => None,
        }
    }

    /// Whether a container in this place gets no new connections, and can be stopped.
    pub const fn is_retired(self) -> bool {
        matches!(self, Self::Old | Self::Failed)
    }
}

/// Stands for the id of a predecessor in the [temporary name](temporary_name) of a replica's first container.
pub const NO_PREDECESSOR: &ContainerId = ContainerId::new("000000000000");

/// Returns the name under which a successor is created, while the container with this id still has the name of the replica.
pub fn temporary_name(predecessor: &ContainerId, replica: &ContainerName) -> ContainerNameBuf {
    ContainerNameBuf(format!("{predecessor:.12}_{replica}"))
}

/// Returns the start of the predecessor's id and the name of the replica, if this is a [temporary name](temporary_name).
pub fn split_temporary(name: &str) -> Option<(&str, &str)> {
    let is_id = |text: &str| text.len() == 12 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    name.split_once('_').filter(|(start, _)| is_id(start))
}

/// Same as [`split_temporary`], for the name of a container with these labels.
///
/// The name of a project or of a replica can itself start with 12 hexadecimal digits and `_`.
pub fn split_temporary_of<'a>(name: &'a str, labels: Labels<'_>) -> Option<(&'a str, &'a str)> {
    let (predecessor, replica) = split_temporary(name)?;
    let project = labels.get(labels::PROJECT);
    let starts_with_project = project.len() >= predecessor.len()
        && name.starts_with(project)
        && !replica.starts_with(project);
    (!starts_with_project && labels.get(labels::REPLICA) != name).then_some((predecessor, replica))
}

/// Returns the [revision](AnyContainer::revision) of a container with these labels.
pub fn revision_of(all_labels: Labels<'_>) -> String {
    let settings = all_labels.get(labels::CONFIG_HASH);
    let image = all_labels.of_compose(labels::IMAGE);
    format!("{:014x}", stable_hash(&format!("{settings} {image}")))
}

/// A container of an engine or of an inventory. Both have the same identity.
pub trait AnyContainer {
    fn id(&self) -> &ContainerId;
    fn name(&self) -> &ContainerName;
    fn labels(&self) -> Labels<'_>;
    /// Whether it runs, is paused or restarts.
    fn is_running(&self) -> bool;

    /// Whether an endpoint has created it.
    fn is_placed(&self) -> bool {
        self.labels().has(labels::ID)
    }

    /// Returns the value of [`labels::ID`], which outlasts a restoration, or the id of a container that no endpoint has created.
    fn key(&self) -> &ContainerKey {
        self.labels().key_or(self.id())
    }

    /// Returns its name without the marks of a replacement.
    fn replica(&self) -> &ContainerName {
        ContainerName::new(Place::of(self.name(), self.labels(), self.is_running()).0)
    }

    fn place(&self) -> Place {
        Place::of(self.name(), self.labels(), self.is_running()).1
    }

    /// Returns the start of the id of the container that it replaces, as long as it has a [temporary name](temporary_name).
    fn predecessor(&self) -> Option<&str> {
        let own = split_temporary_of(self.name(), self.labels())?;
        // An engine can have refused the temporary name that its client has requested.
        let requested = self.labels().former_ids().find_map(split_temporary);
        Some(requested.unwrap_or(own).0)
    }

    /// Whether its id has this start, or had it before a restoration.
    fn has_had_id(&self, start: &str) -> bool {
        let mut former = self.labels().former_ids();
        self.id().starts_with(start)
            || former.any(|id| labels::is_container_id(id) && id.starts_with(start))
    }

    fn generation(&self) -> Option<Generation> {
        Generation::of(self.labels())
    }

    fn workload(&self) -> Workload {
        Workload::of(self.labels())
    }

    /// See [`routing_version`](super::routing_version).
    fn routing_version(&self) -> Option<u64> {
        super::routing_version(self.labels())
    }

    /// Whether the cluster's proxy serves it.
    fn has_urls(&self) -> bool {
        self.labels().has(label::URLS)
    }

    /// Returns the time in its key, in nanoseconds since 1970, or else 0.
    fn placed_at(&self) -> u64 {
        labels::time_of_id(self.key()).unwrap_or_default()
    }

    /// Returns the number of its replica in a project, or else 0.
    fn number(&self) -> u32 {
        self.labels().parse(labels::NUMBER).unwrap_or_default()
    }

    /// Identifies the version of its service in a project.
    fn revision(&self) -> String {
        revision_of(self.labels())
    }

    /// Whether a client of Docker's API has created it, and neither the service API, nor a move or a failover.
    fn is_from_client(&self) -> bool {
        !Caller::is_api(self.labels()) && !self.generation().is_some_and(|own| own.order.is_move())
    }

    /// Whether it belongs to a new service that [replaces](labels::REPLACES) the service of an earlier container.
    fn takes_over_from(&self, earlier: &dyn AnyContainer) -> bool {
        let mut services = self.labels().get(labels::REPLACES).split_terminator(',');
        services.any(|name| earlier.is_in_unit(&ServiceId::from_name(name)))
            && earlier.placed_at() < self.placed_at()
    }

    /// Returns its service if that has a desired state: an endpoint has created the container as a replica in a project.
    fn managed_service(&self) -> Option<ServiceId> {
        Some(self.unit()).filter(|service| {
            service.project().is_some() && self.is_placed() && !self.labels().is_command()
        })
    }

    /// Returns its service if `arpanet2 status` shows that. A single container counts only with ingress ports or URLs.
    fn service(&self) -> Option<ServiceId> {
        let is_public = self.labels().is_set(label::INGRESS) || self.has_urls();
        let has_ingress = is_public && !self.labels().is_one_off();
        let service = ServiceId::of(self.name(), self.labels());
        (has_ingress || !matches!(service, ServiceId::Single(_))).then_some(service)
    }

    /// Returns the name by which [derived](Workload::is_derived) containers outlast their original: that of its service in a project, or else its own.
    fn family(&self) -> String {
        match self.labels().original() {
            Some((_, family)) => family.to_owned(),
            None => self.unit().to_string(),
        }
    }

    /// Returns the name of the containers that restart one at a time: those of its group, or else of its service.
    fn peers(&self) -> String {
        let service = || ServiceId::of(self.name(), self.labels()).to_string();
        self.labels()
            .membership()
            .map_or_else(service, str::to_owned)
    }

    /// Returns the containers that are replaced and rolled back together with it. Outside of a project, each name is on its own,
    /// and so is each derived container.
    fn unit(&self) -> ServiceId {
        match ServiceId::of(self.name(), self.labels()) {
            service @ ServiceId::InProject { .. } if !self.workload().is_derived() => service,
            _ => ServiceId::Single(Place::of(self.name(), self.labels(), false).0.to_owned()),
        }
    }

    /// Whether the container belongs to this [unit](Self::unit). Deploys test all containers of the cluster, so a cheap comparison comes first.
    fn is_in_unit(&self, unit: &ServiceId) -> bool {
        let is_candidate = match unit {
            ServiceId::InProject { name, .. } => self.labels().get(labels::SERVICE) == name,
            ServiceId::Labelled(name) | ServiceId::Single(name) => self.name().contains(name),
        };
        is_candidate && self.unit() == *unit
    }
}

impl AnyContainer for Container {
    fn id(&self) -> &ContainerId {
        self.id()
    }

    fn name(&self) -> &ContainerName {
        self.name()
    }

    fn labels(&self) -> Labels<'_> {
        self.labels()
    }

    fn is_running(&self) -> bool {
        self.is_running()
    }
}
