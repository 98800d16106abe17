//! Decides whether a new container starts before its predecessor stops, and which addresses it inherits. Without I/O.

use std::collections::BTreeSet;

use arpanet_core::replacement::MAX_NAME_LENGTH;
use arpanet_core::{AppAddr, Cluster, label};
use serde_json::Value;

use super::lookup::Found;
use super::ports::home_ports;
use super::ports::publication::Publication;
use super::request::ContainerRequest;
use super::survey::Survey;
use crate::data::{DISPOSABLE_HINT, DataKind, data_of};
use crate::error::{ApiError, ApiResult};
use crate::inventory::ContainerSummary;
use crate::json::Json;
use crate::nodes::{Node, Nodes};
use crate::replacement::{Generation, Order, Place, addresses};
use crate::{labels, mounts};

const START_FIRST: &str = "start-first";
const STOP_FIRST: &str = "stop-first";

/// Reads the label `arpanet.update`. Returns whether it requests `start-first`.
///
/// # Errors
/// 400 for an invalid value.
pub(crate) fn parse_order(all: &Value) -> ApiResult<Option<bool>> {
    let text = all[label::UPDATE].text().trim().trim_matches(['"', '\'']);
    match text.to_lowercase().replace('_', "-").as_str() {
        "" => Ok(None),
        START_FIRST => Ok(Some(true)),
        STOP_FIRST => Ok(Some(false)),
        _ => Err(ApiError::invalid(format!(
            "{text:?} is not a valid value of {}",
            label::UPDATE
        ))
        .with_hint(format!("use {START_FIRST} or {STOP_FIRST}"))),
    }
}

/// Returns the addresses that the replica of a new container has had, the latest first.
pub(super) fn former_addresses(
    (cluster, nodes): (&Cluster, &Nodes),
    predecessor: &Found,
) -> Vec<AppAddr> {
    let name = predecessor.id_and_name().1;
    let replica = Place::of(name, predecessor.labels(), true).0;
    let mut current = Vec::new();
    for node in nodes.iter() {
        current.extend(addresses::claimed(cluster, node.address, replica));
    }
    let networks = BTreeSet::from_iter(current.iter().map(|it| it.net()));
    let earlier = addresses::of_label(predecessor.labels());
    let earlier = earlier.filter(|it| networks.is_empty() || networks.contains(&it.net()));
    addresses::merge(current.into_iter().chain(earlier))
}

/// How a new container takes over from the earlier ones of its service.
#[derive(Debug, Default)]
pub(super) struct Succession {
    /// `None` unless it starts first.
    pub(super) generation: Option<Generation>,
    /// The end of a sentence about the container.
    pub(super) warning: Option<String>,
}

impl Succession {
    /// # Errors
    /// 400 if its label requests `start-first`, and it could never run beside a successor.
    pub(super) fn decide(
        container: &ContainerRequest,
        survey: &Survey,
        ports: &Publication<'_>,
    ) -> ApiResult<Self> {
        let all = container.body.field("Labels");
        let Some(service) = labels::service("", all).filter(|it| it.1.is_some()) else {
            return Ok(Self::default());
        };
        match (obstacle(container, survey, ports), container.starts_first) {
            (Some(obstacle), Some(true)) => return Err(obstacle),
            (Some(_), _) | (_, Some(false)) => return Ok(Self::default()),
            (None, _) => {}
        }
        let inventories = survey.nodes.iter().flat_map(|node| {
            let known = node.inventory.iter().flat_map(|it| it.containers.values());
            known.map(move |it| (node, it))
        });
        let members = Vec::from_iter(inventories.filter(|(_, it)| {
            it.service().as_ref() == Some(&service)
                && !survey.removals.covers(it.key(), it.is_running)
        }));
        let is_same_version = |other: &ContainerSummary| {
            [labels::CONFIG_HASH, labels::IMAGE]
                .iter()
                .all(|it| other.labels[it] == all[it])
        };
        let running = members
            .iter()
            .filter(|it| it.1.is_running && it.1.place().1 == Place::Current);
        let mut serving = running
            .clone()
            .filter(|it| is_reachable(survey, it.0))
            .map(|it| it.1);
        let predecessor = serving.clone().find(|it| it.name == container.shown_name());
        let has_ingress = !all[label::INGRESS].text().trim().is_empty();
        if !(container.starts_first.is_some() || has_ingress || running.count() > 1)
            || (predecessor.is_none() && serving.clone().all(is_same_version))
        {
            return Ok(Self::default());
        }
        let is_outdated = |node: &&Node| node.info().is_some_and(|it| !it.replaces_containers);
        let cause = (survey.nodes.iter().find(is_outdated))
            .map(|node| format!("{} has an earlier version of arpanet2", node.name))
            .or_else(|| serving.find_map(obstacle_of_earlier));
        if let Some(cause) = cause {
            return Ok(Self {
                generation: None,
                warning: predecessor
                    .map(|_| format!("stops before its successor starts, because {cause}")),
            });
        }
        // The other replicas of the same command can exist already.
        let number = members.iter().map(|(_, it)| {
            let is_waiting =
                [Place::Temporary, Place::Next].contains(&it.place().1) && !it.is_running;
            let number = Generation::of(&it.labels).unwrap_or_default().number;
            number.saturating_add((!is_waiting || !is_same_version(it)).into())
        });
        let generation = Generation {
            number: number.max().unwrap_or_default(),
            order: if predecessor.is_some() {
                Order::Deploy
            } else {
                Order::DeployAdded
            },
        };
        Ok(Self {
            generation: Some(generation),
            warning: None,
        })
    }
}

fn is_reachable(survey: &Survey, node: &Node) -> bool {
    node.engine.is_some()
        && survey
            .unreachable_nodes()
            .all(|it| it.address != node.address)
}

/// Returns why two containers with these settings must not run at the same time.
fn obstacle(
    container: &ContainerRequest,
    survey: &Survey,
    ports: &Publication<'_>,
) -> Option<ApiError> {
    let (all, mut mounts) = (container.body.field("Labels"), container.mounts.clone());
    mounts::add_anonymous(&mut mounts, survey.image.volumes());
    let mut endpoints = container
        .body
        .field("NetworkingConfig")
        .field("EndpointsConfig")
        .entries();
    let has_fixed_address = [label::IP, label::PLUGIN]
        .iter()
        .any(|it| all[it].is_string())
        || (container.has_address_label && !all[label::NET].is_string())
        || endpoints.any(|it| {
            !it.1
                .field("IPAMConfig")
                .field("IPv4Address")
                .text()
                .is_empty()
        });
    let mut hint = format!("remove the label, or use {STOP_FIRST}");
    let cause = if let Some(data) = data_of(&mounts, all).first() {
        if data.kind == DataKind::Anonymous {
            DISPOSABLE_HINT.clone_into(&mut hint);
        }
        format!("both would use {data}")
    } else if has_fixed_address {
        "it has a fixed address".to_owned()
    } else if let Some(feature) = container.host_feature {
        format!("it uses {feature}")
    } else if let Some(other) = container.containers.first() {
        format!("it uses a namespace or the volumes of the container {other:.12}")
    } else if survey.cluster_networks.is_empty() && !container.has_address_label {
        "it has no cluster network".to_owned()
    } else if let Some(feature) = &ports.engine_feature {
        format!("it publishes a port {feature}")
    } else if container.shown_name().len() > MAX_NAME_LENGTH {
        format!("its name has more than {MAX_NAME_LENGTH} characters")
    } else {
        return None;
    };
    let (name, label) = (container.shown_name(), label::UPDATE);
    let message = format!(
        "{name} cannot run beside its successor, as {label}={START_FIRST} requests, because {cause}"
    );
    Some(ApiError::invalid(message).with_hint(hint))
}

/// Returns why a running container cannot stay beside one of a later version.
fn obstacle_of_earlier(earlier: &ContainerSummary) -> Option<String> {
    let bound = earlier.labels[labels::PORTS].text();
    match &earlier.data {
        Some(data) => Some(format!("{} uses {data}", earlier.name)),
        None => (!bound.is_empty() && home_ports(&earlier.labels).is_none())
            .then(|| format!("{} does not share its ports", earlier.name)),
    }
}
