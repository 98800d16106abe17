//! Pulls and inspects images.

mod defaults;
mod pull_error;
mod pull_events;
mod pull_request;

pub(crate) use self::defaults::{
    DefaultsCache, ImageDefaults, inspect_defaults, inspect_defaults_by_name,
};

use arpanet_core::runtime::{PullPolicy, PullReporter, PullRequest, PulledImage};
use arpanet_core::{ErrorKind, Result};
use bollard::models::ImageInspect;

use crate::client::EngineClient;
use crate::error::{backend_error, if_found};

/// Pulls an image as its pull policy requires.
pub(crate) async fn pull(
    client: &EngineClient,
    request: &PullRequest,
    reporter: &PullReporter,
) -> Result<PulledImage> {
    let image = &request.image;
    let previous_id = find_image_id(client, image).await?;
    match (&previous_id, request.policy) {
        (Some(id), PullPolicy::Missing | PullPolicy::Never) => {
            return Ok(PulledImage::new(image, id, false));
        }
        (None, PullPolicy::Never) => {
            let message = format!("the image {image} is missing, and its pull policy is never");
            let hint = "pull it first, or use the pull policy missing; docker load and docker import work without a registry";
            return Err(backend_error(ErrorKind::NotFound, message).with_hint(hint));
        }
        _ => {}
    }
    pull_request::pull(client, request, reporter).await?;
    match find_image_id(client, image).await? {
        Some(id) => {
            let is_new = previous_id.as_ref() != Some(&id);
            Ok(PulledImage::new(image, id, is_new))
        }
        None => {
            let message = format!("the image {image} was removed by another client after the pull");
            Err(backend_error(ErrorKind::Conflict, message))
        }
    }
}

/// Returns the id of a local image.
pub(crate) async fn find_image_id(client: &EngineClient, image: &str) -> Result<Option<String>> {
    let uri = format!("/images/{image}/json");
    Ok(if_found(client.get_json::<ImageInspect>(&uri).await)?
        .map(|image| image.id.unwrap_or_default()))
}
