//! The request for a new container, with everything that decides its node.

use std::collections::BTreeSet;

use arpanet_core::label;

use super::placement::Constraint;
use super::ports::RequestedPorts;
use crate::docker::{ContainerId, ContainerKeyBuf, ContainerNameBuf, Parameters};
use crate::docker::{Labels, Mount, Settings, labels};
use crate::error::Result;
use crate::model::{Caller, Dependencies, ServiceId, Workload, policy, split_temporary};

#[derive(Debug, Clone)]
pub struct ContainerRequest {
    /// Empty if the engine chooses it.
    pub name: ContainerNameBuf,
    pub settings: Settings,
    pub parameters: Parameters,
    /// The start of the id of the container that this one replaces. This one then has a [temporary name](crate::model::temporary_name).
    pub predecessor: Option<String>,
    /// The services of its project that will be removed once it is ready. It shares its ports with one of them meanwhile.
    ///
    /// If its order [stops first](crate::model::Order::stops_first), the caller must stop them before it starts this container.
    pub replaces: Vec<ServiceId>,
    /// Whether Compose creates it for a service that has never run. It then gets the label [`labels::REPLACES`].
    pub is_of_new_service: bool,
    /// The id to which its client has just resolved the name of its image, or else empty.
    pub image_id: String,
    /// The name that clients see for its image, if the settings have another one.
    pub shown_image: Option<String>,
    pub caller: Option<Caller>,
    /// Whether its settings come from the history, so that its client cannot correct them.
    pub is_restored: bool,
    /// The keys of the sidecars that start with it.
    pub sidecars: Vec<ContainerKeyBuf>,
    /// Empty outside of a project.
    pub project: String,
    /// See [`ServiceId::group`].
    pub group: String,
    pub mounts: Vec<Mount>,
    pub dependencies: Dependencies,
    pub constraint: Constraint,
    pub ports: RequestedPorts,
}

impl ContainerRequest {
    /// # Errors
    /// [`Fault::Invalid`](crate::error::Fault::Invalid) for an invalid label.
    pub fn new(name: &str, settings: Settings, parameters: Parameters) -> Result<Self> {
        let labels = settings.labels();
        policy::validate(labels)?;
        Ok(Self {
            name: ContainerNameBuf(name.trim_start_matches('/').to_owned()),
            predecessor: None,
            replaces: Vec::new(),
            is_of_new_service: false,
            shown_image: None,
            caller: None,
            is_restored: false,
            sidecars: Vec::new(),
            image_id: labels.get(labels::IMAGE).to_owned(),
            project: labels.get(labels::PROJECT).trim().to_owned(),
            group: ServiceId::group(labels, settings.image()),
            mounts: settings.mounts(),
            dependencies: Dependencies::of(&settings),
            ports: RequestedPorts::parse(&settings)?,
            constraint: labels.get(label::NODE).parse()?,
            settings,
            parameters,
        })
    }

    pub fn labels(&self) -> Labels<'_> {
        self.settings.labels()
    }

    pub(crate) fn is_disposable(&self) -> bool {
        policy::is_disposable(self.labels()) == Ok(true) || self.workload().serves_own_host()
    }

    pub(crate) fn workload(&self) -> Workload {
        Workload::of(self.labels())
    }

    /// Whether the service API requests it, and not a client that stops its predecessor and starts it.
    pub(crate) fn is_from_api(&self) -> bool {
        self.labels().is_applied() || self.caller.iter().any(|caller| caller.kind.is_api())
    }

    /// Whether it has the label `arpanet.group`.
    pub(crate) fn is_in_group(&self) -> bool {
        labels::is_named_group(&self.group)
    }

    /// Whether it is in a group, and needs a host without another member. Hooks and global services have their hosts already.
    pub(crate) fn is_member(&self) -> bool {
        let has_own_host = matches!(self.workload(), Workload::Replica | Workload::GroupMember);
        self.is_in_group() && has_own_host
    }

    /// Returns the names of its volumes.
    pub fn volumes(&self) -> BTreeSet<&str> {
        let volumes = self.mounts.iter().filter(|mount| !mount.is_bind());
        let names = volumes.map(|mount| mount.source.as_str());
        names.filter(|name| !name.is_empty()).collect()
    }

    /// Returns the bind mounts whose content differs between hosts. Writable ones are first; a container that serves its own host has none.
    pub fn paths(&self) -> Vec<Mount> {
        let mut paths = self.mounts.clone();
        paths.retain(|mount| {
            mount.is_host_path() && !(mount.is_writable && self.workload().serves_own_host())
        });
        paths.sort_by_key(|mount| !mount.is_writable);
        paths
    }

    /// Identifies the version of its service. Empty outside of a project.
    pub(crate) fn config_hash(&self) -> &str {
        self.labels().get(labels::CONFIG_HASH)
    }

    /// Whether the container with this id is its predecessor.
    pub fn replaces(&self, id: &ContainerId) -> bool {
        (self.predecessor.as_ref()).is_some_and(|start| id.starts_with(start))
    }

    /// Returns the name for messages, which is that of its replica.
    pub fn shown_name(&self) -> &str {
        match split_temporary(&self.name).filter(|_| self.predecessor.is_some()) {
            Some((_, replica)) => replica,
            None if self.name.is_empty() => "the container",
            None => &self.name,
        }
    }
}
