//! The labels and the environment that an image gives to its containers.
//!
//! An engine merges both into the configuration of a container, and does not record where an entry came from. A label can grant
//! privileges in the whole cluster. Therefore only entries count that differ from those of the image.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use arpanet_core::Result;
use arpanet_core::conventions::COMPOSE_PREFIX;
use arpanet_core::label::{self, WEAVE_CIDR};
use arpanet_core::runtime::validate_image_name;
use bollard::errors::Error as Failure;
use bollard::models::{ContainerInspectResponse, OciDescriptor};
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::timeout;

use crate::client::{EngineClient, QUERY_TIMEOUT};
use crate::error::if_found;

/// Maximum number of concurrent image inspections.
const MAX_CONCURRENT_INSPECTIONS: usize = 32;

/// Labels and variables of an image that would be settings of arpanet2 in a container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ImageDefaults {
    labels: BTreeMap<String, String>,
    /// The entries for `WEAVE_CIDR`: their values, or `None` for an entry without one.
    weave_cidr: Vec<Option<String>>,
}

impl ImageDefaults {
    /// Selects the relevant entries.
    pub(crate) fn new(
        labels: impl IntoIterator<Item = (String, String)>,
        env: impl IntoIterator<Item = String>,
    ) -> Self {
        let labels = labels.into_iter();
        let weave_cidr = env.into_iter().filter_map(|entry| {
            let (name, value) = match entry.split_once('=') {
                Some((name, value)) => (name, Some(value.to_owned())),
                None => (entry.as_str(), None),
            };
            // Podman removes white space in front of a name.
            (name.trim() == WEAVE_CIDR).then_some(value)
        });
        let is_read = |name: &str| {
            label::is_for_runtime(name)
                || label::is_for_endpoint(name)
                || name.starts_with(COMPOSE_PREFIX)
        };
        Self {
            labels: labels.filter(|(name, _)| is_read(name)).collect(),
            weave_cidr: weave_cidr.collect(),
        }
    }

    /// Whether a container can have this label from the image.
    pub(crate) fn sets_label(&self, name: &str, value: &str) -> bool {
        label::is_inherited(value, self.labels.get(name).map(String::as_str))
    }

    /// Adds an empty value for each of these labels that a new container would inherit. The cluster endpoint and Compose would obey them.
    pub(crate) fn override_labels(&self, labels: &mut HashMap<String, String>) {
        for name in self.labels.keys() {
            labels.entry(name.clone()).or_default();
        }
    }

    /// Whether a container can have this value of `WEAVE_CIDR` from the image. An entry without a value stands for the engine's
    /// own variable, which can have any value.
    pub(crate) fn sets_weave_cidr(&self, value: &str) -> bool {
        let mut values = self.weave_cidr.iter();
        values.any(|image_value| {
            image_value
                .as_deref()
                .is_none_or(|image_value| image_value == value)
        })
    }
}

/// Identifies the image of a container: its id, and the digest of the platform's manifest if the image has several.
type ImageKey = (String, Option<String>);

/// Cache of image defaults. An image never changes; only its tags do.
#[derive(Debug)]
pub(crate) struct DefaultsCache {
    images: Mutex<HashMap<ImageKey, Arc<OnceCell<ImageDefaults>>>>,
    permits: Semaphore,
}

impl Default for DefaultsCache {
    fn default() -> Self {
        Self {
            images: Mutex::default(),
            permits: Semaphore::new(MAX_CONCURRENT_INSPECTIONS),
        }
    }
}

impl DefaultsCache {
    /// Returns the defaults of a container's image; see [`inspect_defaults`]. Concurrent calls for one image share a request. A
    /// call takes at most 10 s.
    pub(crate) async fn get(
        &self,
        client: &EngineClient,
        container: &ContainerInspectResponse,
    ) -> Result<Option<ImageDefaults>> {
        let manifest = container.image_manifest_descriptor.as_ref();
        let digest = manifest.and_then(|manifest| manifest.digest.clone());
        let key = (container.image.clone().unwrap_or_default(), digest);
        let image = Arc::clone(self.images.lock().entry(key).or_default());
        let defaults = image.get_or_try_init(|| async {
            let _slot = self.permits.acquire().await;
            let inspected = inspect_defaults(client, container).await.map_err(Some)?;
            inspected.ok_or(None)
        });
        match timeout(QUERY_TIMEOUT, defaults).await {
            Ok(Ok(defaults)) => Ok(Some(defaults.clone())),
            Ok(Err(None)) => Ok(None),
            Ok(Err(Some(error))) => Err(error),
            Err(_) => Err(client.map_error(Failure::RequestTimeoutError)),
        }
    }

    /// Removes images that are not in use.
    pub(crate) fn retain(&self, is_used: impl Fn(&str) -> bool) {
        self.images.lock().retain(|(image, _), _| is_used(image));
    }
}

/// Reads the defaults of the image that a container was created from. Returns `None` if the image was removed, or if the
/// response is invalid or about another platform.
///
/// # Errors
/// Any failure except `NotFound`: the image may exist, and a retry may succeed.
pub(crate) async fn inspect_defaults(
    client: &EngineClient,
    container: &ContainerInspectResponse,
) -> Result<Option<ImageDefaults>> {
    let image = container.image.as_deref().unwrap_or_default();
    if validate_image_name(image).is_err() {
        return Ok(None);
    }
    let manifest = container.image_manifest_descriptor.as_ref();
    let body = if_found(client.get(&uri(image, manifest)).await)?;
    Ok(body.and_then(|body| parse(&body, manifest)))
}

/// Reads the defaults that a new container of this image would have. Returns `None` if they are unknown.
pub(crate) async fn inspect_defaults_by_name(
    client: &EngineClient,
    name: &str,
) -> Option<ImageDefaults> {
    validate_image_name(name).ok()?;
    let body = client.get(&uri(name, None)).await.ok()?;
    parse(&body, None)
}

/// Returns the request path for an image, or for a single platform of it.
fn uri(image: &str, manifest: Option<&OciDescriptor>) -> String {
    let platform = manifest.and_then(|manifest| manifest.platform.as_ref());
    let platform = platform.and_then(|platform| serde_json::to_string(platform).ok());
    let encode = |text: String| -> String {
        let bytes = text.bytes();
        bytes.map(|byte| format!("%{byte:02X}")).collect()
    };
    match platform.map(encode) {
        Some(platform) => format!("/images/{image}/json?platform={platform}"),
        None => format!("/images/{image}/json"),
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ImageInspection {
    descriptor: Option<OciDescriptor>,
    architecture: Option<String>,
    config: Option<ImageConfig>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ImageConfig {
    labels: Option<HashMap<String, String>>,
    env: Option<Vec<String>>,
}

/// Parses the response to an inspection. If the manifest of the container is known, the response has to be about the same one,
/// because labels can differ between platforms.
///
/// Docker 29.2 and later respond with an empty configuration if the containerd store has lost the image's own. It lacks the
/// architecture, which is a required field.
fn parse(body: &[u8], manifest: Option<&OciDescriptor>) -> Option<ImageDefaults> {
    let inspected: ImageInspection = serde_json::from_slice(body).ok()?;
    if let Some(manifest) = manifest {
        let digest = inspected.descriptor?.digest;
        if digest.is_none() || digest != manifest.digest {
            return None;
        }
    }
    inspected.architecture.filter(|name| !name.is_empty())?;
    let config = inspected.config?;
    Some(ImageDefaults::new(
        config.labels.unwrap_or_default(),
        config.env.unwrap_or_default(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_all_spellings_of_a_variable() {
        let defaults = |entry: &str| ImageDefaults::new([], [entry.to_owned()]);
        for (entry, expected) in [
            ("WEAVE_CIDR=10.3.0.9/8", true),
            ("\t WEAVE_CIDR=10.3.0.9/8", true),
            ("WEAVE_CIDR", true),
            ("WEAVE_CIDR=none", false),
            ("MY_WEAVE_CIDR=10.3.0.9/8", false),
        ] {
            let sets = defaults(entry).sets_weave_cidr("10.3.0.9/8");
            assert_eq!(sets, expected, "{entry}");
        }
    }

    #[test]
    fn ignores_a_response_about_another_manifest() {
        let of = |digest: &str| OciDescriptor {
            digest: Some(digest.to_owned()),
            ..OciDescriptor::default()
        };
        let body = br#"{"Descriptor": {"digest": "sha256:aa"}, "Architecture": "amd64", "Config": {"Labels": null}}"#;
        assert_eq!(
            parse(body, Some(&of("sha256:aa"))),
            Some(ImageDefaults::default())
        );
        assert_eq!(parse(body, Some(&of("sha256:bb"))), None);
        assert_eq!(parse(body, None), Some(ImageDefaults::default()));
        let without_digest = br#"{"Architecture": "amd64", "Config": {}}"#;
        assert_eq!(parse(without_digest, Some(&of("sha256:aa"))), None);
        assert_eq!(parse(br#"{"message": "no"}"#, None), None);
    }

    #[test]
    fn ignores_a_response_without_the_image_configuration() {
        for architecture in ["", r#""Architecture": "","#] {
            let body = format!(r#"{{"Id": "sha256:aa", {architecture} "Config": {{}}}}"#);
            assert_eq!(parse(body.as_bytes(), None), None, "{body}");
        }
    }

    #[test]
    fn requests_a_single_platform() {
        let descriptor: OciDescriptor = serde_json::from_str(
            r#"{"digest": "sha256:aa", "platform": {"architecture": "386", "os": "linux"}}"#,
        )
        .unwrap();
        let uri = uri("sha256:cc", Some(&descriptor));
        let (path, platform) = uri.split_once("?platform=%").unwrap();
        assert_eq!(path, "/images/sha256:cc/json");
        assert!(
            platform
                .bytes()
                .all(|byte| byte == b'%' || byte.is_ascii_hexdigit())
        );
    }
}
