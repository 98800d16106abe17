//! Decides which image a name means in the cluster.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use arpanet_core::NodeAddr;
use parking_lot::Mutex;
use serde_json::Value;

use super::local::{INSPECT_PATH, LocalImage};
use super::tags::{is_digest, normalize};
use super::targets::{Attempts, Platform};
use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::json::Json;
use crate::request::ApiRequest;

/// The image that a name means in the cluster.
#[derive(Debug)]
pub(crate) struct ClusterImage {
    /// The normalized tag or digest, or else the id.
    pub(super) name: String,
    /// The image on a node with the latest tagging.
    pub(super) latest: LocalImage,
    /// The engines on which the name means this image, the entry node's first. There is at least one.
    pub(super) copies: Vec<(Engine, LocalImage)>,
    /// The engines on which the tag means an earlier image.
    pub(super) outdated: Vec<Engine>,
    /// The nodes that have not responded.
    pub(crate) unreachable: BTreeSet<NodeAddr>,
    pub(super) platform: Option<Platform>,
    pub(super) attempts: Mutex<Attempts>,
}

impl ClusterImage {
    /// The CPU architecture, in Go's spelling.
    pub(crate) fn architecture(&self) -> &str {
        &self.latest.content.architecture
    }

    /// Returns the paths that get anonymous volumes, as the keys of an object.
    pub(crate) fn volumes(&self) -> &Value {
        &self.latest.content.settings["Volumes"]
    }

    /// Whether it has a label, or can have it because no engine has reported its settings.
    pub(crate) fn has_label(&self, name: &str) -> bool {
        !self.latest.content.is_known() || self.latest.content.settings["Labels"][name].is_string()
    }

    /// Whether other nodes can get it by this name. An id would be another one on the target.
    pub(crate) fn is_portable(&self) -> bool {
        self.latest.tagged.is_some() || is_digest(&self.name)
    }

    /// The nodes that have the image, possibly with [another id](Self::rename_for).
    pub(crate) fn holders(&self) -> BTreeSet<NodeAddr> {
        self.copies.iter().map(|(engine, _)| engine.node).collect()
    }

    /// Returns the body of a creation for a node. If it names the image by its id, the node can have another one.
    pub(crate) fn rename_for(&self, node: NodeAddr, body: &Value) -> Value {
        let (mut body, mut copies) = (body.clone(), self.copies.iter());
        if let Some((_, local)) = copies.find(|it| it.0.node == node && it.1.is_alias) {
            *body.field_mut("Image") = local.local_id.clone().into();
        }
        body
    }

    /// Whether the engine of a node understands the name as this image.
    pub(crate) fn is_on(&self, node: NodeAddr) -> bool {
        (self.copies.iter()).any(|(engine, image)| engine.node == node && !image.is_alias)
    }

    /// Returns the engine that answers questions about the image, or about its variant for an architecture.
    ///
    /// Only the original has its history and registry digests for certain.
    pub(super) fn source(&self, architecture: &str) -> (&Engine, &LocalImage) {
        let best = self.copies.iter().rev().max_by_key(|(_, image)| {
            let has_variant = architecture.is_empty() || image.has(architecture);
            (has_variant, image.local_id == self.latest.id)
        });
        let (engine, image) = best.unwrap_or(&self.copies[0]);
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
    for (_, image) in found.iter_mut().filter(|_| is_digest(name)) {
        // Nodes of earlier versions report a digest in the containerd store as a tag.
        image.tagged = None;
    }
    // The result must not depend on the entry node.
    let latest = found.iter().max_by_key(|(engine, image)| {
        let (has_origin, has_digest) =
            (image.origin().is_some(), !image.registry_digests.is_empty());
        let is_original = (
            has_origin && !image.is_inherited,
            has_origin,
            image.local_id == image.id,
        );
        (
            image.tagging(),
            is_original,
            has_digest,
            Reverse(engine.node),
        )
    });
    let Some((_, mut latest)) = latest.cloned() else {
        return Ok(None);
    };
    let name = match latest.tagging() {
        Some(tagging) => {
            context.images.tags.witness(&tagging);
            normalize(name)
        }
        None if is_digest(name) => normalize(name),
        None => name.to_owned(),
    };
    let (copies, others): (Vec<_>, _) = found.into_iter().partition(|it| is_same(&it.1, &latest));
    let known = copies.iter().find(|it| it.1.content.is_known());
    if let Some((_, copy)) = known.filter(|_| !latest.content.is_known()) {
        latest.content.clone_from(&copy.content);
    }
    let outdated = others.into_iter().filter(|it| it.1.tagged.is_some());
    Ok(Some(ClusterImage {
        name,
        unreachable,
        copies,
        outdated: outdated.map(|(engine, _)| engine).collect(),
        latest,
        platform: None,
        attempts: Mutex::default(),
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
        || image.content.is_known() && image.content == other.content
        || digests.any(|digest| other.registry_digests.contains(digest))
}
