//! Refuses the labels that are meant for arpanet2, and would have no effect.
//!
//! Only a client that can correct its labels gets a refusal. Containers that the cluster has accepted earlier can always be created again.

use std::collections::BTreeMap;

use arpanet_core::label;

use super::survey::Survey;
use crate::docker::{Json, Labels, Settings, labels};
use crate::error::{Error, Fault, Result};
use crate::model::job::{self, Job};
use crate::model::{AnyContainer, Capability, ServiceId, policy};

const PREFIX: &str = "arpanet.";
/// The labels that the endpoint puts on volumes and networks, by the starts of their names. Tools copy them.
const OF_VOLUMES_AND_NETWORKS: [&str; 3] =
    [labels::TRANSFER, "arpanet.requested.", "arpanet.created-by"];
/// The options that need backups. The pause also limits that of an export.
const BACKUP_OPTIONS: [&str; 4] = [
    label::BACKUP_DUMP,
    label::BACKUP_LOAD,
    label::BACKUP_KEEP,
    label::BACKUP_EXCLUDE,
];

/// Fails for the first label of a new container that is unknown, invalid or ineffective. `planned` has the labels of its placement.
pub(super) fn check_container(survey: &Survey, planned: &Settings) -> Result<()> {
    if was_accepted(survey) {
        return Ok(());
    }
    let (request, in_image) = (&survey.request, Labels(&survey.image.settings["Labels"]));
    // Clients copy the labels of an image into their requests, and the cluster ignores those.
    let mut own = request.labels().to_map();
    own.retain(|name, value| in_image.0[name.as_str()] != **value);
    let hint = "correct or remove that label";
    let refuse = |problem: String| {
        Err(Error::invalid(problem)
            .context(request.shown_name())
            .with_hint(hint))
    };
    if let Some(problem) = own.keys().find_map(|name| describe_unknown(name)) {
        return refuse(problem);
    }
    for mount in request.settings.json["HostConfig"]["Mounts"].items() {
        let of_volume = Labels(mount.field("VolumeOptions").field("Labels"));
        check_object("volume", of_volume)?;
    }
    // A single command has the labels of its service.
    if request.labels().is_command() {
        return Ok(());
    }
    own.retain(|_, value| !value.trim().is_empty());
    let problem = find_missing_condition(survey, &own);
    if problem.is_none() {
        super::backups::check_restorable(request)?;
        check_jobs(survey).map_err(|error| error.context(request.shown_name()))?;
    }
    match problem.or_else(|| find_runtime_problem(own, planned.labels())) {
        Some(problem) => refuse(problem),
        None => Ok(()),
    }
}

/// Fails if the label of a job is invalid, or some node would not take part in its schedule.
fn check_jobs(survey: &Survey) -> Result<()> {
    if Job::all(survey.request.labels())?.is_empty()
        || survey.nodes.all_have(Capability::OPERATIONS)
    {
        return Ok(());
    }
    Err(Error::new(Fault::Unsupported, "a node is too old for jobs")
        .with_hint("run arpanet2 upgrade on each node; arpanet2 status lists their versions"))
}

/// Fails if a new volume or network has a label for arpanet2, which reads only those of containers.
pub fn check_object(kind: &str, all_labels: Labels<'_>) -> Result<()> {
    let is_internal = |name: &str| {
        let mut starts = OF_VOLUMES_AND_NETWORKS.iter();
        starts.any(|start| name.starts_with(start))
    };
    for (name, _) in all_labels.0.entries() {
        let problem = match describe_unknown(name) {
            _ if is_internal(name) => continue,
            Some(problem) => format!("on a {kind}, {problem}"),
            None if name.starts_with(PREFIX) => format!("{name} has no effect on a {kind}"),
            None => continue,
        };
        return Err(Error::invalid(problem).with_hint(format!(
            "remove it from the {kind}; labels of arpanet2 belong on a service or a container"
        )));
    }
    Ok(())
}

/// Whether the request repeats the settings of an earlier container: from the history, as a tool's copy, or for a further replica.
fn was_accepted(survey: &Survey) -> bool {
    let (request, own) = (&survey.request, survey.request.labels());
    let has_twin = || {
        survey.nodes.containers().any(|known| {
            ServiceId::declared(known.labels()) == ServiceId::declared(own)
                && known.labels().get(labels::CONFIG_HASH) == request.config_hash()
        })
    };
    let is_added = survey.predecessor.is_none() && !request.config_hash().is_empty();
    request.is_restored || own.has(labels::ID) || (is_added && has_twin())
}

/// Describes a label that arpanet2 does not read from users, with the closest name that it does read.
fn describe_unknown(name: &str) -> Option<String> {
    if name.starts_with(label::PLACEMENT) {
        let (name, nearest) = (arpanet_core::Error::sanitize(name), label::NODE);
        return Some(format!(
            "{name} has no effect, because only arpanet2 sets such labels (the nearest known one is {nearest})"
        ));
    } else if label::is_parsed(name) {
        return None;
    }
    let alone = BTreeMap::from([(name.to_owned(), String::new())]);
    label::parse(&alone, None).problems.pop()
}

/// Describes a label that needs something which the container lacks.
fn find_missing_condition(survey: &Survey, own: &BTreeMap<String, String>) -> Option<String> {
    let (request, all_labels) = (&survey.request, survey.request.labels());
    let has = |name: &str| own.contains_key(name);
    let has_check = || has(label::CHECK) || survey.image.has_engine_check_with(&request.settings);
    let is_replaced = policy::replaces_members(all_labels) == Ok(true);
    let backup_option = BACKUP_OPTIONS.into_iter().find(|name| has(name));
    let job = job::label_names(all_labels).find(|name| has(name));
    let is_in_project = ServiceId::of("", all_labels).project().is_some();
    let (name, condition) = if let Some(name) = backup_option.filter(|_| !has(label::BACKUP)) {
        let condition = format!(
            "without {}, such as daily, or off for backups only on request",
            label::BACKUP
        );
        (name, condition)
    } else if let Some(name) = job.filter(|_| !is_in_project) {
        (name, "outside of Compose and the service API".to_owned())
    } else if let Some(name) = job.filter(|_| request.workload().serves_own_host()) {
        let condition = "on a global service, because a job runs once in the cluster".to_owned();
        (name, condition)
    } else if matches!(policy::restart_delay(all_labels), Ok(Some(_))) && !has_check() {
        let condition = format!("without a healthcheck or the label {}", label::CHECK);
        (label::UNHEALTHY, condition)
    } else if is_replaced && !request.is_in_group() {
        (label::GROUP_REPLACE, format!("without {}", label::GROUP))
    } else if is_replaced && request.project.is_empty() {
        let condition = "outside of Compose and the service API".to_owned();
        (label::GROUP_REPLACE, condition)
    } else if is_replaced && !has_check() {
        let condition = format!("without a healthcheck or the label {}", label::CHECK);
        (label::GROUP_REPLACE, condition)
    } else if has(label::SOCKET) && !request.mounts.iter().any(|mount| mount.is_docker_socket()) {
        (label::SOCKET, "without a mount of docker.sock".to_owned())
    } else if has(label::HOME) && request.ports.is_empty() {
        (label::HOME, "without a published port".to_owned())
    } else if has(label::UPDATE_MONITOR) && request.project.is_empty() {
        let condition = "outside of Compose and the service API".to_owned();
        (label::UPDATE_MONITOR, condition)
    } else if policy::fails_over(all_labels) == Ok(Some(true)) {
        let reason = request.workload().reason_to_stay()?;
        (label::FAILOVER, format!("here, because {reason}"))
    } else {
        return None;
    };
    has(name).then(|| format!("{name} has no effect {condition}"))
}

/// Describes a label that the container's node would ignore, or count as a failed health check.
fn find_runtime_problem(mut own: BTreeMap<String, String>, planned: Labels<'_>) -> Option<String> {
    own.extend(planned.select(&[label::PLACEMENT, label::PUBLISHED, label::URLS]));
    // A deploy waits for that port, also if the container provides no service.
    if !own.contains_key(label::SERVICE) && label::parse_port(planned.setting(label::PORT)).is_ok()
    {
        own.remove(label::PORT);
    }
    label::parse(&own, None).problems.into_iter().next()
}
