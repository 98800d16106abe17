//! Loads, lists and removes the images of the service API.

use std::collections::BTreeMap;

use arpanet_core::deployment::{ImageArchive, ImageStatus, UploadRequest};
use arpanet_core::runtime::validate_image_name;
use arpanet_core::{Error, ErrorKind, Result};
use futures_util::StreamExt;
use futures_util::future::join_all;

use super::{invalid, state};
use crate::images::local::{self, tags_of, untag};
use crate::images::lookup::ClusterTags;
use crate::images::resolve;
use crate::images::tags::{Upload, normalize, owner};
use crate::model::{DesiredStates, StoredRevision};
use crate::services::Services;
use crate::services::revisions::images::TAG_PREFIX;
use crate::transport::{Node, response};
use crate::volumes;

/// Returns a name with its tag.
fn parse_name(name: &str) -> Result<String> {
    validate_image_name(name)?;
    if name.contains('@') {
        let hint = "use a tag, as in shop.apps.internal/web:1";
        return Err(invalid(
            "the name of an uploaded image cannot have a digest",
            hint,
        ));
    }
    Ok(normalize(name))
}

pub(super) async fn load(
    services: &Services,
    request: &UploadRequest,
    mut archive: ImageArchive,
) -> Result<String> {
    let (catalog, name) = (&services.images, parse_name(&request.name)?);
    let (sender, body) = response::streamed_body();
    let feed = async move {
        while let Some(part) = archive.next().await
            && sender.send(part).await.is_ok()
        {}
        drop(sender);
        std::future::pending().await
    };
    let load = volumes::image_upload::load(catalog, &name, body);
    let id = tokio::select! { result = load => result?, never = feed => never };
    let local_id = local::inspect(catalog, &name).await?.local_id;
    let mut table = catalog.tags.lock().await;
    table
        .uploads
        .retain(|earlier| (&earlier.name, &earlier.id) != (&name, &id));
    table.uploads.extend(request.auto_remove.then(|| Upload {
        name,
        id: id.clone(),
        local_id,
        project: None,
    }));
    catalog.tags.store(&table).await;
    Ok(id)
}

/// Whether a revision has the image with this normalized name and this id.
pub(super) fn has_image(revision: &StoredRevision, name: &str, id: &str) -> bool {
    revision.image_id == id && normalize(&revision.image) == name
}

/// Returns the services that run an image, are about to run it, or can roll back to it.
pub(super) fn users(states: &DesiredStates, name: &str, id: &str) -> Vec<String> {
    let users = states
        .values()
        .filter(|state| state.kept_revisions().any(|own| has_image(own, name, id)));
    users.map(|state| state.name().clone()).collect()
}

pub(super) async fn list(services: &Services) -> Result<Vec<ImageStatus>> {
    let tags = ClusterTags::read(&services.images).await?;
    let nodes = services.site.nodes();
    let engines = Vec::from_iter(
        nodes
            .engines()
            .filter(|engine| tags.names_on(engine.node).next().is_some()),
    );
    let lists = join_all(Vec::from_iter(engines.iter().map(|engine| engine.images()))).await;
    let states = services.inventories.all_desired();
    let mut all = BTreeMap::<String, ImageStatus>::new();
    for (engine, list) in engines.into_iter().zip(lists) {
        let images = match list {
            Err(_)
                if nodes
                    .get(engine.node)
                    .is_none_or(Node::is_known_as_unreachable) =>
            {
                continue;
            }
            list => list?,
        };
        for image in images {
            for name in tags_of(&image)
                .into_iter()
                .filter(|name| !name.starts_with(TAG_PREFIX))
            {
                let Some(tagging) = tags.current(engine.node, &name) else {
                    continue;
                };
                let status = all.entry(name.clone()).or_default();
                status.bytes = status.bytes.max(image["Size"].as_u64().unwrap_or_default());
                status.nodes.push(engine.node);
                (status.project, status.services) =
                    (owner(&name), users(&states, &name, &tagging.id));
                (status.name, status.id) = (name, tagging.id.clone());
            }
        }
    }
    Ok(all.into_values().collect())
}

pub(super) async fn remove(services: &Services, name: &str) -> Result<()> {
    let name = parse_name(name)?;
    // An engine also accepts the id of an image, or the start of that.
    if let Some(image) = resolve(&services.images, &name)
        .await?
        .filter(|own| own.is_portable())
    {
        let users = users(&services.inventories.all_desired(), &name, &image.latest.id);
        if !users.is_empty() {
            let message = format!("the image {name} is in the history of {}", users.join(", "));
            let hint = "it leaves that after three further releases; the option auto_remove of an upload removes it then";
            return Err(Error::new(ErrorKind::Conflict, message).with_hint(hint));
        }
        for engine in image
            .copies
            .iter()
            .map(|copy| &copy.engine)
            .chain(&image.outdated)
        {
            untag(engine, &name).await?;
        }
    }
    match services.site.nodes().ping_all().await?.first() {
        Some(node) => Err(node
            .unreachable(&format!("a copy of the image {name} can be"))
            .into()),
        None => Ok(()),
    }
}

/// Removes the images of a project from all reachable nodes, unless it has a service.
pub(super) async fn release(services: &Services, project: &str) {
    if state::projects(&services.inventories).contains(project) {
        return;
    }
    let nodes = services.site.nodes();
    let Ok(tags) = ClusterTags::read(&services.images).await else {
        return;
    };
    for engine in nodes.engines() {
        for name in tags.names_on(engine.node) {
            if owner(name).as_deref() == Some(project) {
                let _ = untag(engine, name).await;
            }
        }
    }
}
