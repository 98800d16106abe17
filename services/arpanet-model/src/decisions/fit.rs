//! The one list of filters for where a container may run, and the rule for which of those nodes is best.
//!
//! Creations, moves, deputies and derived containers all use them. A further constraint needs a field of [`Demands`], and an item of [`FILTERS`].

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::cluster::NodeStatus;
use arpanet_core::{NodeAddr, label};
use serde::{Deserialize, Serialize};

use super::moves::MoveCandidate;
use super::placed::PlacedContainer;
use super::placement::{Candidate, Constraint, Tie};
use super::request::ContainerRequest;
use crate::docker::{ApiVersion, Settings, labels};
use crate::model::{Disk, EngineInfo, Link, Node, Nodes, policy, runtime};

/// The memory that a new container is assumed to use, until its node has reported the real value.
pub(super) const ASSUMED_MEMORY_BYTES: u64 = 128 << 20;
const DOCKER_28: ApiVersion = ApiVersion(1, 48);

/// The way in which a node would get a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Purpose {
    /// A client requests it.
    Creation,
    /// It moves or fails over, so the node must take part in a replacement.
    #[default]
    Succession,
    /// It is [derived](crate::model::Workload::is_derived) from another one, and serves that node, also if the node is drained.
    Derivation,
}

/// Returns why a node cannot run a container, as the end of a sentence about the node.
type Filter = fn(&Host, &Demands) -> Option<String>;

/// The first filter that excludes a node gives the reason.
const FILTERS: &[Filter] = &[
    cannot_replace,
    |host, demands| {
        let obstacle = host.candidate.obstacle.clone();
        obstacle.filter(|_| demands.purpose != Purpose::Derivation)
    },
    |host, demands| {
        let is_full = host.info.as_ref()?.has_full_disk();
        let impairment = host.candidate.impairment.clone();
        impairment.filter(|_| is_full && demands.purpose == Purpose::Succession)
    },
    lacks_api_version,
    |host, demands| {
        let architecture = &host.info.as_ref()?.architecture;
        (!demands.architecture.is_empty() && demands.architecture != *architecture)
            .then(|| format!("has the architecture {architecture}"))
    },
    |host, demands| {
        let is_missing = host.missing_runtimes.contains(&demands.runtime);
        is_missing.then(|| format!("does not have the runtime {}", demands.runtime))
    },
    |host, demands| {
        let has_too_few = (1..demands.cpus).contains(&host.cpus);
        has_too_few.then(|| format!("has only {} CPUs", host.cpus))
    },
    |host, demands| lacks_restriction(host.info.as_ref()?, demands),
    Host::violation,
    |host, demands| {
        let obstacle = demands.image_obstacles.get(&host.candidate.address);
        obstacle.cloned()
    },
    |host, demands| host.candidate.missing_tie(&demands.ties),
    |host, demands| demands.sidecars.iter().find_map(|own| host.exclusion(own)),
    // It is last, so that its reason means that the node would otherwise fit.
    |host, demands| {
        let may_share = demands.purpose == Purpose::Derivation
            || demands.shared_hosts.contains(&host.candidate.address);
        let group = demands.membership.as_deref().filter(|_| !may_share)?;
        host.groups.contains(group).then(|| has_member(group))
    },
];

/// Returns why a node cannot get a further member of a group, as the end of a sentence about the node.
pub fn has_member(group: &str) -> String {
    let (_, name) = group.split_once(labels::GROUP_MARK).unwrap_or_default();
    format!("has another member of the group {name}")
}

/// The hint for a member that no node fits.
pub const FREE_HOST_HINT: &str = "each member of a group needs a host of its own; arpanet2 add-host adds one, and arpanet2 move CONTAINER --volumes frees one";

/// Why no container can be replaced on a node, as the end of a sentence about the node.
pub const LACKS_REDIRECTS: &str = "has an overlay that cannot redirect addresses";

fn cannot_replace(host: &Host, demands: &Demands) -> Option<String> {
    let info = host.info.as_ref().filter(|_| host.is_up)?;
    let reason = match demands.purpose {
        Purpose::Creation | Purpose::Derivation => return None,
        Purpose::Succession if info.is_hidden => "has an engine that does not respond",
        Purpose::Succession if !info.replaces_containers => LACKS_REDIRECTS,
        Purpose::Succession => info.is_podman.then_some("has Podman")?,
    };
    Some(reason.to_owned())
}

fn lacks_api_version(host: &Host, demands: &Demands) -> Option<String> {
    let api = host.info.as_ref()?.api;
    let too_new = demands.min_version.filter(|version| *version > api.max);
    let refused = demands.client_version.filter(|own| !api.contains(*own));
    let version = too_new.or(refused)?;
    Some(format!("accepts the API versions {api}, not {version}"))
}

/// What a container needs of any node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Demands {
    /// The value of its label `arpanet.node`.
    pub constraint: String,
    /// The larger one of its limit and its reservation, in bytes.
    pub memory: u64,
    cpus: u64,
    /// The value of `--runtime`.
    runtime: String,
    /// The name of its [restricted](crate::model::Access::RESTRICTED) access to the endpoint, or else empty.
    socket: String,
    /// See [`Settings::is_confined`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_confined: bool,
    /// Whether it has [`Settings::egress`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_untrusted: bool,
    /// The version of Docker's API without which an engine would ignore one of its settings.
    min_version: Option<ApiVersion>,
    /// The version in which a client requests it.
    #[serde(skip)]
    client_version: Option<ApiVersion>,
    /// The architecture of its present node, because a successor keeps the image. Empty for a new container.
    #[serde(skip)]
    pub architecture: String,
    #[serde(skip)]
    pub purpose: Purpose,
    /// Why nodes cannot get the image of a new container.
    #[serde(skip)]
    image_obstacles: BTreeMap<NodeAddr, String>,
    /// What a new container uses that only some nodes have. An existing one cannot leave its node with such a thing.
    #[serde(skip)]
    ties: Vec<Tie>,
    /// The demands of the sidecars that come with it. In a move, each container of a party has its own instead.
    #[serde(skip)]
    pub sidecars: Vec<Demands>,
    /// See [`Labels::membership`](crate::docker::Labels::membership).
    #[serde(skip)]
    pub membership: Option<String>,
    /// The nodes that a new member may share with other members.
    #[serde(skip)]
    pub(super) shared_hosts: BTreeSet<NodeAddr>,
}

impl Demands {
    /// Describes an existing container, given the settings of its inspection.
    pub fn of(settings: &Settings) -> Self {
        let access = policy::restricted_access(settings.labels());
        Self {
            constraint: settings.labels().get(label::NODE).trim().to_owned(),
            memory: settings.memory(),
            cpus: settings.cpus(),
            runtime: settings.runtime().to_owned(),
            socket: access.map(|own| own.to_string()).unwrap_or_default(),
            is_confined: settings.is_confined(),
            is_untrusted: settings.egress().is_some(),
            min_version: settings.min_version(),
            membership: settings.labels().membership().map(str::to_owned),
            ..Self::default()
        }
    }

    /// Describes a new container. As on one engine, an old engine may ignore its settings, unless these select its data.
    pub(super) fn of_request(
        request: &ContainerRequest,
        ties: &[Tie],
        image_obstacles: &BTreeMap<NodeAddr, String>,
    ) -> Self {
        Self {
            purpose: Purpose::Creation,
            ties: ties.to_vec(),
            image_obstacles: image_obstacles.clone(),
            min_version: request.settings.min_version_for_data(),
            client_version: request.parameters.version,
            membership: request.is_member().then(|| request.group.clone()),
            ..Self::of(&request.settings)
        }
    }
}

/// Returns why a node would give a container more rights than its creator has, as the end of a sentence about the node.
pub fn lacks_restriction(info: &EngineInfo, demands: &Demands) -> Option<String> {
    // An earlier engine creates the network namespace of a container after its last request to the driver.
    if demands.is_confined && (info.is_podman || info.api.max < DOCKER_28) {
        return Some("lacks Docker 28, which untrusted and opened services need".to_owned());
    }
    // A successor gets the default runtime of its node, too.
    let default = &info.default_runtime;
    if demands.is_untrusted && !default.is_empty() && !runtime::is_filtered(default) {
        return Some(format!(
            "has the default runtime {default}, whereas untrusted services need runc or crun"
        ));
    }
    let socket = &demands.socket;
    (!socket.is_empty() && !info.restricted_sockets.contains_key(socket))
        .then(|| format!("has an endpoint without {}={socket}", label::SOCKET))
}

/// How full a node would be with a further container. The lowest value is the best node.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Load {
    /// The bytes of memory that the node lacks for the container.
    pub(super) lack: u64,
    pub instances: usize,
    /// Whether another node already has something of the container: other volumes of its project.
    pub is_apart: bool,
    pub containers: usize,
    free_memory: Reverse<u64>,
    address: NodeAddr,
}

impl Candidate {
    /// `memory` is what the container needs, in bytes.
    pub(crate) fn load(&self, memory: u64) -> Load {
        Load {
            lack: memory.saturating_sub(self.free_memory),
            instances: self.instances,
            is_apart: false,
            containers: self.containers,
            free_memory: Reverse(self.free_memory),
            address: self.address,
        }
    }
}

/// A node, with all that decides which containers it can get.
#[derive(Debug)]
pub struct Host {
    /// Its obstacle applies to all containers.
    pub candidate: Candidate,
    pub info: Option<EngineInfo>,
    is_up: bool,
    /// Zero if the node has not reported its resources.
    cpus: u64,
    pub(super) free_disk: u64,
    /// The runtimes that other engines list, and this one does not. An engine can also have runtimes that it does not list.
    missing_runtimes: BTreeSet<String>,
    /// The groups of which it has a member, even a stopped one.
    pub groups: BTreeSet<String>,
    /// Only collected for a move.
    pub move_candidates: Vec<MoveCandidate>,
    /// Only measured for a move with volumes.
    pub disk: Disk,
}

impl Host {
    pub(crate) fn new(candidate: Candidate) -> Self {
        Self {
            candidate,
            info: None,
            is_up: true,
            cpus: 0,
            free_disk: 0,
            missing_runtimes: BTreeSet::new(),
            groups: BTreeSet::new(),
            move_candidates: Vec::new(),
            disk: Disk::default(),
        }
    }

    /// Describes all nodes. `recent` has the node of each container whose memory is not part of that node's report yet.
    pub fn all<L: Link>(
        nodes: &Nodes<L>,
        statuses: &[NodeStatus],
        placed_containers: &[PlacedContainer],
        recent: &[NodeAddr],
    ) -> Vec<Self> {
        let infos = nodes.iter().filter_map(Node::info);
        let runtimes = BTreeSet::from_iter(infos.flat_map(|info| info.runtimes.clone()));
        let loses_packets =
            |status: &NodeStatus| status.loss_percent >= NodeStatus::HIGH_LOSS_PERCENT;
        let lossy = statuses.iter().filter(|status| loses_packets(status));
        let is_own_link_bad = 2 * lossy.count() >= statuses.len();
        let describe = |node: &Node<L>| {
            let mut host = Self::new(Candidate::new(node.address, &node.name));
            let address = node.address;
            let status = statuses.iter().find(|status| status.address == address);
            let resources = status.and_then(|own| own.resources).unwrap_or_default();
            let here = placed_containers.iter().filter(|own| own.node == address);
            let (replaced, mut active): (Vec<_>, Vec<_>) = here.partition(|own| own.is_replaced);
            let groups = active.iter().map(|placed| &placed.group);
            let named = groups.filter(|group| labels::is_named_group(group));
            host.groups = named.cloned().collect();
            active.retain(|placed| placed.is_active);
            let limits = |all: &[&PlacedContainer]| {
                let limits = all.iter().map(|placed| placed.memory);
                limits.fold(0, u64::saturating_add)
            };
            let new = recent.iter().filter(|other| **other == address).count() as u64;
            let used = resources.memory_used_bytes + ASSUMED_MEMORY_BYTES * new;
            let used = used.saturating_sub(limits(&replaced)).max(limits(&active));
            host.candidate.free_memory = resources.memory_bytes.saturating_sub(used);
            host.candidate.containers = active.len();
            host.candidate.labels = status.map(|own| own.labels.clone()).unwrap_or_default();
            host.candidate.obstacle = match node.engine {
                None => Some(node.absence().to_owned()),
                Some(_) if node.is(|info| !info.responds()) => Some(node.absence().to_owned()),
                Some(_) if status.is_some_and(|own| own.drained) => Some("is drained".to_owned()),
                Some(_) => None,
            };
            let fault = node.info().and_then(EngineInfo::fault);
            let has_bad_link = !is_own_link_bad && status.is_some_and(loses_packets);
            host.candidate.impairment = (fault.map(|fault| fault.to_string()))
                .or_else(|| has_bad_link.then(|| "loses packets".to_owned()));
            host.cpus = resources.cpus.into();
            host.free_disk = (resources.disk_bytes).saturating_sub(resources.disk_used_bytes);
            (host.info, host.is_up) = (node.info().cloned(), node.engine.is_some());
            if let Some(info) = node.info().filter(|info| !info.runtimes.is_empty()) {
                host.missing_runtimes = &runtimes - &info.runtimes;
            }
            host
        };
        nodes.iter().map(describe).collect()
    }

    /// Prepares the result of [`all`](Self::all) for the planner of moves, which reports the obstacles that apply to all containers.
    pub fn prepare_for_moves(&mut self) {
        self.candidate.obstacle = self.exclusion(&Demands::default());
        // A move needs free memory, so it would be impossible to a node that reports none.
        if self.cpus == 0 {
            self.candidate.free_memory = u64::MAX;
        }
    }

    /// Returns why the node cannot run a container, as the end of a sentence about the node.
    pub fn exclusion(&self, demands: &Demands) -> Option<String> {
        FILTERS.iter().find_map(|filter| filter(self, demands))
    }

    /// The part of [`exclusion`](Self::exclusion) that the label `arpanet.node` causes.
    pub fn violation(&self, demands: &Demands) -> Option<String> {
        let constraint: Constraint = demands.constraint.parse().unwrap_or_default();
        constraint.violation(self.candidate.properties())
    }
}
