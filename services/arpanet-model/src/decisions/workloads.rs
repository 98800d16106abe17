//! The decisions that only some [kinds of workload](Workload) need: whether a container can be global, and which nodes need a copy of it.

use std::collections::BTreeMap;

use arpanet_core::conventions::MAX_NAME_LENGTH;
use arpanet_core::{NodeAddr, label};

use super::fit::{Demands, Host};
use super::survey::Survey;
use crate::docker::{
    ContainerIdBuf, ContainerKey, ContainerName, ContainerNameBuf, is_anonymous, labels,
};
use crate::error::{Error, Result};
use crate::model::{
    AnyContainer, ContainerSummary, EngineInfo, Link, Node, Nodes, Place, Removals, ServiceId,
    Workload,
};

/// The room for a dot and the address of a node.
const MAX_ORIGINAL_NAME_LENGTH: usize = MAX_NAME_LENGTH - ".255.254".len();

/// Returns the value of [`labels::ORIGINAL`] for a new container with this key. It is empty unless the container is global.
///
/// # Errors
/// [`Fault::Invalid`](crate::error::Fault::Invalid) if it has something that cannot exist on each node.
pub(super) fn label_of_original(survey: &Survey, key: &ContainerKey) -> Result<String> {
    let request = &survey.request;
    let (name, all_labels) = (request.shown_name(), request.labels());
    if !request.workload().serves_own_host() {
        return Ok(String::new());
    }
    let number = all_labels.parse::<u32>(labels::NUMBER).unwrap_or_default();
    let has_address = all_labels.has(label::IP) || request.settings.has_fixed_endpoint_address();
    let mut volumes = request.volumes().into_iter();
    let (obstacle, hint) = if let Some(volume) = volumes.find(|name| !is_anonymous(name)) {
        (
            format!("the volume {volume} exists on only one"),
            "mount a path of the host, such as /var/lib/NAME, or an anonymous volume",
        )
    } else if number > 1 && survey.predecessor.is_none() {
        (
            "its service has several replicas".to_owned(),
            "request one replica; the other hosts get copies of it",
        )
    } else if has_address {
        ("it has a fixed address".to_owned(), "remove the address")
    } else if !request.dependencies.joined.is_empty() {
        (
            "it uses a namespace or the volumes of another container".to_owned(),
            "give it its own, or those of the host",
        )
    } else if request.name.is_empty() || name.len() > MAX_ORIGINAL_NAME_LENGTH {
        (
            format!("it needs a name of at most {MAX_ORIGINAL_NAME_LENGTH} characters"),
            "give it one",
        )
    } else {
        return Ok(match ServiceId::of(name, all_labels) {
            service @ ServiceId::InProject { .. } => format!("{key} {service}"),
            _ => format!("{key} {name}"),
        });
    };
    let message = format!(
        "{name} cannot run on each host, as {}=global requests, because {obstacle}",
        label::MODE
    );
    Err(Error::invalid(message).with_hint(hint))
}

/// Returns the name of a new copy on the node with this name and address.
pub fn name_of_copy(original: &ContainerName, node: &str, address: NodeAddr) -> ContainerNameBuf {
    let name = Some(format!("{original}.{node}")).filter(|name| name.len() <= MAX_NAME_LENGTH);
    ContainerNameBuf(name.unwrap_or_else(|| format!("{original}.{address}")))
}

/// Iterates over the copies of a [family](AnyContainer::family) on a node, also over those that are being replaced.
pub fn copies_on<'a, L: Link>(
    node: &'a Node<L>,
    family: &'a str,
    removals: &'a Removals,
) -> impl Iterator<Item = &'a ContainerSummary> {
    node.containers().filter(move |known| {
        known.workload() == Workload::GlobalCopy
            && known.family() == family
            && !removals.covers(*known)
    })
}

/// What a node needs for a global service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Need {
    Creation,
    Update,
    /// Its copy with this id is current, and does not run.
    Start(ContainerIdBuf),
    /// It does not fit, or has the original.
    Removal,
    /// It fits, but cannot get a current copy. The reason is the end of a sentence about the node.
    Impossible(String),
}

/// Returns the needs of the nodes that respond. A drained node keeps its copy, and gets its updates.
pub fn needs<L: Link>(
    (home, original): (NodeAddr, &dyn AnyContainer),
    demands: &Demands,
    hosts: &[Host],
    nodes: &Nodes<L>,
    removals: &Removals,
) -> BTreeMap<NodeAddr, Need> {
    let (family, mut needs) = (original.family(), BTreeMap::new());
    for host in hosts {
        let responds =
            |node: &&Node<L>| node.reachable_agent().is_some() && node.is(EngineInfo::responds);
        let Some(node) = nodes.get(host.candidate.address).filter(responds) else {
            continue;
        };
        let copies = Vec::from_iter(copies_on(node, &family, removals));
        let is_current = |copy: &&&ContainerSummary| {
            copy.place() == Place::Current
                && copy.labels().original() == original.labels().original()
        };
        let fits = node.address != home
            && !node.is(|info| info.is_podman)
            && host.violation(demands).is_none();
        let need = match (copies.iter().find(is_current), host.exclusion(demands)) {
            _ if !fits => (!copies.is_empty()).then_some(Need::Removal),
            (Some(copy), _) => (!copy.is_running).then(|| Need::Start(copy.id.clone())),
            (None, Some(reason)) => Some(Need::Impossible(reason)),
            (None, None) if copies.is_empty() => Some(Need::Creation),
            (None, None) => Some(Need::Update),
        };
        needs.extend(need.map(|need| (node.address, need)));
    }
    needs
}
