//! Pulls of images, with their progress.

use std::collections::VecDeque;
use std::pin::Pin;
use std::str::FromStr;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use base64::prelude::{BASE64_URL_SAFE, Engine as _};
use derive_more::Display;
use derive_setters::Setters;
use futures_util::Stream;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio_util::task::AbortOnDropHandle;

use crate::task::spawn_boxed;
use crate::watch::{Change, Watch, WatchHub};
use crate::{Error, ErrorKind, Result};

/// When to pull an image. The names are those of Docker.
///
/// ```
/// use arpanet_core::runtime::PullPolicy;
/// assert_eq!("always".parse::<PullPolicy>()?, PullPolicy::Always);
/// assert!("sometimes".parse::<PullPolicy>().is_err());
/// # Ok::<(), arpanet_core::Error>(())
/// ```
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize, Display)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[display(rename_all = "lowercase")]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum PullPolicy {
    /// Only if the image is missing.
    #[default]
    Missing,
    /// Always, because the registry can have a newer image with the same name.
    Always,
    /// Never. A missing image is [not found](ErrorKind::NotFound).
    Never,
}

impl FromStr for PullPolicy {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        [Self::Missing, Self::Always, Self::Never]
            .into_iter()
            .find(|policy| policy.to_string() == text)
            .ok_or_else(|| {
                let message = format!("{text:?} is not a pull policy");
                Error::new(ErrorKind::InvalidInput, message)
                    .with_hint("use missing, always or never")
            })
    }
}

/// Credentials for a registry. `Debug` output shows only their type.
///
/// The serialized form contains the secrets, for passing them to another process.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RegistryCredentials {
    /// A user name with a password or token.
    #[debug("Password(secret)")]
    Password {
        /// The user name.
        username: String,
        /// The password.
        password: String,
    },
    /// A long-lived token that is exchanged for a short-lived one at each pull.
    #[debug("IdentityToken(secret)")]
    IdentityToken(String),
    /// A token that is sent to the registry unchanged.
    #[debug("RegistryToken(secret)")]
    RegistryToken(String),
}

impl RegistryCredentials {
    /// Creates credentials from a user name and a password.
    pub fn password(username: impl Into<String>, password: impl Into<String>) -> Self {
        Self::Password {
            username: username.into(),
            password: password.into(),
        }
    }

    /// Returns the value of Docker's header `X-Registry-Auth`. It contains the secrets.
    #[must_use]
    pub fn to_docker_header(&self) -> String {
        let json = match self {
            Self::Password { username, password } => {
                json!({"username": username, "password": password})
            }
            Self::IdentityToken(token) => json!({"identitytoken": token}),
            Self::RegistryToken(token) => json!({"registrytoken": token}),
        };
        BASE64_URL_SAFE.encode(json.to_string())
    }
}

/// Rejects a name of an image that could change the path of a request to an engine.
///
/// # Errors
/// [`ErrorKind::InvalidInput`] for such a name.
pub fn validate_image_name(image: &str) -> Result<()> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-/:@".contains(&byte);
    let is_plain = !image.is_empty() && !image.contains("..") && !image.starts_with('/');
    if is_plain && image.bytes().all(is_allowed) {
        return Ok(());
    }
    let message = format!("{image:?} is not a valid image name");
    Err(Error::new(ErrorKind::InvalidInput, message))
}

/// A request to pull an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Setters)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[setters(generate = false)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct PullRequest {
    /// The image, such as `nginx:1`, `registry.example:5000/team/web` or `web@sha256:…`. The default tag is `latest`.
    pub image: String,
    /// When to pull the image.
    #[serde(default)]
    #[setters(generate)]
    pub policy: PullPolicy,
    /// Credentials for the registry, if it needs any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[setters(generate)]
    pub credentials: Option<RegistryCredentials>,
}

impl PullRequest {
    /// Creates a request with the default policy and without credentials.
    pub fn new(image: impl Into<String>) -> Self {
        Self {
            image: image.into(),
            policy: PullPolicy::default(),
            credentials: None,
        }
    }

    /// Returns the registry in the image name, or `None` for the default registry. By Docker's rule, it is the part
    /// before the first slash if it looks like a host name.
    ///
    /// ```
    /// use arpanet_core::runtime::PullRequest;
    /// let registry = |image| PullRequest::new(image).registry().map(str::to_owned);
    /// assert_eq!(registry("127.0.0.1:5000/web").as_deref(), Some("127.0.0.1:5000"));
    /// assert_eq!(registry("team/web:1"), None);
    /// ```
    #[must_use]
    pub fn registry(&self) -> Option<&str> {
        let (first, _) = self.image.split_once('/')?;
        // The path of a repository has no upper case.
        let is_in_host_name = |letter: char| ".:".contains(letter) || letter.is_ascii_uppercase();
        (first.contains(is_in_host_name) || first == "localhost").then_some(first)
    }
}

/// The progress of an image layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum PullPhase {
    /// Waiting for the start or for a retry.
    Waiting,
    /// The layer is being downloaded.
    Downloading,
    /// The layer's digest is being verified.
    Verifying,
    /// The layer is complete and waits for extraction.
    Downloaded,
    /// The layer is being extracted.
    Extracting,
    /// The layer is ready.
    Done,
    /// The layer already existed.
    Present,
}

impl PullPhase {
    /// Whether the layer's progress is complete.
    #[must_use]
    pub const fn is_final(self) -> bool {
        matches!(self, Self::Done | Self::Present)
    }
}

/// The progress of a layer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct PullProgress {
    /// The id that the container engine assigned to the layer.
    pub layer: String,
    /// The current phase.
    pub phase: PullPhase,
    /// Number of bytes that completed the phase.
    pub current: u64,
    /// Total number of bytes, or `None` if it is unknown.
    pub total: Option<u64>,
}

impl PullProgress {
    /// Creates a progress report without byte counts.
    pub fn new(layer: impl Into<String>, phase: PullPhase) -> Self {
        Self {
            layer: layer.into(),
            phase,
            current: 0,
            total: None,
        }
    }

    /// Sets the byte counts.
    #[must_use]
    pub const fn bytes(mut self, current: u64, total: Option<u64>) -> Self {
        self.current = current;
        self.total = total;
        self
    }
}

/// The result of a pull.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct PulledImage {
    /// The requested image name.
    pub image: String,
    /// The image id that the container engine assigned.
    pub id: String,
    /// Whether the host did not have this image under the requested name before.
    pub is_new: bool,
}

impl PulledImage {
    /// Creates a value from its parts.
    pub fn new(image: impl Into<String>, id: impl Into<String>, is_new: bool) -> Self {
        Self {
            image: image.into(),
            id: id.into(),
            is_new,
        }
    }
}

/// A running pull: a [`Stream`] of progress reports, followed by the result. Dropping it cancels the pull.
///
/// For slow readers, reports of the same layer are merged. They never delay the pull.
///
/// ```
/// # use arpanet_core::{Result, Runtime};
/// use arpanet_core::runtime::PullRequest;
///
/// # async fn example(runtime: &dyn Runtime) -> Result<()> {
/// let mut pull = runtime.pull(&PullRequest::new("nginx:1")).await?;
/// while let Some(layer) = pull.next().await {
///     println!("{}: {:?}, {} bytes", layer.layer, layer.phase, layer.current);
/// }
/// println!("image {}", pull.finish().await?.id);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Pull {
    layers: Watch<usize, PullProgress>,
    unread: VecDeque<PullProgress>,
    work: AbortOnDropHandle<Result<PulledImage>>,
}

impl Pull {
    /// Runs a backend's pull operation in a new task.
    ///
    /// # Panics
    /// Outside of a Tokio runtime.
    pub fn spawn<F>(work: impl FnOnce(PullReporter) -> F) -> Self
    where
        F: Future<Output = Result<PulledImage>> + Send + 'static,
    {
        let reporter = PullReporter::default();
        let layers = reporter.0.hub.watch();
        let close_on_drop = CloseOnDrop(reporter.clone());
        let work = work(reporter);
        let work = spawn_boxed(async move {
            let result = work.await;
            if result.is_ok() {
                close_on_drop.0.mark_all_done();
            }
            drop(close_on_drop);
            result
        });
        Self {
            layers,
            unread: VecDeque::new(),
            work: AbortOnDropHandle::new(work),
        }
    }

    /// Waits for the next progress report. Returns `None` when the pull has ended. No report is lost if the future is
    /// dropped.
    pub async fn next(&mut self) -> Option<PullProgress> {
        std::future::poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Waits for the result. The progress need not be read.
    ///
    /// # Errors
    /// The errors of [`Runtime::pull`](super::Runtime::pull).
    pub async fn finish(self) -> Result<PulledImage> {
        self.work.await.unwrap_or_else(|error| {
            Err(Error::new(ErrorKind::Internal, "the pull was aborted").with_source(error))
        })
    }
}

impl Stream for Pull {
    type Item = PullProgress;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while self.unread.is_empty() {
            match ready!(Pin::new(&mut self.layers).poll_next(context)) {
                Some(Change::Snapshot(set)) => self.unread.extend(set.into_values()),
                Some(Change::Upsert(_, progress)) => self.unread.push_back(progress),
                Some(_) => {}
                None => break,
            }
        }
        Poll::Ready(self.unread.pop_front())
    }
}

/// Reports the progress of a pull. Clones belong to the same [`Pull`].
#[derive(Debug, Clone, Default)]
pub struct PullReporter(Arc<ProgressState>);

#[derive(Debug, Default)]
struct ProgressState {
    hub: WatchHub<usize, PullProgress>,
    /// Layer ids in the order of their first report.
    layers: Mutex<Vec<String>>,
}

impl PullReporter {
    /// Reports the progress of a layer. Replaces an unread report of the same layer.
    pub fn report(&self, progress: PullProgress) {
        let mut layers = self.0.layers.lock();
        let known = layers.iter().position(|layer| *layer == progress.layer);
        let index = known.unwrap_or_else(|| {
            layers.push(progress.layer.clone());
            layers.len() - 1
        });
        self.0.hub.upsert(index, progress);
    }

    /// Marks all layers as complete after a successful pull.
    fn mark_all_done(&self) {
        let reports = self.0.hub.snapshot();
        let unfinished = reports
            .into_iter()
            .filter(|(_, layer)| !layer.phase.is_final());
        for (index, progress) in unfinished {
            let phase = PullPhase::Done;
            self.0.hub.upsert(index, PullProgress { phase, ..progress });
        }
    }
}

/// Closes the progress stream, also if the operation panics.
struct CloseOnDrop(PullReporter);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.0.hub.close();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image() -> PulledImage {
        PulledImage::new("web", "sha256:00", true)
    }

    #[tokio::test]
    async fn reports_merged_progress_in_order() {
        let mut pull = Pull::spawn(async |reporter| {
            for current in 0..1_000 {
                for layer in ["b", "a"] {
                    let progress = PullProgress::new(layer, PullPhase::Downloading);
                    reporter.report(progress.bytes(current, Some(1_000)));
                }
            }
            Ok(image())
        });
        let mut reports = Vec::new();
        while let Some(progress) = pull.next().await {
            reports.push((progress.layer, progress.phase));
        }
        let layers: Vec<&str> = reports.iter().map(|(layer, _)| layer.as_str()).collect();
        assert!(
            layers.starts_with(&["b", "a"]) && layers.len() <= 4,
            "{reports:?}"
        );
        for layer in ["a", "b"] {
            let last = reports
                .iter()
                .rfind(|(reports, _)| reports == layer)
                .unwrap();
            assert_eq!(last.1, PullPhase::Done);
        }
        assert_eq!(pull.finish().await.unwrap(), image());
    }

    #[tokio::test]
    async fn leaves_layers_unfinished_after_a_failure() {
        let mut pull = Pull::spawn(async |reporter| {
            reporter.report(PullProgress::new("a", PullPhase::Downloading));
            Err(Error::new(ErrorKind::Unavailable, "connection lost"))
        });
        assert_eq!(pull.next().await.unwrap().phase, PullPhase::Downloading);
        assert_eq!(pull.next().await, None);
        assert_eq!(pull.next().await, None);
        assert_eq!(
            pull.finish().await.unwrap_err().kind(),
            ErrorKind::Unavailable
        );
    }

    #[tokio::test]
    async fn dropping_a_pull_cancels_it() {
        let (guard, mut dropped) = tokio::sync::mpsc::channel::<()>(1);
        let pull = Pull::spawn(async move |_| {
            let _held = guard;
            std::future::pending().await
        });
        drop(pull);
        assert_eq!(dropped.recv().await, None);
    }

    #[tokio::test]
    async fn reports_panics_as_errors() {
        let mut pull = Pull::spawn(async |_| panic!("on purpose"));
        assert_eq!(pull.next().await, None);
        assert_eq!(pull.finish().await.unwrap_err().kind(), ErrorKind::Internal);
    }

    #[test]
    fn debug_output_hides_credentials() {
        let request = PullRequest::new("web")
            .credentials(Some(RegistryCredentials::password("jane", "Pears")));
        let shown = format!("{request:?}");
        assert!(
            !shown.contains("Pears") && !shown.contains("jane"),
            "{shown}"
        );
        let sent = serde_json::to_string(&request).unwrap();
        assert_eq!(serde_json::from_str::<PullRequest>(&sent).unwrap(), request);
    }

    #[test]
    fn finds_the_registry_in_image_names() {
        for (image, expected) in [
            ("web", None),
            ("team/web", None),
            ("localhost/web", Some("localhost")),
            ("Registry/web", Some("Registry")),
            ("registry.example/team/web:1", Some("registry.example")),
            ("10.0.0.1:5000/web@sha256:00", Some("10.0.0.1:5000")),
        ] {
            assert_eq!(PullRequest::new(image).registry(), expected, "{image}");
        }
    }
}
