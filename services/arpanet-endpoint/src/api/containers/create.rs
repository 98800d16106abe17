//! The route that creates a container.

use std::collections::BTreeSet;
use std::sync::Arc;

use arpanet_core::label;
use serde_json::{Value, json};

use super::vanished;
use crate::api::compose::command::release::warn_if_rejected;
use crate::api::networks::ids;
use crate::api::{Client, DockerApi, compose};
use crate::decisions::request::ContainerRequest;
use crate::docker::{Json, Labels, Settings, add_report};
use crate::error::{Error, Result};
use crate::model::{ContainerSummary, Generation, ServiceId, policy, revision_of};
use crate::services::replacement::sockets::ListListeners;
use crate::services::revisions::recorder;
use crate::services::{creation, vacancies};
use crate::transport::{Parameters, Site};

/// Returns the response of the engine, with the id and all warnings.
pub(crate) async fn create(
    api: Arc<DockerApi>,
    parameters: Parameters,
    mut json: Value,
    client: Client,
) -> Result<Value> {
    ids::translate_creation(&api.services.site, &mut json);
    let settings = Settings { json };
    let all_labels = settings.labels().0.clone();
    match create_in_turn(&api, parameters, settings, client).await {
        Err(error) => Err(api
            .commands
            .fail_creation(Labels(&all_labels), error, client)
            .await),
        created => created,
    }
}

async fn create_in_turn(
    api: &DockerApi,
    parameters: Parameters,
    settings: Settings,
    client: Client,
) -> Result<Value> {
    let (site, name) = (&api.services.site, parameters.query.get("name").to_owned());
    let step = api
        .commands
        .begin_creation(settings.labels(), client)
        .await?;
    if let Some(step) = &step {
        step.note_request(&name, &settings);
    }
    let mut request = ContainerRequest::new(&name, settings, parameters)?;
    if request.settings.image().is_empty() {
        // The engine has the usual error.
        let settings = &request.settings;
        let creation = site.local.create(&name, &request.parameters, settings);
        return Ok(creation.await?.json);
    }
    compose::applied::check_creation(&api.services.inventories, request.labels())?;
    request.predecessor = compose::predecessor_of(&request);
    request.caller = step.as_ref().map(|step| step.caller.clone());
    let predecessor = request.predecessor.clone();
    if request.labels().is_one_off() {
        // `compose run` has started its dependencies, and stays connected as long as its command runs.
        Box::pin(api.commands.end_creations(client)).await?;
        api.commands.end_own(&request.project, client).await;
    } else if step.is_some() && predecessor.is_some() {
        recorder::catch_up(&api.services, &ServiceId::of(&name, request.labels())).await;
    }
    if let Some(step) = &step {
        step.add_orphans(&mut request).await?;
    }
    let mut created = match ServiceId::named_group(request.labels()) {
        None => creation::create(&api.services, request, None).await?,
        Some(group) => {
            let inventories = &api.services.inventories;
            let service = ServiceId::of(request.shown_name(), request.labels());
            let revision = revision_of(request.labels());
            vacancies::note_request(inventories, &service, &group, &revision).await?;
            let created = match creation::create(&api.services, request.clone(), None).await {
                Ok(created) => created,
                Err(error) => return skip_member(api, &request, client, error).await,
            };
            vacancies::note_creation(inventories, &service).await?;
            created
        }
    };
    let listeners = match predecessor.as_deref() {
        Some(id) if Generation::of(created.plan.settings.labels()).is_none() => {
            listeners_of(site, id).await
        }
        _ => BTreeSet::new(),
    };
    if let Some(port) = listeners.first().filter(|_| created.plan.could_start_first) {
        let (name, order) = (label::UPDATE, policy::START_FIRST);
        created.plan.add_warning(&format!(
            "is stopped before its successor starts, so its port {port} closes for a moment; if two of it may run at once, the label {name}={order} avoids that"
        ));
    }
    if let Some(clause) =
        warn_if_rejected(&api.services.inventories, created.plan.settings.labels())
    {
        created.plan.add_warning(&clause);
    }
    if let Some(step) = step {
        Box::pin(step.note_creation(&created, predecessor, listeners)).await?;
    }
    let mut response = created.container.json;
    if !created.plan.warnings.is_empty() {
        add_report(response.field_mut("Warnings"), created.plan.warnings.into());
    }
    Ok(response)
}

/// Lets a run of Compose deploy its other services, if a missing member of a group has no free host. Otherwise, returns the `error` of its creation.
///
/// The response has the id of the missing container, and a warning. The later lists of that run lack the member, so Compose does not start it.
async fn skip_member(
    api: &DockerApi,
    request: &ContainerRequest,
    client: Client,
    error: Error,
) -> Result<Value> {
    let (inventories, name) = (&api.services.inventories, request.shown_name());
    if client.trace_id().is_some()
        && let Some(id) = vanished::id_of_absent(inventories, name)
        && vacancies::lacks_host(inventories, &request.settings).await
    {
        let service = ServiceId::of(name, request.labels());
        let skipped = &api.commands.runs.skipped_members;
        skipped.insert((client, id.to_string()), ());
        // Compose 2 renames a successor by its temporary name.
        skipped.insert((client, request.name.to_string()), ());
        let next_step = if inventories.desired(&service).has_missed_version() {
            " Run up again when a host is free."
        } else {
            ""
        };
        let warning =
            format!("{name} was not created, and stays missing.{next_step} The cause: {error}");
        return Ok(json!({"Id": id, "Warnings": [warning]}));
    }
    Err(error)
}

/// Returns the ports at which a predecessor without data listens, given the start of its id.
async fn listeners_of(site: &Site, predecessor: &str) -> BTreeSet<u16> {
    let nodes = site.nodes();
    let is_server = |known: &&ContainerSummary| {
        known.id.starts_with(predecessor) && known.is_running && !known.has_exclusive_data()
    };
    let found = nodes
        .iter()
        .find_map(|node| node.engine.as_ref().zip(node.containers().find(is_server)));
    match found {
        Some((engine, old)) => engine
            .ask(ListListeners::with(&old.id))
            .await
            .unwrap_or_default(),
        None => BTreeSet::new(),
    }
}
