//! Simulated images: those on the hosts, and a registry that all hosts share.

use super::runtime::MemoryRuntime;
use arpanet_core::runtime::{
    PullPhase, PullPolicy, PullProgress, PullReporter, PullRequest, PulledImage,
    RegistryCredentials,
};
use arpanet_core::{Error, ErrorKind, Result};

/// The layers of each image.
const LAYERS: [&str; 2] = ["layer-1", "layer-2"];

/// Sizes of a layer and of a progress step.
const LAYER_BYTES: u64 = 1 << 20;
const CHUNK_BYTES: u64 = LAYER_BYTES / 4;

/// User name and password for images that start with `private/`.
const REGISTRY_USER: (&str, &str) = ("reader", "secret");

/// Returns the registry's response to a request.
fn authorize(image: &str, credentials: Option<&RegistryCredentials>) -> Result<()> {
    if image.starts_with("nonexistent") {
        let message = format!("the image {image} does not exist");
        return Err(Error::new(ErrorKind::NotFound, message));
    }
    let known = match credentials {
        Some(RegistryCredentials::Password { username, password }) => {
            (username.as_str(), password.as_str()) == REGISTRY_USER
        }
        _ => false,
    };
    if image.starts_with("private/") && !known {
        let message = format!("the registry requires credentials for {image}");
        return Err(Error::new(ErrorKind::Unauthenticated, message));
    }
    Ok(())
}

impl MemoryRuntime {
    fn has_image(&self, image: &str) -> Result<bool> {
        self.with_engine("pull", |state, host| {
            Ok(state.hosts[host].engine.images.contains(image))
        })
    }

    /// Pulls an image.
    pub(super) async fn fetch(
        &self,
        request: &PullRequest,
        reporter: &PullReporter,
    ) -> Result<PulledImage> {
        let image = &request.image;
        let id = format!("memory:{image}");
        tokio::task::yield_now().await;
        let is_present = self.has_image(image)?;
        match request.policy {
            PullPolicy::Missing | PullPolicy::Never if is_present => {
                return Ok(PulledImage::new(image, id, false));
            }
            PullPolicy::Never => {
                let message = format!("the image {image} is missing, and the policy is never");
                return Err(Error::new(ErrorKind::NotFound, message));
            }
            _ => authorize(image, request.credentials.as_ref())?,
        }
        for layer in LAYERS {
            if is_present {
                reporter.report(PullProgress::new(layer, PullPhase::Present));
                continue;
            }
            for received in (0..=LAYER_BYTES).step_by(CHUNK_BYTES as usize) {
                let progress = PullProgress::new(layer, PullPhase::Downloading);
                reporter.report(progress.bytes(received, Some(LAYER_BYTES)));
                tokio::task::yield_now().await;
                // Fails if the host was powered off.
                self.has_image(image)?;
            }
            reporter.report(PullProgress::new(layer, PullPhase::Done));
        }
        self.with_engine("pull", |state, host| {
            let is_new = state.hosts[host].engine.images.insert(image.clone());
            Ok(PulledImage::new(image, id, is_new))
        })
    }
}
