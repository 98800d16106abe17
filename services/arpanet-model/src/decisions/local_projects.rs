//! Handles the containers of a project that still runs on one engine, in a network of that engine.

use arpanet_core::conventions::adoption_command;

use super::survey::Survey;
use crate::docker::labels;
use crate::error::{Error, Result};

/// Returns the warning for a new container of such a project, as the end of a sentence about it.
///
/// # Errors
/// If replicas of the project must share a port. Their start would fail, after Compose has stopped the running containers.
pub(super) fn check(survey: &Survey) -> Result<Option<String>> {
    let (request, project) = (&survey.request, survey.request.project.as_str());
    let is_local = survey.cluster_networks.is_empty() && !request.dependencies.networks.is_empty();
    let mut dockers = survey
        .nodes
        .iter()
        .filter(|node| is_local && !node.is(|info| info.is_podman));
    let Some(node) = dockers.find(|node| {
        node.containers()
            .any(|known| known.local_project() == Some(project))
    }) else {
        return Ok(None);
    };
    let (name, command) = (&node.name, adoption_command(project));
    let cause = format!(
        "the project {project} was started on the own engine of {name}, in a network of that host"
    );
    let remedy = format!(
        "to bring it onto the cluster, run there: {command} (down would detach its anonymous volumes)"
    );
    let is_further_replica = request
        .labels()
        .parse(labels::NUMBER)
        .is_some_and(|number: u32| number > 1);
    let has_fixed_port = request
        .ports
        .bindings
        .iter()
        .any(|binding| binding.public().is_some());
    let own = (is_further_replica && has_fixed_port).then(|| request.labels().get(labels::SERVICE));
    match own
        .or(survey.files.shares_port.as_deref())
        .filter(|_| !request.labels().is_command())
    {
        Some(service) => Err(Error::conflict(format!(
            "the replicas of {service} cannot share a port, because {cause}"
        ))
        .with_hint(remedy)),
        None => Ok(Some(format!("runs on {name}, because {cause}; {remedy}"))),
    }
}
