//! Creates the successor of a container from its recipe, on this node.

use std::path::{Path, PathBuf};

use arpanet_core::label;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::recipe::Recipe;
use super::{homes, uploads};
use crate::containers::OriginalRequest;
use crate::context::Context;
use crate::error::ApiResult;
use crate::json::Json;
use crate::replacement::{Generation, addresses};
use crate::request::ApiRequest;
use crate::{files, labels, mounts, networks};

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
    let named = ApiRequest::get(format!("/images/{}/json", body["Image"].text()));
    if !engine
        .json(named)
        .await
        .is_ok_and(|it| it["Id"] == *recipe.image)
    {
        let name = std::mem::replace(&mut body["Image"], recipe.image.as_str().into());
        original.image.get_or_insert_with(|| name.text().to_owned());
    }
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
    let created = apply(context, &name, body, &recipe).await;
    if let Some(files) = &files {
        files::settle(engine, files).await;
    }
    created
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
    recipe: &Recipe,
) -> ApiResult<String> {
    let (networks, all_uploads) = (&recipe.networks, &recipe.uploads);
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
    let remove = |reference: &str| {
        ApiRequest::delete(format!("/containers/{reference}")).param("v", recipe.volumes.is_empty())
    };
    // An interrupted attempt can have left one.
    let _ = engine.json(remove(name)).await;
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
        for upload in all_uploads {
            upload.apply(engine, id).await?;
        }
        match all_uploads.is_empty() {
            true => Ok(()),
            false => uploads::save(context, id, all_uploads).await,
        }
    };
    let completed = complete.await;
    if completed.is_err() {
        let _ = engine.json(remove(id)).await;
    }
    completed.map(|()| id.to_owned())
}
