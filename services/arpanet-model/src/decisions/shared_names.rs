//! Finds a name that two projects have, and by which a shared network can send requests to the wrong one.

use std::collections::{BTreeMap, BTreeSet};

use arpanet_core::deployment::ServiceSpec;

use super::placed::Creation;
use super::survey::Survey;
use crate::docker::labels;
use crate::model::{AnyContainer, NetworkNames, aliases_of};

/// The aliases of all containers of a project, by network.
#[derive(Debug, Default)]
struct ProjectNames<'a>(BTreeMap<&'a str, BTreeSet<&'a str>>);

impl<'a> ProjectNames<'a> {
    /// Skips the network of a router to which the container is only open, because the container resolves no names there.
    fn add(&mut self, aliases: &'a NetworkNames) {
        let is_for_router = |name: &String| name.ends_with(ServiceSpec::PROJECT_DOMAIN);
        for (network, names) in aliases {
            if !names.iter().any(is_for_router) {
                let known = self.0.entry(network.as_str()).or_default();
                known.extend(names.iter().map(String::as_str));
            }
        }
    }

    /// Iterates over the networks in which the project has a name.
    fn networks_with(&self, name: &str) -> impl Iterator<Item = &'a str> {
        let all = self.0.iter().filter(move |(_, names)| names.contains(name));
        all.map(|(network, _)| *network)
    }

    fn has(&self, name: &str) -> bool {
        self.networks_with(name).next().is_some()
    }
}

/// Returns the warning for the first replica of a service that has such a name, or is in such a network.
///
/// The warning is the end of a sentence about the container.
pub(super) fn warn(survey: &Survey, creations: &[Creation]) -> Option<String> {
    let (request, project) = (&survey.request, survey.request.project.as_str());
    let number: Option<u32> = request.labels().parse(labels::NUMBER);
    if project.is_empty() || survey.cluster_networks.is_empty() || number > Some(1) {
        return None;
    }
    let known = survey.nodes.containers();
    let known = known.filter(|known| !survey.removals.covers(*known));
    let known = known.filter_map(|known| {
        let aliases = &known.details.as_ref()?.aliases;
        Some((known.labels().get(labels::PROJECT), aliases))
    });
    // Compose creates several containers at once, before the inventories have them.
    let recent = creations.iter().filter(|creation| {
        (creation.completed).is_none_or(|completed| completed >= survey.started)
    });
    let recent = recent.map(|creation| (creation.placed.project.as_str(), &creation.aliases));
    let aliases = aliases_of(&request.settings, request.shown_name(), "");
    let mut projects = BTreeMap::<&str, ProjectNames<'_>>::new();
    for (project, aliases) in known.chain(recent).chain([(project, &aliases)]) {
        projects.entry(project).or_default().add(aliases);
    }
    let own = projects.remove(project)?;
    projects.remove("");

    let has_alias = |name: &str| aliases.values().any(|names| names.contains(name));
    for (other_project, other) in &projects {
        for (network, own_names) in &own.0 {
            let Some(other_names) = other.0.get(network) else {
                continue;
            };
            let names = own_names.union(other_names).copied();
            let names = names.filter(|name| own.has(name) && other.has(name));
            let names = names.filter(|name| has_alias(name) || aliases.contains_key(*network));
            let Some(name) = names.min_by_key(|name| !has_alias(name)) else {
                continue;
            };
            let mut networks = own.networks_with(name);
            let remedy = match networks.find(|network| !other.0.contains_key(network)) {
                Some(private) => format!("use {name}.{private}"),
                None => "use an alias".to_owned(),
            };
            return Some(format!(
                "can exchange requests with the wrong project, because {project} and {other_project} both have the name {name}, and share the network {network}; {remedy} instead, or rename one of the services"
            ));
        }
    }
    None
}
