//! The calls that concern the images of all engines: the list, removal and pruning.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use arpanet_core::NodeAddr;
use serde_json::{Value, json};

use super::local::{TAGS_PATH, tags_of};
use super::lookup::{require, resolve};
use super::tags::{Tag, Tagging};
use crate::context::Context;
use crate::engine::Engine;
use crate::error::ApiResult;
use crate::json::{Json, add_report};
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
    let mut images = BTreeMap::<String, Value>::new();
    for (engine, list) in lists.found {
        for image in list.into_items() {
            let names = tags_of(&image);
            if names.is_empty() {
                let id = image["Id"].text().to_owned();
                images.entry(id).or_insert_with(|| image.clone());
            }
            for name in names {
                let Some(tagging) = tags.current(engine.node, &name) else {
                    continue;
                };
                let listed = images.entry(tagging.id.clone()).or_insert(Value::Null);
                let mut names = tags_of(listed);
                if names.is_empty() {
                    *listed = image.clone();
                    *listed.field_mut("Id") = tagging.id.clone().into();
                }
                names.extend((!names.contains(&name)).then_some(name));
                *listed.field_mut("RepoTags") = names.into();
            }
        }
    }
    let mut images = Vec::from_iter(images.into_values());
    images.sort_by_key(|image| Reverse(image["Created"].as_i64()));
    Ok(response::ok(&images.into()))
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
    for engine in &image.outdated {
        add_report(&mut report, untag(engine, name).await?);
    }
    let is_id = !image.is_portable() && !name.contains('@');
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
