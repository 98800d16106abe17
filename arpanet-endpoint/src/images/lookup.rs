//! Decides which image a name means in the cluster.

use std::collections::BTreeSet;

use arpanet_core::NodeAddr;

use super::local::{INSPECT_PATH, LocalImage};
use super::tags::normalize;
use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::request::ApiRequest;

/// The image that a name means in the cluster.
#[derive(Debug)]
pub(crate) struct ClusterImage {
    /// The normalized tag, or else the id or digest.
    pub(super) name: String,
    /// The image on a node with the latest tagging.
    pub(super) latest: LocalImage,
    /// The engines on which the name means this image, the entry node's first. There is at least one.
    pub(super) copies: Vec<(Engine, LocalImage)>,
    /// The engines on which the tag means an earlier image.
    pub(super) outdated: Vec<Engine>,
    /// The nodes that have not responded.
    pub(crate) unreachable: BTreeSet<NodeAddr>,
}

impl ClusterImage {
    /// The CPU architecture, in Go's spelling.
    pub(crate) fn architecture(&self) -> &str {
        &self.latest.content.architecture
    }

    /// Returns the paths that get anonymous volumes, as the keys of an object.
    pub(crate) fn volumes(&self) -> &serde_json::Value {
        &self.latest.content.settings["Volumes"]
    }

    pub(crate) fn has_label(&self, name: &str) -> bool {
        self.latest.content.settings["Labels"][name].is_string()
    }

    /// Whether it can be copied. An id or a digest would be another one on the target.
    pub(crate) const fn is_portable(&self) -> bool {
        self.latest.tagged.is_some()
    }

    /// The nodes whose engines understand the name as this image.
    pub(crate) fn holders(&self) -> BTreeSet<NodeAddr> {
        let copies = self.copies.iter().filter(|(_, image)| !image.is_alias);
        copies.map(|(engine, _)| engine.node).collect()
    }

    pub(crate) fn is_on(&self, node: NodeAddr) -> bool {
        (self.copies.iter()).any(|(engine, image)| engine.node == node && !image.is_alias)
    }

    /// Returns the engine that answers questions about the image. Only the original has its history and registry digests for certain.
    pub(super) fn source(&self) -> (&Engine, &LocalImage) {
        let mut copies = self.copies.iter();
        let original = copies.find(|(_, image)| image.local_id == self.latest.id);
        let (engine, image) = original.unwrap_or(&self.copies[0]);
        (engine, image)
    }
}

/// Returns `None` if no reachable engine has the image.
pub(crate) async fn resolve(context: &Context, name: &str) -> ApiResult<Option<ClusterImage>> {
    let request = ApiRequest::get(INSPECT_PATH).param("name", name);
    let answers = context.nodes().ask_all(&request).await?;
    let unreachable = answers.unreachable.iter().map(|it| it.address).collect();
    let mut found = answers.typed::<LocalImage>();
    found.sort_by_key(|(engine, _)| engine.node != context.local.node);
    let images = found.iter().map(|(_, image)| image).rev();
    let latest = images.max_by_key(|image| (image.tagging(), image.local_id == image.id));
    let Some(latest) = latest.cloned() else {
        return Ok(None);
    };
    let name = match latest.tagging() {
        Some(tagging) => {
            context.images.tags.witness(&tagging);
            normalize(name)
        }
        None => name.to_owned(),
    };
    let (copies, others): (Vec<_>, _) = found.into_iter().partition(|it| is_same(&it.1, &latest));
    let outdated = others.into_iter().filter(|it| it.1.tagged.is_some());
    Ok(Some(ClusterImage {
        name,
        unreachable,
        copies,
        outdated: outdated.map(|(engine, _)| engine).collect(),
        latest,
    }))
}

/// # Errors
/// 404 if no reachable engine has the image.
pub(super) async fn require(context: &Context, name: &str) -> ApiResult<ClusterImage> {
    let missing = || ApiError::not_found(format!("No such image: {name}"));
    resolve(context, name).await?.ok_or_else(missing)
}

/// The variants of one image in a registry count as the same, so that nodes of several architectures can each pull theirs.
pub(super) fn is_same(image: &LocalImage, other: &LocalImage) -> bool {
    let mut digests = image.registry_digests.iter();
    image.id == other.id
        || image.content == other.content
        || digests.any(|digest| other.registry_digests.contains(digest))
}
