//! Decides which nodes can get an image for a container, and in which variant.

use std::time::Duration;

use arpanet_core::NodeAddr;
use tokio::time::Instant;

use super::local::LocalImage;
use super::lookup::ClusterImage;
use crate::error::{ApiError, ApiResult};
use crate::nodes::Node;

/// After failures that have taken this long, the nodes that have the image are tried first.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// The parameter `platform` of a creation.
#[derive(Debug)]
pub(super) struct Platform {
    text: String,
    architecture: String,
}

impl Platform {
    /// Returns `None` unless the text names an architecture.
    fn parse(text: &str) -> Option<Self> {
        let lowercase = text.to_ascii_lowercase();
        let architecture = match lowercase.split('/').nth(1).unwrap_or(&lowercase) {
            "" | "linux" => return None,
            "x86_64" | "x86-64" => "amd64",
            "aarch64" => "arm64",
            "armhf" | "armel" => "arm",
            "i386" => "386",
            other => other,
        };
        Some(Self {
            text: text.to_owned(),
            architecture: architecture.to_owned(),
        })
    }
}

/// The attempts to create one container.
#[derive(Debug, Default)]
pub(super) struct Attempts {
    /// The nodes that could not get the image.
    failures: Vec<(NodeAddr, ApiError)>,
    /// Whether the current attempt has chosen a node.
    is_placed: bool,
    /// Whether the failures have exceeded [`RETRY_TIMEOUT`].
    is_slow: bool,
    /// Whether no node has fitted, so that those count that need emulation or further time.
    is_last_resort: bool,
}

impl Attempts {
    pub(super) fn start(&mut self) {
        self.is_placed = true;
    }

    pub(super) fn fail(&mut self, node: NodeAddr, error: &ApiError) {
        if !self.has_failed(node) {
            self.failures.push((node, error.clone()));
        }
    }

    fn has_failed(&self, node: NodeAddr) -> bool {
        self.failures.iter().any(|it| it.0 == node)
    }
}

impl ClusterImage {
    /// Applies the parameter `platform` of a creation, which can be empty.
    ///
    /// # Errors
    /// 404 if no node has that variant. Clients then pull it.
    pub(crate) fn request_platform(&mut self, text: &str) -> ApiResult<()> {
        self.platform = Platform::parse(text);
        match &self.platform {
            Some(platform) if !self.is_present_for(&platform.architecture) => {
                Err(ApiError::not_found(format!(
                    "image with reference {} was found but does not match the specified platform: wanted {text}, actual: linux/{}",
                    self.name,
                    self.architecture()
                )))
            }
            _ => Ok(()),
        }
    }

    /// Returns why a node cannot get the image, as the end of a sentence about the node.
    pub(crate) fn obstacle(&self, node: &Node) -> Option<String> {
        let (attempts, native) = (self.attempts.lock(), &node.info()?.architecture);
        let wanted = self.variant_for(native);
        let can_emulate = attempts.is_last_resort && self.platform.is_some();
        if attempts.has_failed(node.address) {
            Some("could not get the image".to_owned())
        } else if self.copy_on(node.address, wanted).is_some() {
            None
        } else if wanted != native && !can_emulate {
            Some(format!("has the architecture {native}, not {wanted}"))
        } else {
            (attempts.is_slow && !attempts.is_last_resort)
                .then(|| "does not have the image".to_owned())
        }
    }

    /// Repeats an attempt to place and create a container while its node cannot get the image. That node then has an
    /// [obstacle](Self::obstacle).
    ///
    /// # Errors
    /// If no node is left, the error of the first one.
    pub(crate) async fn try_nodes<T, F>(&self, attempt: impl Fn() -> F) -> ApiResult<T>
    where
        F: Future<Output = ApiResult<T>>,
    {
        let (started, mut failures) = (Instant::now(), 0);
        loop {
            let error = match attempt().await {
                Err(error) => error,
                created => return created,
            };
            let mut attempts = self.attempts.lock();
            let is_placed = std::mem::take(&mut attempts.is_placed);
            if attempts.failures.len() > failures {
                tracing::warn!(%error, "a node could not get an image");
                failures = attempts.failures.len();
                attempts.is_slow = started.elapsed() > RETRY_TIMEOUT;
            } else if is_placed {
                return Err(error);
            } else if !attempts.is_last_resort && (attempts.is_slow || self.platform.is_some()) {
                attempts.is_last_resort = true;
            } else {
                return Err(attempts.failures.first().map_or(error, |it| it.1.clone()));
            }
        }
    }

    /// Returns the architecture of the variant that a node with this one gets.
    pub(super) fn variant_for<'a>(&'a self, native: &'a str) -> &'a str {
        let is_listed = self.latest.origin().and_then(|origin| {
            origin.variants().next()?;
            Some(origin.variants().any(|it| it.0 == native))
        });
        // The classic store does not list the other variants.
        let can_pull = is_listed != Some(false) && !self.registry_digests().is_empty();
        match &self.platform {
            Some(platform) => &platform.architecture,
            None if self.is_present_for(native) || can_pull && self.is_portable() => native,
            None => self.architecture(),
        }
    }

    /// Returns the parameter `platform` for a pull. Without one, an engine selects its own variant.
    pub(super) fn platform_text(&self) -> &str {
        self.platform.as_ref().map_or("", |it| &it.text)
    }

    /// Returns the image of a node, if it fits. As on one engine, a variant that a user has pulled there fits unless another one is requested.
    pub(super) fn copy_on(&self, node: NodeAddr, architecture: &str) -> Option<&LocalImage> {
        let (_, local) = self.copies.iter().find(|it| it.0.node == node)?;
        let fits = local.has(architecture) || self.platform.is_none() && !local.is_inherited;
        fits.then_some(local)
    }

    fn is_present_for(&self, architecture: &str) -> bool {
        self.copies.iter().any(|it| it.1.has(architecture))
    }

    /// Whether the image is known to have a variant for an architecture.
    pub(super) fn is_built_for(&self, architecture: &str) -> bool {
        let mut listed = self
            .latest
            .origin()
            .into_iter()
            .flat_map(|it| it.variants());
        listed.any(|it| it.0 == architecture)
            || (self.copies.iter()).any(|it| it.1.content.architecture == architecture)
    }
}

#[cfg(test)]
mod tests;
