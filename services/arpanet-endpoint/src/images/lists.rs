//! The calls that concern the images of all engines: the list, removal and pruning.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use arpanet_core::NodeAddr;
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::local::{TAGS_PATH, tags_of};
use super::lookup::{require, resolve};
use super::origin::identify_on;
use super::tags::{Tag, Tagging};
use crate::context::Context;
use crate::engine::Engine;
use crate::error::ApiResult;
use crate::json::{Json, add_report};
use crate::pruning;
use crate::request::ApiRequest;
use crate::response::{self, Response};

/// The tags of all reachable engines.
#[derive(Debug)]
pub(super) struct ClusterTags(BTreeMap<NodeAddr, BTreeMap<String, Tag>>);

impl ClusterTags {
    pub(super) async fn read(context: &Context) -> ApiResult<Self> {
        let answers = context.nodes().ask_all(&ApiRequest::get(TAGS_PATH)).await?;
        let tags = answers.typed().into_iter();
        Ok(Self(tags.map(|(engine, it)| (engine.node, it)).collect()))
    }

    /// Returns the latest tagging, if the node has its image.
    fn current(&self, node: NodeAddr, name: &str) -> Option<&Tagging> {
        let tags = self.0.values().filter_map(|tags| tags.get(name));
        let latest = tags.map(|tag| &tag.tagging).max()?;
        (self.0.get(&node)?.get(name)?.tagging.id == latest.id).then_some(latest)
    }

    fn has_id(&self, id: &str) -> bool {
        let mut tags = self.0.values().flat_map(BTreeMap::values);
        tags.any(|tag| tag.tagging.id == id)
    }

    /// Returns the tags of a node for which another one has a later image. Its content can still be the same.
    pub(super) fn superseded(&self, node: NodeAddr) -> impl Iterator<Item = &String> {
        let names = self.0.get(&node).into_iter().flat_map(BTreeMap::keys);
        names.filter(move |name| self.current(node, name).is_none())
    }
}

/// Lists each image once, without the tags that are outdated.
pub(super) async fn list(context: &Context, request: ApiRequest) -> ApiResult<Response> {
    let nodes = context.nodes();
    let (mut lists, tags) = tokio::try_join!(nodes.ask_all(&request), ClusterTags::read(context))?;
    lists
        .found
        .sort_by_key(|it| it.0.node != context.local.node);
    let found = lists.found.into_iter();
    let lists = found.map(|(engine, list)| entries(engine, list, &tags, &request));
    let mut images = BTreeMap::<String, Value>::new();
    for (name, image) in join_all(Vec::from_iter(lists)).await.into_iter().flatten() {
        let listed = images
            .entry(image["Id"].text().to_owned())
            .or_insert(Value::Null);
        if listed.is_null() && name.is_empty() {
            *listed = image;
        } else if !name.is_empty() {
            let mut names = tags_of(listed);
            if names.is_empty() {
                *listed = image;
            }
            names.extend((!names.contains(&name)).then_some(name));
            *listed.field_mut("RepoTags") = names.into();
        }
    }
    let mut images = Vec::from_iter(images.into_values());
    images.sort_by_key(|image| Reverse(image["Created"].as_i64()));
    Ok(response::ok(&images.into()))
}

/// Returns an engine's images with the identities that clients know: once for each current tag, or once with an empty name.
async fn entries(
    engine: Engine,
    list: Value,
    tags: &ClusterTags,
    request: &ApiRequest,
) -> Vec<(String, Value)> {
    let mut entries = Vec::new();
    for image in list.into_items() {
        let mut names = tags_of(&image);
        names.extend(names.is_empty().then(String::new));
        names.retain(|name| name.is_empty() || tags.current(engine.node, name).is_some());
        entries.extend(names.into_iter().map(|name| (name, image.clone())));
    }
    let names = entries
        .iter()
        .map(|it| (it.0.clone(), it.1["Id"].text().to_owned()));
    let mut identities = identify_on(&engine, Vec::from_iter(names))
        .await
        .into_iter();
    for (name, image) in &mut entries {
        let origin = identities.next().and_then(|it| it.origin);
        // Clients remove dangling images by their ids, which must not mean an image with a tag.
        if let Some(origin) = origin.filter(|it| !name.is_empty() || !tags.has_id(&it.id)) {
            origin.describe(image, request);
        }
        if let Some(tagging) = tags.current(engine.node, name) {
            *image.field_mut("Id") = tagging.id.clone().into();
        }
    }
    entries
}

/// Removes a tag that no longer counts. Containers keep its image, as they do after a new build on their own engine.
async fn untag(engine: &Engine, name: &str) -> ApiResult<Value> {
    let request = ApiRequest::delete(format!("/images/{name}")).param("force", true);
    match engine.json(request).await {
        Err(error) if error.is_not_found() => Ok(Value::Null),
        result => result,
    }
}

/// Removes outdated images first, so that a failure cannot make the tag mean one of them.
pub(super) async fn remove(
    context: &Context,
    name: &str,
    request: ApiRequest,
) -> ApiResult<Response> {
    let (image, mut report) = (require(context, name).await?, json!([]));
    pruning::release_unneeded(context).await;
    for engine in &image.outdated {
        add_report(&mut report, untag(engine, name).await?);
    }
    let is_id = !image.is_portable();
    for tag in image.latest.tags.iter().filter(|_| is_id) {
        let tagged = resolve(context, tag).await?;
        let Some(tagged) = tagged.filter(|it| it.latest.id == image.latest.id) else {
            continue;
        };
        let engines = tagged.copies.iter().map(|it| &it.0);
        for engine in engines.chain(&tagged.outdated) {
            if !image.copies.iter().any(|it| it.0.node == engine.node) {
                add_report(&mut report, untag(engine, tag).await?);
            }
        }
    }
    // The entry node is last, so that it keeps an image that another node uses.
    for (engine, local) in image.copies.iter().rev() {
        let mut request = request.head();
        if local.is_alias {
            request.path = format!("/images/{}", local.local_id);
        }
        add_report(&mut report, engine.json(request).await?);
    }
    let mut items = Vec::new();
    for item in report.into_items() {
        items.extend((!items.contains(&item)).then_some(item));
    }
    Ok(response::ok(&items.into()))
}

/// An image whose tag is outdated counts as dangling. Only its engine could apply other filters to it.
pub(super) async fn prune(context: &Context, request: ApiRequest) -> ApiResult<Response> {
    let (nodes, mut deleted) = (context.nodes(), Value::Null);
    pruning::release_unneeded(context).await;
    if request.query.filters().has_only(&["dangling"]) {
        let tags = ClusterTags::read(context).await?;
        for engine in nodes.engines() {
            for name in tags.superseded(engine.node) {
                if (resolve(context, name).await?).is_some_and(|image| !image.is_on(engine.node)) {
                    add_report(&mut deleted, untag(engine, name).await?);
                }
            }
        }
    }
    let mut report = nodes.ask_all(&request).await?.total();
    add_report(report.field_mut("ImagesDeleted"), deleted);
    Ok(response::ok(&report))
}
