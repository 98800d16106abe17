//! Decides on which node the ports of a new container open, and whether its engine binds them. Without I/O.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use arpanet_core::ingress::HomePorts;
use arpanet_core::runtime::PublishedPort;
use arpanet_core::{NodeAddr, label};
use serde_json::{Value, json};

use super::Binding;
use crate::containers::occupants::Occupant;
use crate::containers::request::ContainerRequest;
use crate::containers::survey::Survey;
use crate::error::{ApiError, ApiResult};
use crate::inventory::stable_hash;
use crate::json::Json;
use crate::labels;

/// The random ports that a home node forwards. Engines and the kernel choose higher ones, and Swarm the same.
const RANDOM_PORTS: RangeInclusive<u16> = 30_000..=32_767;

/// The ports of a container, before its node is known.
#[derive(Debug)]
pub(crate) struct Publication<'a> {
    container: &'a ContainerRequest,
    occupants: &'a [Occupant],
    /// The home node of its project, or else the entry node.
    pub(crate) project_home: NodeAddr,
    /// The node on which its ports open.
    pub(crate) home: NodeAddr,
    /// The bindings that ingress serves.
    for_ingress: Vec<&'a Binding>,
    others: Vec<&'a Binding>,
    /// Why only an engine can bind the `others`, as the end of "it publishes a port …".
    pub(crate) engine_feature: Option<String>,
    can_forward: bool,
}

/// The result for a container's node.
#[derive(Debug, Default)]
pub(crate) struct PortPlan {
    /// The value of `PortBindings`, if it differs from the request.
    pub(crate) bindings: Option<Value>,
    pub(crate) labels: Vec<(&'static str, String)>,
    /// Each is the end of a sentence about the container.
    pub(crate) warnings: Vec<String>,
}

impl<'a> Publication<'a> {
    /// # Errors
    /// 400 if the label `arpanet.home` names no node.
    pub(crate) fn new(
        container: &'a ContainerRequest,
        survey: &Survey,
        occupants: &'a [Occupant],
    ) -> ApiResult<Self> {
        let (project_home, home) = homes(container, survey, occupants)?;
        let ports = &container.ports;
        let has_address = container.has_address_label || !survey.cluster_networks.is_empty();
        let (for_ingress, others): (Vec<_>, Vec<_>) =
            (ports.bindings.iter()).partition(|it| has_address && ports.is_for_ingress(it));
        let fixed = Vec::from_iter(others.iter().filter_map(|it| Some(it.fixed()?.public())));
        let ingress = for_ingress
            .iter()
            .filter_map(|it| Some(it.fixed()?.public()));
        let ingress = BTreeSet::from_iter(ingress);
        let different = BTreeSet::from_iter(fixed.iter().filter(|it| !ingress.contains(it)));
        let can_forward = survey.forwarding_nodes().contains(&home);
        let feature = if ports.publishes_all {
            Some("with -P".to_owned())
        } else if others.is_empty() {
            None
        } else if survey
            .cluster_networks
            .iter()
            .all(|it| it.settings.internal)
        {
            let kind = match survey.cluster_networks.is_empty() {
                true => "without a cluster network",
                false => "in an internal network",
            };
            Some(kind.to_owned())
        } else if different.len() < fixed.len() {
            Some("at several addresses".to_owned())
        } else if ports.bindings.len() > HomePorts::MAX_PORTS {
            Some(format!(
                "beside more than {} others",
                HomePorts::MAX_PORTS - 1
            ))
        } else {
            let is_old = || "on a node whose version does not forward ports".to_owned();
            let feature = others.iter().find_map(|it| it.engine_feature());
            feature.or_else(|| (!can_forward).then(is_old))
        };
        Ok(Self {
            container,
            occupants,
            project_home,
            home,
            for_ingress,
            others,
            engine_feature: feature,
            can_forward,
        })
    }

    /// Whether its node must have a version that reads the label with its ports.
    pub(crate) const fn needs_forwarding(&self) -> bool {
        (self.engine_feature.is_none() && !self.others.is_empty())
            || self.container.ports.has_ingress_for_all
    }

    /// `id` is the container's [`labels::ID`], which also selects its random ports. If it `starts_first`, it shares them with its predecessor.
    ///
    /// # Errors
    /// 409 if no random port is left.
    pub(crate) fn plan(
        &self,
        survey: &Survey,
        node: NodeAddr,
        id: &str,
        starts_first: bool,
    ) -> ApiResult<PortPlan> {
        let mut plan = PortPlan::default();
        let fixed = Vec::from_iter(self.others.iter().filter_map(|it| it.fixed()));
        let mut sharing = self.occupants.iter().filter(|other| {
            other.is_replica_of(self.container)
                && other.port_home == Some(self.home)
                && fixed.iter().any(|it| other.ports.contains(&it.public()))
        });
        // A container of version 0.1.2 keeps its port, unless the same command replaces it.
        let hash = self.container.config_hash();
        let stays =
            |it: &Occupant| it.config_hash == hash && self.container.predecessor().is_none();
        let exclusive = sharing.clone().find(|it| !it.shares_ports && stays(it));
        let is_bound = self.engine_feature.is_some()
            || (node == self.home && !starts_first && sharing.next().is_none());
        let mut published = HomePorts::new(self.home, Vec::new(), BTreeSet::new());
        let taken = self.occupants.iter().flat_map(|it| &it.ports).copied();
        let requested = self.container.ports.bindings.iter();
        let requested = requested.filter_map(|it| Some(it.fixed()?.public()));
        let mut taken = BTreeSet::from_iter(taken.chain(requested).map(|it| it.number()));

        // The home node serves the IPv6 clients of these ports.
        let has_label = self.can_forward || self.container.ports.has_ingress_for_all;
        let limit = HomePorts::MAX_PORTS * usize::from(has_label);
        for binding in self.for_ingress.iter().take(limit) {
            let port = binding.for_ingress().choose(id, &mut taken)?;
            // Clients list a port once for each family.
            published.ports.retain(|it| it.public() != port.public());
            published.ports.push(port);
        }
        if self.for_ingress.len() > limit || !(self.for_ingress.is_empty() || self.can_forward) {
            plan.warnings
                .push("has ingress ports that accept only IPv4".to_owned());
        }
        if is_bound {
            let ports = fixed.iter().map(|it| it.public().to_string());
            let ports = Vec::from_iter(ports.take(HomePorts::MAX_PORTS));
            plan.labels.push((labels::PORTS, ports.join(",")));
            if self.engine_feature.is_none() {
                published
                    .bound
                    .extend(fixed.iter().map(PublishedPort::public));
                published.ports.extend(fixed);
            }
        } else if let Some(other) = exclusive {
            plan.warnings.push(format!(
                "gets no connections on its ports, which {} does not share; docker compose up --force-recreate changes that",
                other.name
            ));
        } else {
            for binding in &self.others {
                published.ports.push(binding.choose(id, &mut taken)?);
            }
        }
        if !published.ports.is_empty() {
            // A value that an image has inherited would not count.
            let mut value = json!(published);
            value["id"] = id.into();
            plan.labels.push((label::PUBLISHED, value.to_string()));
        }
        let remaining = if is_bound { &self.others[..] } else { &[] };
        if remaining.len() < self.container.ports.bindings.len() {
            plan.bindings = Some(to_json(remaining));
        }
        plan.warnings
            .extend(self.warn(survey, if is_bound { node } else { self.home }));
        Ok(plan)
    }

    fn warn(&self, survey: &Survey, opening: NodeAddr) -> Option<String> {
        let (ports, node) = (&self.container.ports, survey.nodes.name(opening));
        let wants_ingress = ports.has_ingress_for_all || !ports.ingress.is_empty();
        let binding = self.others.first()?;
        let port = binding
            .fixed()
            .map(|it| format!("the port {}", it.public()));
        let port = port.map(|port| match self.others.len() - 1 {
            0 => port,
            more => format!("{port} and {more} more"),
        });
        let port = port.unwrap_or_else(|| "a port".to_owned());
        if wants_ingress && self.others.iter().any(|it| ports.is_for_ingress(it)) {
            Some(format!(
                "publishes {port} only on {node}, because ingress needs a cluster network"
            ))
        } else if survey.unreachable_nodes().any(|it| it.address == opening) {
            Some(format!(
                "publishes {port} on {node}, which is unreachable; failover or the label {}=NODE selects another node",
                label::HOME
            ))
        } else {
            (opening != survey.entry).then(|| format!("publishes {port} on {node}"))
        }
    }
}

impl Binding {
    /// Returns the binding with an address that a home node supports.
    fn for_ingress(&self) -> Self {
        let mut binding = self.clone();
        if self.host_ip() == "::" {
            *binding.value.field_mut("HostIp") = "".into();
        }
        binding
    }

    /// Returns the fixed port, or else takes a random one.
    fn choose(&self, id: &str, taken: &mut BTreeSet<u16>) -> ApiResult<PublishedPort> {
        let offset = (stable_hash(id) % RANDOM_PORTS.len() as u64) as usize;
        let mut numbers = RANDOM_PORTS.cycle().skip(offset).take(RANDOM_PORTS.len());
        let random = || self.with_number(&numbers.find(|it| taken.insert(*it))?.to_string());
        self.fixed().or_else(random).ok_or_else(|| {
            ApiError::conflict(format!("all random ports ({RANDOM_PORTS:?}) are in use"))
                .with_hint("remove stopped containers, or publish a fixed port")
        })
    }
}

fn to_json(bindings: &[&Binding]) -> Value {
    let mut all = json!({});
    for binding in bindings {
        let mut values = all[&binding.key].take().into_items();
        values.push(binding.value.clone());
        all[&binding.key] = values.into();
    }
    all
}

/// Returns the home node of a container's project, and that of its ports. The containers of the project store both.
///
/// A container of version 0.1.2 has its ports on its own node, and passes that on to its service.
fn homes(
    container: &ContainerRequest,
    survey: &Survey,
    occupants: &[Occupant],
) -> ApiResult<(NodeAddr, NodeAddr)> {
    let is_related = |it: &&Occupant| !it.project.is_empty() && it.project == container.project;
    let mut related = Vec::from_iter(occupants.iter().filter(is_related));
    related.sort_by_key(|it| (!it.is_replaced, it.group != container.group, it.node));
    let is_member = |node: &NodeAddr| survey.nodes.0.contains_key(node);
    let inherited = related.iter().filter(|it| !it.has_home_label);
    let of_ports = inherited.filter_map(|it| Some((it, it.port_home.filter(is_member)?)));
    let project_home = (related
        .iter()
        .find_map(|it| it.project_home.filter(is_member)))
    .or_else(|| of_ports.clone().next().map(|it| it.1))
    .unwrap_or(survey.entry);
    let mut of_service = of_ports.filter(|it| it.0.group == container.group);
    let name = &container.home;
    if name.is_empty() {
        return Ok((
            project_home,
            of_service.next().map_or(project_home, |it| it.1),
        ));
    }
    let mut nodes = survey.nodes.iter();
    match nodes.find(|it| it.name.eq_ignore_ascii_case(name) || it.address.to_string() == *name) {
        Some(node) => Ok((project_home, node.address)),
        None => Err(
            ApiError::invalid(format!("{name:?} in {} is not a node", label::HOME))
                .with_hint("arpanet2 nodes lists them"),
        ),
    }
}
