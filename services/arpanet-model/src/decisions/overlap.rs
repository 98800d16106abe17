//! The one rule for whether a container starts before its predecessor stops. Deploys and moves both use it.

use std::collections::BTreeSet;

use arpanet_core::conventions::MAX_NAME_LENGTH;
use arpanet_core::ingress::PublicPort;
use arpanet_core::label;
use serde_json::json;

use super::fit::LACKS_REDIRECTS;
use super::publication::Publication;
use super::survey::Survey;
use crate::docker::{Binding, Container, Labels, Settings, Status, labels};
use crate::error::{Error, Result};

use crate::model::{
    AnyContainer, ContainerSummary, Data, DataKind, Defect, Dependencies, Generation, Order,
    OriginalRequest, Place, ServiceId, Workload, policy, routing_version,
};

const SHAREABLE_HINT: &str = "use stop-first; or add the label arpanet.shareable=true if two versions may use that data at once, as for uploads";

/// Everything of a container that its successor could collide with.
#[derive(Debug)]
pub struct Footprint<'a> {
    pub name: &'a str,
    pub settings: &'a Settings,
    pub dependencies: &'a Dependencies,
    pub data: &'a [Data],
    pub has_cluster_network: bool,
    /// Why it cannot share a port, as the end of "it publishes a port …".
    pub exclusive_port: Option<&'a str>,
}

impl Footprint<'_> {
    /// Returns why two such containers must not run at the same time, as a clause.
    pub fn collision(&self) -> Option<String> {
        let (labels, requests_address) = (self.settings.labels(), self.settings.requests_address());
        let is_fixed_by_label =
            labels.has(label::IP) || (requests_address && !labels.has(label::NET));
        let mut features = self.dependencies.host_features.iter();
        Some(if let Some(data) = self.data.first() {
            format!("both would use {data}")
        } else if let Some(reason) = Workload::of(labels).reason_to_stay() {
            reason.to_owned()
        } else if is_fixed_by_label || self.settings.has_fixed_endpoint_address() {
            "it has a fixed address".to_owned()
        } else if let Some(feature) = features.find(|feature| feature.is_exclusive) {
            format!("it uses {}", feature.name)
        } else if let Some(other) = self.dependencies.joined.first() {
            format!("it uses a namespace or the volumes of the container {other:.12}")
        } else if !self.has_cluster_network && !requests_address {
            "it has no cluster network".to_owned()
        } else if let Some(feature) = self.exclusive_port {
            format!("it publishes a port {feature}")
        } else {
            return name_obstacle(self.name);
        })
    }
}

/// A container that is replaced gets a suffix, for which its name must have room.
pub fn name_obstacle(name: &str) -> Option<String> {
    (name.len() > MAX_NAME_LENGTH)
        .then(|| format!("its name has more than {MAX_NAME_LENGTH} characters"))
}

/// Returns whether the labels of a container request that it starts first. With `None`, that depends on its replicas and its clients.
pub fn requested_order(labels: Labels<'_>) -> Option<bool> {
    let is_public = labels.is_set(label::INGRESS) || labels.requests_url();
    let default = (is_public || labels.is_applied()).then_some(true);
    policy::starts_first(labels).ok().flatten().or(default)
}

/// Whether an existing container has a public port, a URL or a route in a proxy. It is then a server, and no scheduler that must run only once.
pub fn is_public(labels: Labels<'_>) -> bool {
    !labels.all_ports().is_empty() || routing_version(labels).is_some() || labels.has(label::URLS)
}

/// How a new container takes over from the earlier ones of its service.
#[derive(Debug, Default)]
pub(super) struct Succession {
    /// `None` if its client stops the predecessor and starts the container, as on one engine.
    pub(super) generation: Option<Generation>,
    /// The end of a sentence about the container.
    pub(super) warning: Option<String>,
    /// Whether it stops first only because it is the single replica of a service that can be a scheduler.
    pub(super) could_start_first: bool,
}

impl Succession {
    /// # Errors
    /// [`Fault::Invalid`](crate::error::Fault::Invalid) if its label requests `start-first`, and it could never run beside a successor.
    pub(super) fn decide(survey: &Survey, ports: &Publication<'_>) -> Result<Self> {
        let (labels, name) = (survey.request.labels(), survey.request.shown_name());
        let service = ServiceId::of(name, labels);
        if service.project().is_none() {
            return Ok(Self::outside_of_project(labels));
        }
        let may_overlap = may_overlap(survey, ports)?;
        if !may_overlap && !survey.request.is_from_api() && !survey.request.is_in_group() {
            return Ok(Self {
                warning: warn_about_shared_data(survey, ports, &service),
                ..Self::default()
            });
        }
        let (mut members, mut replicas, mut serving) = (Vec::new(), 0, Vec::new());
        for node in survey.nodes.iter() {
            let is_reachable = node.engine.is_some() && !survey.is_unreachable(node.address);
            let of_service = node.containers().filter(|known| known.is_in_unit(&service));
            for known in of_service.filter(|known| !survey.removals.covers(*known)) {
                members.push(known);
                replicas += usize::from(known.is_serving());
                serving.extend((known.is_serving() && is_reachable).then_some(known));
            }
        }
        let taken_over = ports.taken_over();
        let is_upstream = super::urls::is_upstream(&service, survey.nodes.containers());
        let prefers_overlap = requested_order(labels).unwrap_or(
            replicas > 1 || taken_over.is_some() || is_upstream || serves_clients(survey),
        );
        let replaced = ports.replaced.filter(|old| old.is_running);
        let is_same_version = |other: &&ContainerSummary| {
            let is_same = |name| other.labels().get(name) == labels.get(name);
            is_same(labels::CONFIG_HASH) && is_same(labels::IMAGE) && is_same(label::REVISION)
        };
        let unshared = unshared_data(survey, &members).filter(|_| may_overlap);
        if let (Some(cause), [only]) = (&unshared, &*serving)
            && members.iter().all(|other| other.replica() == only.name)
            && (only.name == name || !is_same_version(only))
            && !survey.request.is_restored
        {
            return Err(refusal(name, cause).with_hint(SHAREABLE_HINT));
        }
        let obstacle = (unshared.filter(|_| replicas > 0))
            .or_else(|| overlay_obstacle(survey))
            .or_else(|| unshared_ports(replaced?));
        if survey.request.is_from_api() {
            let starts_first = may_overlap && prefers_overlap && obstacle.is_none();
            return Ok(Self::of_apply(survey, &members, starts_first));
        }
        let has_predecessor = serving.iter().any(|other| other.name == name);
        // A proxy would send requests to a further replica before that listens.
        let has_proxy = routing_version(labels).is_some() || labels.requests_url();
        let is_routed = has_proxy && !serving.is_empty();
        let needs_trial = has_predecessor
            || is_routed
            || taken_over.is_some()
            || !serving.iter().all(is_same_version);
        // The other replicas of the same command can exist already, and the container then joins their generation.
        let numbers = members.iter().map(|member| {
            let is_waiting =
                [Place::Temporary, Place::Next].contains(&member.place()) && !member.is_running;
            let number = member.generation().unwrap_or_default().number;
            number.saturating_add((!is_waiting || !is_same_version(member)).into())
        });
        let number = numbers.max().unwrap_or_default();
        if !may_overlap || !needs_trial || !prefers_overlap {
            let is_default = requested_order(labels).is_none() && !survey.request.is_in_group();
            return Ok(Self {
                could_start_first: may_overlap && has_predecessor && is_default,
                ..Self::in_turn(survey, number)
            });
        }
        // No replica of a renamed service has shared its data yet.
        let renamed = taken_over.filter(|old| old.has_exclusive_data());
        let obstacle = obstacle.or_else(|| Some(format!("{} has data", renamed?.name)));
        if let Some(cause) = obstacle.or_else(|| {
            serving
                .iter()
                .chain(&taken_over)
                .find_map(|old| obstacle_of_earlier(survey, old))
        }) {
            let warning = has_predecessor
                .then(|| format!("stops before its successor starts, because {cause}"));
            return Ok(Self {
                warning,
                ..Self::default()
            });
        }
        let order = match has_predecessor {
            _ if has_exclusive_data(survey) => Order::DeployOnSharedData,
            true => Order::Deploy,
            false => Order::DeployAdded,
        };
        Ok(Self {
            generation: Some(Generation { number, order }),
            ..Self::default()
        })
    }

    /// Compose stops all predecessors before it starts any successor. A member of a group keeps serving until the start of its own.
    fn in_turn(survey: &Survey, number: u64) -> Self {
        let request = &survey.request;
        let serves = |old: &&Container| {
            // An unhealthy leader still gets the writes.
            let is_unhealthy = Defect::of(old, false) == Some(Defect::Unhealthy);
            old.status() == Status::Running && (!is_unhealthy || survey.replaces_leader)
        };
        let predecessor = survey.live_predecessor().map(|(_, old)| old);
        let Some(old) = predecessor.filter(serves).filter(|_| request.is_in_group()) else {
            return Self::default();
        };
        let cause = name_obstacle(request.shown_name());
        let order = match is_shareable(survey) || (!survey.stores_data() && !old.stores_data()) {
            true => Order::DeployStopFirst,
            false => Order::DeployOnData,
        };
        Self {
            generation: cause.is_none().then_some(Generation { number, order }),
            warning: cause.map(|cause| {
                format!("stops together with the other members of its group, because {cause}")
            }),
            ..Self::default()
        }
    }

    /// Only a client that names its predecessor in a project gets a deploy. Others stop and remove the container themselves.
    fn outside_of_project(labels: Labels<'_>) -> Self {
        let is_requested = policy::starts_first(labels) == Ok(Some(true)) && !labels.is_one_off();
        let (label, order) = (label::UPDATE, policy::START_FIRST);
        let warning = is_requested.then(|| {
            format!("has {label}={order}, which concerns only its moves; to replace it without a failed request, use Compose or POST /v1/deployments")
        });
        Self {
            warning,
            ..Self::default()
        }
    }

    /// Each container of an `apply` or a rollback is a successor, also the first one of its replica. So none gets traffic before it is ready.
    fn of_apply(survey: &Survey, members: &[&ContainerSummary], starts_first: bool) -> Self {
        let earlier = members
            .iter()
            .filter(|member| member.place() != Place::Temporary);
        let mut serving = earlier.clone().filter(|member| member.is_serving());
        let is_serving = serving.clone().next().is_some();
        let starts_first =
            starts_first && serving.all(|old| obstacle_of_earlier(survey, old).is_none());
        let is_on_data = has_exclusive_data(survey);
        let order = match survey.predecessor {
            _ if is_on_data && starts_first && is_serving => Order::DeployOnSharedData,
            _ if is_on_data => Order::DeployOnData,
            _ if !starts_first => Order::DeployStopFirst,
            Some(_) => Order::Deploy,
            None => Order::DeployAdded,
        };
        let generations = earlier.filter_map(|member| member.generation());
        Self {
            generation: Some(Generation::after(generations, order)),
            ..Self::default()
        }
    }
}

/// Whether two containers with the requested settings can run at the same time. Fails if they cannot, although the label requests it.
fn may_overlap(survey: &Survey, ports: &Publication<'_>) -> Result<bool> {
    let request = &survey.request;
    let (name, labels) = (request.shown_name(), request.labels());
    let is_requested = policy::starts_first(labels) == Ok(Some(true));
    let mut data = survey.data();
    // Replicas can share all data but anonymous volumes. Only the existing containers show whether they do.
    data.retain(|data| {
        !is_shareable(survey) && (!is_requested || data.kind == DataKind::Anonymous)
    });
    match collision(survey, ports, &data) {
        Some(cause) if is_requested => {
            let hint = format!("remove the label, or use {}", policy::STOP_FIRST);
            Err(refusal(name, &cause).with_hint(hint))
        }
        collision => Ok(collision.is_none()),
    }
}

/// Returns the [collision](Footprint::collision) of two containers with the requested settings and this data.
fn collision(survey: &Survey, ports: &Publication<'_>, data: &[Data]) -> Option<String> {
    let request = &survey.request;
    let footprint = Footprint {
        name: request.shown_name(),
        settings: &request.settings,
        dependencies: &request.dependencies,
        data,
        has_cluster_network: !survey.cluster_networks.is_empty(),
        exclusive_port: ports.engine_feature.as_deref(),
    };
    footprint.collision()
}

/// Returns a clause about one of several replicas that Compose stops together only because of their common data.
fn warn_about_shared_data(
    survey: &Survey,
    ports: &Publication<'_>,
    service: &ServiceId,
) -> Option<String> {
    let (labels, name) = (survey.request.labels(), survey.request.shown_name());
    let is_other = |known: &ContainerSummary| {
        known.is_in_unit(service) && known.is_serving() && *known.name != *name
    };
    let has_replicas = labels.parse::<u32>(labels::NUMBER) > Some(1)
        || (survey.predecessor.is_some() && survey.nodes.containers().any(is_other));
    let is_avoidable = requested_order(labels) != Some(false)
        && !labels.is_command()
        && collision(survey, ports, &[]).is_none();
    let mut all = survey.data().into_iter();
    let data = all.find(|data| data.kind != DataKind::Anonymous)?;
    (has_replicas && is_avoidable).then(|| {
        format!(
            "stops together with all other replicas in a deploy, because they share {data}; if two versions may use that at once, as for uploads, the label {}=true avoids this downtime",
            label::SHAREABLE
        )
    })
}

fn refusal(name: &str, cause: &str) -> Error {
    let (label, order) = (label::UPDATE, policy::START_FIRST);
    Error::invalid(format!(
        "{name} cannot run beside its successor, as {label}={order} requests, because {cause}"
    ))
}

fn is_shareable(survey: &Survey) -> bool {
    policy::is_shareable(survey.request.labels()) == Ok(true)
}

fn has_exclusive_data(survey: &Survey) -> bool {
    !is_shareable(survey) && survey.stores_data()
}

/// Returns a clause about data of the new container that is neither declared shareable, nor used by several replicas already.
fn unshared_data(survey: &Survey, members: &[&ContainerSummary]) -> Option<String> {
    // Compose removes a crashed replica as soon as it has created the successor, which then counts in its place.
    let replicas = members.iter().filter(|member| {
        !member.is_unstarted()
            || member.generation().unwrap_or_default().order == Order::DeployOnSharedData
    });
    let is_unshared = |data: &Data| {
        let users = replicas.clone().filter(|own| own.all_data().contains(data));
        !is_shareable(survey) && BTreeSet::from_iter(users.map(|own| own.replica())).len() < 2
    };
    let data = survey.data().into_iter().find(is_unshared)?;
    Some(format!("both would use {data}"))
}

/// Returns a clause about the first node that cannot send the clients of a container to its successor.
fn overlay_obstacle(survey: &Survey) -> Option<String> {
    let mut nodes = survey.nodes.iter();
    let node = nodes.find(|node| node.is(|info| !info.replaces_containers))?;
    Some(format!("{} {LACKS_REDIRECTS}", node.name))
}

/// Whether a container has published ports or a route in a proxy. It is then a server, and no scheduler that must run only once.
///
/// That does not count if it gives up a port of its predecessor, because another service of the same command can need that port.
fn serves_clients(survey: &Survey) -> bool {
    let request = &survey.request;
    let earlier = survey
        .live_predecessor()
        .map(|(_, old)| fixed_ports(old.labels()));
    (!request.ports.is_empty() || routing_version(request.labels()).is_some())
        && earlier.is_none_or(|ports| ports.is_subset(&request.ports.fixed()))
}

/// Returns the public ports of an existing container, without the random ones.
fn fixed_ports(labels: Labels<'_>) -> BTreeSet<PublicPort> {
    let requested = json!({"HostConfig": {"PortBindings": OriginalRequest::of(labels).ports}});
    let bindings = Settings { json: requested }.bindings();
    let ingress = labels
        .public_ports()
        .ingress
        .into_iter()
        .map(|port| port.public());
    ingress
        .chain(labels.bound_ports())
        .chain(bindings.iter().filter_map(Binding::public))
        .collect()
}

/// Returns why a running container cannot stay beside one of a later version.
fn obstacle_of_earlier(survey: &Survey, earlier: &ContainerSummary) -> Option<String> {
    let name = &earlier.name;
    let is_shared =
        is_shareable(survey) || (has_exclusive_data(survey) && earlier.all_data() == survey.data());
    match earlier.data.as_ref().filter(|_| !is_shared) {
        Some(data) => Some(format!("{name} uses {data}")),
        None if earlier.workload().serves_own_host() => {
            Some(format!("{name} runs once on each host"))
        }
        None => unshared_ports(earlier),
    }
}

/// Returns a clause about a container whose ports only its engine can bind.
fn unshared_ports(earlier: &ContainerSummary) -> Option<String> {
    let (name, labels) = (&earlier.name, earlier.labels());
    (labels.is_set(labels::PORTS) && labels.home_ports().is_none())
        .then(|| format!("{name} does not share its ports"))
}
