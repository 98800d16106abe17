//! Decides on which node the ports of a new container open, and whether its engine binds them.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use arpanet_core::ingress::{HomePorts, PublicPort};
use arpanet_core::runtime::PublishedPort;
use arpanet_core::{NodeAddr, label};

use super::placed::PlacedContainer;
use super::survey::Survey;
use super::{ports, urls};
use crate::docker::{Binding, ContainerKey, labels};
use crate::error::{Error, Result};
use crate::model::{
    AnyContainer, ContainerSummary, ServiceId, aliases_of, routing_version, stable_hash,
};

/// The random ports that a home node forwards. Engines and the kernel choose higher ones, and Swarm the same.
const RANDOM_PORTS: RangeInclusive<u16> = 30_000..=32_767;

/// The ports of a container, before its node is known.
#[derive(Debug)]
pub(super) struct Publication<'a> {
    survey: &'a Survey,
    placed_containers: &'a [PlacedContainer],
    /// The home node of its project, or else the entry node.
    pub(super) project_home: NodeAddr,
    /// The node on which its ports open.
    pub(super) home: NodeAddr,
    /// The bindings that ingress serves.
    for_ingress: Vec<Binding>,
    others: Vec<Binding>,
    /// Why only an engine can bind the `others`, as the end of "it publishes a port …".
    pub(super) engine_feature: Option<String>,
    can_forward: bool,
    /// A container with one of its ports, in a service that it [replaces](super::request::ContainerRequest::replaces).
    pub(super) replaced: Option<&'a ContainerSummary>,
}

/// The result for a container's node.
#[derive(Debug, Default)]
pub(super) struct PortPlan {
    /// The bindings that the engine gets, if they differ from the request.
    pub(super) bindings: Option<Vec<Binding>>,
    pub(super) bound: Vec<PublicPort>,
    pub(super) published: Option<HomePorts>,
    /// Each is the end of a sentence about the container.
    pub(super) warnings: Vec<String>,
}

impl<'a> Publication<'a> {
    /// # Errors
    /// [`Fault::Invalid`](crate::error::Fault::Invalid) if the label `arpanet.home` names no node.
    pub(super) fn new(
        survey: &'a Survey,
        placed_containers: &'a [PlacedContainer],
    ) -> Result<Self> {
        let request = &survey.request;
        let (project_home, home) = homes(survey, placed_containers)?;
        let (settings, networks) = (&request.settings, &survey.cluster_networks);
        let has_address = settings.requests_address() || !networks.is_empty();
        let bindings = request.ports.bindings.iter().cloned();
        let (for_ingress, others): (Vec<_>, Vec<_>) =
            bindings.partition(|binding| has_address && request.ports.is_for_ingress(binding));
        let others = with_default_ip(survey, home, others);
        let can_forward = (survey.nodes.info(home)).is_some_and(|info| info.forwards_ports);
        let outdated = (!can_forward && !others.is_empty())
            .then(|| "on a node whose version does not forward ports".to_owned());
        let on_each_host = request
            .workload()
            .serves_own_host()
            .then(|| "on each host".to_owned());
        let engine_feature = on_each_host
            .or_else(|| ports::engine_feature(settings, &others, networks, &for_ingress))
            .or(outdated);
        Ok(Self {
            survey,
            placed_containers,
            project_home,
            home,
            for_ingress,
            others,
            engine_feature,
            can_forward,
            replaced: find_holder(survey, &request.replaces),
        })
    }

    /// Returns the value of [`label::PORTS_OF`]. Further replicas and later versions inherit it, so that all of them share their ports.
    pub(super) fn ports_of(&self) -> &'a str {
        let request = &self.survey.request;
        let own = [ServiceId::of(&request.name, request.labels())];
        let inherited =
            || find_holder(self.survey, &own).map(|old| old.labels().get(label::PORTS_OF));
        let replaced = self.replaced.map(|old| old.labels().port_service());
        replaced.or_else(inherited).unwrap_or_default()
    }

    /// Returns a running container of a replaced service whose clients it gets, by a port, a URL, a proxy or a name in DNS.
    pub(super) fn taken_over(&self) -> Option<&'a ContainerSummary> {
        let request = &self.survey.request;
        let aliases = aliases_of(&request.settings, "", "");
        let has_route = routing_version(request.labels()).is_some();
        let urls = urls::requested(request);
        let has_same_clients = |old: &&ContainerSummary| {
            let is_shared = |(network, names)| {
                aliases
                    .get(network)
                    .is_some_and(|own| !own.is_disjoint(names))
            };
            request.is_of_new_service
                && old.is_running
                && request.replaces.iter().any(|unit| old.is_in_unit(unit))
                && ((has_route && old.routing_version().is_some())
                    || old
                        .url_claim()
                        .is_some_and(|claim| !claim.urls.is_disjoint(&urls))
                    || old.names().iter().any(is_shared))
        };
        let holder = self.replaced.filter(|old| old.is_running);
        holder.or_else(|| self.survey.nodes.containers().find(has_same_clients))
    }

    /// Whether its node must have a version that reads the label with its ports.
    pub(super) fn needs_forwarding(&self) -> bool {
        (self.engine_feature.is_none() && !self.others.is_empty())
            || self.survey.request.ports.has_ingress_for_all
    }

    /// The container's `key` selects its random ports. If it `starts_first`, it shares its ports with its predecessor.
    ///
    /// # Errors
    /// A conflict if no random port is left.
    pub(super) fn plan(
        &self,
        node: NodeAddr,
        key: &ContainerKey,
        starts_first: bool,
    ) -> Result<PortPlan> {
        let (request, mut plan) = (&self.survey.request, PortPlan::default());
        let fixed = Vec::from_iter(self.others.iter().filter_map(Binding::public));
        let mut sharing = self.placed_containers.iter().filter(|other| {
            other.is_replica_of(request)
                && other.port_home == Some(self.home)
                && fixed.iter().any(|port| other.ports.contains(port))
        });
        // A container that does not share its port keeps it, unless the same command replaces it.
        let stays = |other: &PlacedContainer| {
            other.config_hash == request.config_hash() && request.predecessor.is_none()
        };
        let exclusive = (sharing.clone()).find(|other| !other.shares_ports && stays(other));
        let info = self.survey.nodes.info(node);
        let has_proxy = !info.is_some_and(|info| info.lacks_userland_proxy);
        // An engine would also send the clients to a standby.
        let has_leader_check =
            request.labels().is_set(label::LEADER) && !request.labels().is_command();
        let is_shared =
            starts_first || has_leader_check || self.replaced.is_some() || sharing.next().is_some();
        let is_bound =
            self.engine_feature.is_some() || (node == self.home && has_proxy && !is_shared);
        let mut published = HomePorts::new(self.home, Vec::new(), BTreeSet::new());
        let taken = self
            .placed_containers
            .iter()
            .flat_map(|other| other.ports.clone());
        let requested = request.ports.bindings.iter().filter_map(Binding::public);
        let mut taken = BTreeSet::from_iter(taken.chain(requested).map(|port| port.number()));
        // The home node serves the IPv6 clients of the ports of ingress.
        let has_label = self.can_forward || request.ports.has_ingress_for_all;
        let limit = HomePorts::MAX_PORTS * usize::from(has_label);
        for mut binding in self.for_ingress.iter().take(limit).cloned() {
            if binding.host_ip == "::" {
                binding.host_ip.clear();
            }
            let port = choose(&binding, key, &mut taken)?;
            // Clients list a port once for each family.
            (published.ports).retain(|other| other.public() != port.public());
            published.ports.push(port);
        }
        if self.for_ingress.len() > limit || !(self.for_ingress.is_empty() || self.can_forward) {
            plan.warnings
                .push("has ingress ports that accept only IPv4".to_owned());
        }
        if is_bound {
            plan.bound = fixed.iter().copied().take(HomePorts::MAX_PORTS).collect();
            if self.engine_feature.is_none() {
                published.bound.extend(&fixed);
                (published.ports).extend(self.others.iter().filter_map(Binding::fixed));
            }
        } else if let Some(PlacedContainer { name, .. }) = exclusive {
            plan.warnings.push(format!(
                "gets no connections on its ports, which {name} does not share; docker compose up --force-recreate changes that"
            ));
        } else {
            for binding in &self.others {
                published.ports.push(choose(binding, key, &mut taken)?);
            }
        }
        plan.published = Some(published).filter(|home| !home.ports.is_empty());
        let mut remaining = request.ports.bindings.clone();
        remaining.retain(|binding| is_bound && !self.for_ingress.contains(binding));
        plan.bindings = Some(with_default_ip(self.survey, node, remaining))
            .filter(|remaining| *remaining != request.ports.bindings);
        let opening = if is_bound { node } else { self.home };
        plan.warnings.extend(
            self.warn(opening)
                .filter(|_| !request.workload().serves_own_host()),
        );
        Ok(plan)
    }

    /// `opening` is the node on which the ports open.
    fn warn(&self, opening: NodeAddr) -> Option<String> {
        let (ports, node) = (&self.survey.request.ports, self.survey.nodes.name(opening));
        let port = match (self.others.first()?.public(), self.others.len() - 1) {
            (None, _) => "a port".to_owned(),
            (Some(port), 0) => format!("the port {port}"),
            (Some(port), more) => format!("the port {port} and {more} more"),
        };
        if self.others.iter().any(|other| ports.is_for_ingress(other)) {
            Some(format!(
                "publishes {port} only on {node}, because ingress needs a cluster network"
            ))
        } else if self.survey.is_unreachable(opening) {
            let label = label::HOME;
            Some(format!(
                "publishes {port} on {node}, which is unreachable; failover or the label {label}=NODE selects another node"
            ))
        } else {
            (opening != self.survey.entry).then(|| format!("publishes {port} on {node}"))
        }
    }
}

/// Gives the bindings without an address the one that they would get in a bridge network of a node.
///
/// The engine does that itself outside of cluster networks. It also does for a global service, whose hosts can have different addresses.
fn with_default_ip(survey: &Survey, node: NodeAddr, mut bindings: Vec<Binding>) -> Vec<Binding> {
    if let Some(ip) = survey.nodes.info(node).and_then(|info| info.binding_ip)
        && !survey.cluster_networks.is_empty()
        && !survey.request.workload().serves_own_host()
    {
        for binding in bindings.iter_mut().filter(|own| own.host_ip.is_empty()) {
            binding.host_ip = ip.to_string();
        }
    }
    bindings
}

/// Returns the latest container of these services that has a port of the new container. Running ones have priority.
fn find_holder<'a>(survey: &'a Survey, services: &[ServiceId]) -> Option<&'a ContainerSummary> {
    let ports = survey.request.ports.fixed();
    let holders = survey.nodes.containers().filter(|known| {
        services.iter().any(|service| known.is_in_unit(service))
            && known.labels().has(labels::PROJECT)
            && !known.labels().all_ports().is_disjoint(&ports)
    });
    holders.max_by_key(|known| (known.is_running, known.placed_at()))
}

/// Returns the fixed port of a binding, or else takes a random one.
fn choose(
    binding: &Binding,
    key: &ContainerKey,
    taken: &mut BTreeSet<u16>,
) -> Result<PublishedPort> {
    let offset = (stable_hash(key.as_str()) % RANDOM_PORTS.len() as u64) as usize;
    let mut numbers = RANDOM_PORTS.cycle().skip(offset).take(RANDOM_PORTS.len());
    let random = || binding.with_number(&numbers.find(|number| taken.insert(*number))?.to_string());
    binding.fixed().or_else(random).ok_or_else(|| {
        Error::conflict(format!("all random ports ({RANDOM_PORTS:?}) are in use"))
            .with_hint("remove stopped containers, or publish a fixed port")
    })
}

/// Returns the home node of a container's project, and that of its ports. The containers of the project store both.
///
/// A container without these labels has its ports on its own node, and passes that on to its service.
fn homes(survey: &Survey, placed_containers: &[PlacedContainer]) -> Result<(NodeAddr, NodeAddr)> {
    let request = &survey.request;
    let is_related =
        |other: &&PlacedContainer| !other.project.is_empty() && other.project == request.project;
    let mut related = Vec::from_iter(placed_containers.iter().filter(is_related));
    related.sort_by_key(|other| (!other.is_replaced, other.group != request.group, other.node));
    let member = |node: Option<NodeAddr>| node.filter(|node| survey.nodes.has(*node));
    let inherited = related.iter().filter(|other| !other.has_home_label);
    let project_home = (related.iter().find_map(|other| member(other.project_home)))
        .or_else(|| inherited.clone().find_map(|other| member(other.port_home)))
        .unwrap_or(survey.entry);
    let mut replicas = inherited.filter(|other| other.group == request.group);
    let of_service = replicas.find_map(|other| member(other.port_home));
    let name = request.labels().setting(label::HOME);
    if name.is_empty() {
        return Ok((project_home, of_service.unwrap_or(project_home)));
    }
    let unknown = || Error::invalid(format!("{name:?} in {} is not a node", label::HOME));
    let node = survey.nodes.iter().find(|node| node.is_named(name));
    let node = node.ok_or_else(|| unknown().with_hint("arpanet2 nodes lists them"))?;
    Ok((project_home, node.address))
}
