//! Lists, removes and prunes the images of all engines.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use futures_util::future::join_all;
use itertools::Itertools;
use serde_json::{Value, json};

use crate::docker::{Json, add_report};
use crate::error::Result;
use crate::images::local::{tags_of, untag};
use crate::images::lookup::ClusterTags;
use crate::images::origin::identify_on;
use crate::images::{ImageCatalog, ImageCopy, require, resolve};
use crate::transport::requests::ReleaseKeepers;
use crate::transport::{Engine, Request, Response, Selection, response};

/// Lists each image once, without the tags that are outdated.
pub(super) async fn list(catalog: &ImageCatalog, request: Request) -> Result<Response> {
    let nodes = catalog.site.nodes();
    let (answers, tags) = tokio::try_join!(nodes.ask_all(&request), ClusterTags::read(catalog))?;
    let mut found = answers.found;
    found.sort_by_key(|(engine, _)| engine.node != catalog.site.local.node);
    let found = found.into_iter();
    let lists = found.map(|(engine, list)| entries(engine, list, &tags, &request));
    let mut images = BTreeMap::<String, Value>::new();
    for (name, image) in join_all(Vec::from_iter(lists)).await.into_iter().flatten() {
        let id = image["Id"].text().to_owned();
        let listed = images.entry(id).or_insert(Value::Null);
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

/// Returns an engine's images as pairs of a name and an image, with the identities that clients
/// know. An image appears once for each current tag. An image without tags appears once, with an
/// empty name.
async fn entries(
    engine: Engine,
    list: Value,
    tags: &ClusterTags,
    request: &Request,
) -> Vec<(String, Value)> {
    let mut entries = Vec::new();
    for image in list.into_items() {
        let mut names = tags_of(&image);
        names.extend(names.is_empty().then(String::new));
        names.retain(|name| name.is_empty() || tags.current(engine.node, name).is_some());
        entries.extend(names.into_iter().map(|name| (name, image.clone())));
    }
    let name_and_id = |(name, image): &(String, Value)| (name.clone(), image["Id"].text().into());
    let names = entries.iter().map(name_and_id).collect();
    let mut identities = identify_on(&engine, names).await.into_iter();
    for (name, image) in &mut entries {
        let origin = identities.next().and_then(|identity| identity.origin);
        // Clients remove dangling images by id. A dangling copy therefore keeps its local id if the
        // original's id belongs to a tagged image.
        if let Some(origin) = origin.filter(|origin| !name.is_empty() || !tags.has_id(&origin.id)) {
            origin.describe(image, request);
        }
        if let Some(tagging) = tags.current(engine.node, name) {
            *image.field_mut("Id") = tagging.id.clone().into();
        }
    }
    entries
}

/// Whether keepers are the only containers with an image.
async fn is_only_kept(engine: &Engine, id: &str) -> bool {
    let mut users = engine.containers(Selection::All).await.unwrap_or_default();
    users.retain(|listed| listed.image_id() == id);
    !users.is_empty() && users.iter().all(|listed| listed.is_keeper())
}

/// Removes an image or a tag from all engines.
///
/// If the removal fails halfway, the tag must not fall back to an earlier image. Outdated tags are
/// therefore removed first.
pub(super) async fn remove(
    catalog: &ImageCatalog,
    name: &str,
    request: Request,
) -> Result<Response> {
    let (image, mut report) = (require(catalog, name).await?, json!([]));
    let _ = catalog.site.nodes().ask_each(ReleaseKeepers::with()).await;
    for engine in &image.outdated {
        add_report(&mut report, untag(engine, name).await?);
    }
    let is_id = !image.is_portable();
    for tag in image.latest.tags.iter().filter(|_| is_id) {
        let tagged = resolve(catalog, tag).await?;
        let Some(tagged) = tagged.filter(|tagged| tagged.latest.id == image.latest.id) else {
            continue;
        };
        let engines = tagged.copies.iter().map(|copy| &copy.engine);
        for engine in engines.chain(&tagged.outdated) {
            if !image.holders().contains(&engine.node) {
                add_report(&mut report, untag(engine, tag).await?);
            }
        }
    }
    // The removal fails on a node whose containers use the image. The entry node comes last, so
    // that it keeps the image in that case.
    for ImageCopy { engine, local } in image.copies.iter().rev() {
        let mut request = request.head();
        if local.is_alias {
            request.path = format!("/images/{}", local.local_id);
        }
        let removed = match engine.json(request).await {
            // On one engine, only a container that the client can see would prevent this.
            Err(error) if error.is_conflict() && is_only_kept(engine, &local.local_id).await => {
                match is_id {
                    false => untag(engine, name).await?,
                    true => {
                        return Err(error.with_hint(
                            "the cluster keeps this image for a rollback or a failover",
                        ));
                    }
                }
            }
            removed => removed?,
        };
        add_report(&mut report, removed);
    }
    Ok(response::ok(
        &report.into_items().into_iter().unique().collect(),
    ))
}

/// Prunes the images of all engines.
///
/// An image whose tag is outdated counts as dangling. Only its engine could apply other filters to
/// it, so it is untagged only if there is no filter besides `dangling`.
pub(super) async fn prune(catalog: &ImageCatalog, request: Request) -> Result<Response> {
    let (nodes, mut deleted) = (catalog.site.nodes(), Value::Null);
    let _ = catalog.site.nodes().ask_each(ReleaseKeepers::with()).await;
    if request.query.filters().has_only(&["dangling"]) {
        let tags = ClusterTags::read(catalog).await?;
        for engine in nodes.engines() {
            for name in tags.superseded(engine.node) {
                if (resolve(catalog, name).await?).is_some_and(|image| !image.is_on(engine.node)) {
                    add_report(&mut deleted, untag(engine, name).await?);
                }
            }
        }
    }
    let mut report = nodes.ask_all(&request).await?.total();
    add_report(report.field_mut("ImagesDeleted"), deleted);
    Ok(response::ok(&report))
}
