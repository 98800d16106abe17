//! Creates a container on this node from an inspection: the successor of one on another node, or one that a prune has removed.

use std::path::{Path, PathBuf};

use arpanet_core::label;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::homes;
use super::recipe::{Recipe, settings_of, volumes_of};
use super::uploads::{self, Upload};
use crate::containers::OriginalRequest;
use crate::context::Context;
use crate::engine::Engine;
use crate::error::ApiResult;
use crate::json::Json;
use crate::pruning::{retry_if_missing, spares};
use crate::replacement::{Generation, addresses};
use crate::request::ApiRequest;
use crate::{files, labels, mounts, networks};

/// The earliest ids that a restored container keeps, beside the latest one. The label must fit into its summary.
const MAX_FORMER_IDS: usize = 8;

/// The request for a successor.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Arrival {
    pub(super) recipe: Recipe,
    /// The node of the predecessor.
    pub(super) from: String,
}

/// The settings that only the successor has.
#[derive(Debug)]
pub(super) struct Successor<'a> {
    /// The value of [`labels::ID`].
    pub(super) key: String,
    pub(super) generation: Generation,
    /// The engine would fill these from the image, and change their owner.
    pub(super) empty_volumes: &'a [&'a str],
}

impl Successor<'_> {
    pub(super) fn new(generation: Generation) -> Self {
        Self {
            key: labels::new_id(),
            generation,
            empty_volumes: &[],
        }
    }
}

/// Returns the id of the successor. It has a temporary name, and is removed after a minute unless it gets another one.
pub(super) async fn create(
    context: &Context,
    arrival: Arrival,
    successor: Successor<'_>,
) -> ApiResult<String> {
    let (Arrival { mut recipe, from }, engine, id) = (arrival, &context.local, successor.key);
    for (name, _) in recipe.networks.entries() {
        networks::wait_on(context, engine, name).await?;
    }
    let mut body = recipe.settings.take();
    let mut original: OriginalRequest =
        serde_json::from_str(body["Labels"][labels::REQUEST].text()).unwrap_or_default();
    let mounted = std::mem::take(&mut recipe.files.mounted);
    let files = recipe.files.install(context, &id).await?;
    let copy_of = |source: &Path| {
        let index = mounted.iter().position(|it| it == source)?;
        Some(
            files
                .as_ref()?
                .path(&context.config.state_dir.join(files::DIRECTORY), index),
        )
    };
    replace_mounts(context, &mut body, &mut original, copy_of);
    for mount in &recipe.volumes {
        let is_empty = successor.empty_volumes.contains(&mount.source.as_str());
        mounts::pin_volume(&mut body["HostConfig"], mount, is_empty);
    }
    pin_image(engine, &mut body, &mut original, &recipe.image).await;
    // Programs such as RabbitMQ name their data by the host name. Version 0.1.3 leaves the default one out of a recipe.
    let short_id = format!("{:.12}", recipe.id);
    if body["Hostname"].text().is_empty() {
        body["Hostname"] = short_id.as_str().into();
    }
    let former_id = (body["Labels"][labels::FORMER_IDS].text().split(','))
        .chain([&*short_id])
        .find(|id| body["Hostname"] == *id)
        .unwrap_or_default()
        .to_owned();
    let bindings = body["HostConfig"]["PortBindings"].take();
    if original.ports.is_null() && bindings.entries().next().is_some() {
        original.ports = bindings;
    }

    let all = &mut body["Labels"];
    if let Some(mut ports) = recipe.ports.take() {
        ports.home = homes::current(&context.cluster, ports.home, all[labels::ID].text());
        // A value that an image has inherited would not count.
        let mut value = json!(ports);
        value["id"] = id.as_str().into();
        all[label::PUBLISHED] = value.to_string().into();
    }
    if let Ok(home) = all[labels::HOME].text().parse() {
        all[labels::HOME] = homes::current(&context.cluster, home, all[labels::ID].text())
            .to_string()
            .into();
    }
    original.id.clone_from(&id);
    let node = &engine.name;
    for (name, value) in [
        (
            label::PLACEMENT,
            format!("{node} has taken it over from {from}"),
        ),
        (labels::ID, id),
        (labels::FORMER_IDS, former_id),
        (labels::NODE, node.to_string()),
        (labels::GENERATION, successor.generation.to_label()),
        (labels::PORTS, String::new()),
        (labels::REQUEST, json!(original).to_string()),
        (
            labels::FILES,
            files.iter().map(|it| json!(it).to_string()).collect(),
        ),
        (
            label::FORMER_ADDRESSES,
            addresses::to_text(&recipe.addresses),
        ),
    ] {
        if !value.is_empty() || all.get(name).is_some() {
            all[name] = value.into();
        }
    }
    let name = format!("{:.12}_{}", recipe.id, recipe.name);
    // An interrupted attempt can have left one.
    let _ = engine
        .json(engine.removal(&name).param("v", recipe.volumes.is_empty()))
        .await;
    let create_and_keep = || async {
        let id = apply(
            context,
            &name,
            body.clone(),
            &recipe.networks,
            &recipe.uploads,
        )
        .await?;
        match spares::keep_on(engine, &id).await {
            Err(error) if engine.lacks(&id).await => Err(error),
            _ => Ok(id),
        }
    };
    let created = retry_if_missing(create_and_keep).await;
    if let Some(files) = &files {
        files::settle(engine, files).await;
    }
    created
}

/// Creates an inspected container of this node again, with its volumes, and returns its new id. Clients can still use the earlier one.
pub(crate) async fn recreate(
    context: &Context,
    inspected: &Value,
    name: &str,
) -> ApiResult<String> {
    let (earlier_id, (mut body, endpoints)) = (inspected["Id"].text(), settings_of(inspected));
    for (network, _) in endpoints.entries() {
        networks::wait_on(context, &context.local, network).await?;
    }
    for mount in volumes_of(inspected) {
        mounts::pin_volume(&mut body["HostConfig"], &mount, true);
    }
    let mut original: OriginalRequest =
        serde_json::from_str(body["Labels"][labels::REQUEST].text()).unwrap_or_default();
    if pin_image(
        &context.local,
        &mut body,
        &mut original,
        inspected["Image"].text(),
    )
    .await
    {
        body["Labels"][labels::ID]
            .text()
            .clone_into(&mut original.id);
        body["Labels"][labels::REQUEST] = json!(original).to_string().into();
    }
    let earlier_ids = body["Labels"][labels::FORMER_IDS].text().split(',');
    let mut ids = Vec::from_iter(earlier_ids.filter(|id| !id.is_empty()));
    // Clients know the host name, the id from the creation, or a recent one.
    if ids.len() > MAX_FORMER_IDS {
        ids.remove(MAX_FORMER_IDS / 2);
    }
    let short_id = earlier_id.get(..12).filter(|id| body["Hostname"] == *id);
    ids.extend(short_id.into_iter().chain([earlier_id]));
    body["Labels"][labels::FORMER_IDS] = ids.join(",").into();
    let all_uploads = uploads::stored(context, earlier_id).await?;
    apply(context, name, body, &endpoints, &all_uploads).await
}

/// Makes a request name the image by its id, if its name has another meaning on the engine. Returns whether it has done so.
async fn pin_image(
    engine: &Engine,
    body: &mut Value,
    original: &mut OriginalRequest,
    id: &str,
) -> bool {
    let named = ApiRequest::get(format!("/images/{}/json", body["Image"].text()));
    let has_moved = !engine.json(named).await.is_ok_and(|it| it["Id"] == id);
    if has_moved {
        let name = std::mem::replace(&mut body["Image"], id.into());
        original.image.get_or_insert_with(|| name.text().to_owned());
    }
    has_moved
}

/// Gives the container its copies, the endpoint of this node, and new anonymous volumes.
fn replace_mounts(
    context: &Context,
    body: &mut Value,
    original: &mut OriginalRequest,
    copy_of: impl Fn(&Path) -> Option<PathBuf>,
) {
    for volume in mounts::requested(body)
        .iter()
        .filter(|it| mounts::is_anonymous(&it.source))
    {
        mounts::renew_volume(&mut body["HostConfig"], &volume.source);
    }
    let replaced = mounts::replace_sources(&mut body["HostConfig"], |source, target| {
        let is_endpoint = mounts::is_docker_socket(source) && original.sources.contains_key(target);
        let new = match is_endpoint {
            true => context.config.socket.clone(),
            false => copy_of(Path::new(source))?,
        };
        Some(new.to_string_lossy().into_owned())
    });
    for (target, source) in replaced {
        original.sources.entry(target).or_insert(source);
    }
}

/// Before API 1.44, a creation has only one network.
async fn apply(
    context: &Context,
    name: &str,
    mut body: Value,
    networks: &Value,
    all_uploads: &[Upload],
) -> ApiResult<String> {
    let (engine, mode) = (
        &context.local,
        body["HostConfig"]["NetworkMode"].text().to_owned(),
    );
    let mut endpoints = Vec::from_iter(networks.entries());
    endpoints.sort_by_key(|it| *it.0 != mode);
    if let Some((first, settings)) = endpoints.first() {
        body["HostConfig"]["NetworkMode"] = first.as_str().into();
        body["NetworkingConfig"] = json!({"EndpointsConfig": {*first: settings}});
    }
    let created = engine
        .json(
            ApiRequest::post("/containers/create")
                .param("name", name)
                .json(&body),
        )
        .await?;
    let id = created["Id"].text();
    let complete = async {
        for (network, settings) in endpoints.iter().skip(1) {
            let request = ApiRequest::post(format!("/networks/{network}/connect"));
            engine
                .json(request.json(&json!({"Container": id, "EndpointConfig": settings})))
                .await?;
        }
        uploads::replay(context, id, all_uploads).await
    };
    let completed = complete.await;
    if completed.is_err() {
        // The spare of a restored container must stay, so this bypasses the endpoint.
        let _ = engine
            .json(ApiRequest::delete(format!("/containers/{id}")))
            .await;
    }
    completed.map(|()| id.to_owned())
}
