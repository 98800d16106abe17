//! Keeps the images of existing containers through a build.
//!
//! With the containerd store, a build that reuses a tag deletes the earlier image, although containers still use it. Those could then
//! neither move nor fail over. So their images get a second tag during each build. An engine keeps an image that is in use if a client
//! removes its last tag.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::local::{tags_of, untag};
use super::{ImageCatalog, store};
use crate::docker::Json;
use crate::error::Result;
use crate::transport::{Engine, Request, Selection};

/// The start of the second tag. The id of the image follows.
pub(crate) const PREFIX: &str = "arpanet2-held:";
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Holds the images until all results of this function are dropped. A failure is only logged, because the build works nevertheless.
pub(crate) async fn hold(catalog: &Arc<ImageCatalog>) -> Arc<()> {
    let builds = catalog.builds.lock().await;
    let tagged = tag_used_images(&catalog.site.local).await;
    if let Err(error) = &tagged {
        tracing::warn!(%error, "could not keep the images of containers through a build");
    }
    if tagged != Ok(false) {
        catalog.site.spawn(release(Arc::clone(catalog)));
    }
    Arc::clone(&builds)
}

/// Returns false if the engine needs no second tags.
async fn tag_used_images(engine: &Engine) -> Result<bool> {
    if !store::is_containerd(&engine.get("/info").await?) {
        return Ok(false);
    }
    let used = used_images(engine).await?;
    for image in engine.get("/images/json").await?.items() {
        let id = image["Id"].text();
        let tag = format!("{PREFIX}{:.12}", id.trim_start_matches("sha256:"));
        let is_held = image["RepoTags"].texts().any(|own| own == tag);
        if used.contains(id) && !is_held && !tags_of(image).is_empty() {
            let request = Request::post(format!("/images/{id}/tag"));
            engine.json(request.param("repo", tag)).await?;
        }
    }
    Ok(true)
}

/// Returns the ids of the images that the containers of an engine run or mount, also stopped ones and keepers.
pub(crate) async fn used_images(engine: &Engine) -> Result<BTreeSet<String>> {
    let containers = engine.containers(Selection::All).await?;
    let mut used = BTreeSet::new();
    for container in &containers {
        used.insert(container.image_id().to_owned());
        for name in container.mounted_images() {
            used.extend(engine.image_id(name).await);
        }
    }
    Ok(used)
}

/// Removes the second tags as soon as no build runs, also those that an earlier agent has left.
pub(super) async fn release(catalog: Arc<ImageCatalog>) {
    let engine = &catalog.site.local;
    loop {
        let builds = catalog.builds.lock().await;
        if Arc::strong_count(&builds) == 1
            && let Ok(images) = engine.get("/images/json").await
        {
            let images = images.items().iter();
            let tags = images.flat_map(|image| image["RepoTags"].texts());
            for tag in Vec::from_iter(tags.filter(|tag| tag.starts_with(PREFIX))) {
                let _ = untag(engine, tag).await;
            }
            return;
        }
        drop(builds);
        sleep(POLL_INTERVAL).await;
    }
}
