//! Sends pull requests to the engine.
//!
//! Bollard 0.21 is not used here. It does not encode credentials with the URL-safe base64 alphabet, so engines would reject some
//! passwords. It also ignores the field `error` of progress messages.

use std::time::Duration;

use arpanet_core::runtime::{PullReporter, PullRequest, RegistryCredentials};
use arpanet_core::{ErrorKind, Result};
use arpanet_util::http::read_body;
use reqwest::header::HeaderValue;
use reqwest::{Method, RequestBuilder, StatusCode};

use super::pull_error::pull_error;
use super::pull_events::{JsonStreamDecoder, PullStreamEvent};
use crate::client::EngineClient;
use crate::error::{backend_error, error_message, http_error};

/// How long the engine can be silent, for example while it contacts the registry or verifies a layer.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// Limits error responses, which can contain text from the registry.
const MAX_ERROR_BYTES: usize = 64 << 10;

/// Pulls an image and reports the progress. Dropping the future cancels the pull in the engine.
pub(super) async fn pull(
    client: &EngineClient,
    request: &PullRequest,
    reporter: &PullReporter,
) -> Result<()> {
    let response = with_idle_timeout(build_request(client, request)?.send()).await?;
    let mut response = response.map_err(|source| http_error(client.socket(), source))?;
    if response.status() != StatusCode::OK {
        let body = with_idle_timeout(read_body(response, MAX_ERROR_BYTES)).await?;
        let body = body.ok().flatten().unwrap_or_default();
        let body = String::from_utf8_lossy(&body);
        return Err(pull_error(request, &error_message(&body)));
    }
    let interrupted = |source| {
        backend_error(ErrorKind::Unavailable, "the engine interrupted the pull").with_source(source)
    };
    let mut decoder = JsonStreamDecoder::default();
    while let Some(chunk) = with_idle_timeout(response.chunk())
        .await?
        .map_err(interrupted)?
    {
        let events = decoder.decode(&chunk).map_err(|source| {
            let message = "the engine sent an invalid progress message";
            backend_error(ErrorKind::Incompatible, message).with_source(source)
        })?;
        for event in events {
            match event {
                PullStreamEvent::Layer(progress) => reporter.report(progress),
                PullStreamEvent::Failed(text) => return Err(pull_error(request, &text)),
            }
        }
    }
    Ok(())
}

async fn with_idle_timeout<T>(operation: impl Future<Output = T>) -> Result<T> {
    tokio::time::timeout(IDLE_TIMEOUT, operation)
        .await
        .map_err(|_| {
            let message =
                format!("the engine has reported no progress of the pull for {IDLE_TIMEOUT:?}");
            backend_error(ErrorKind::Timeout, message)
                .with_hint("try again: complete layers are kept")
        })
}

fn build_request(client: &EngineClient, request: &PullRequest) -> Result<RequestBuilder> {
    let post = client.http(Method::POST, "/images/create")?;
    let post = post.query(&[("fromImage", with_tag(&request.image))]);
    Ok(match &request.credentials {
        Some(credentials) => post.header("X-Registry-Auth", encode_credentials(credentials)?),
        None => post,
    })
}

/// Adds the tag `latest` if there is none. Docker would pull all tags otherwise.
fn with_tag(image: &str) -> String {
    let last = image.rsplit('/').next().unwrap_or(image);
    if last.contains([':', '@']) {
        return image.to_owned();
    }
    format!("{image}:latest")
}

/// Encodes credentials for the header `X-Registry-Auth`.
fn encode_credentials(credentials: &RegistryCredentials) -> Result<HeaderValue> {
    let mut value = HeaderValue::try_from(credentials.to_docker_header())
        .map_err(|_| backend_error(ErrorKind::Internal, "cannot encode the credentials"))?;
    value.set_sensitive(true);
    Ok(value)
}

#[cfg(test)]
mod tests {
    use base64::prelude::{BASE64_URL_SAFE, Engine as _};

    use super::*;

    #[test]
    fn pulls_the_latest_tag_by_default() {
        for (image, expected) in [
            ("busybox", "busybox:latest"),
            ("busybox:1", "busybox:1"),
            ("localhost:5000/web", "localhost:5000/web:latest"),
            ("localhost:5000/web:2", "localhost:5000/web:2"),
            ("web@sha256:00", "web@sha256:00"),
        ] {
            assert_eq!(with_tag(image), expected);
        }
    }

    #[test]
    fn encodes_credentials_url_safe_and_hides_them_in_debug_output() {
        for password in ["~~~", "???", ">>>", "ÿÿÿ"] {
            let credentials = RegistryCredentials::password("jane", password);
            let value = encode_credentials(&credentials).unwrap();
            let text = value.to_str().unwrap();
            assert!(!text.contains(['+', '/']), "{text}");
            let decoded = BASE64_URL_SAFE.decode(text).unwrap();
            let decoded: serde_json::Value = serde_json::from_slice(&decoded).unwrap();
            assert_eq!(decoded["password"], password);
            let request = PullRequest::new("web").credentials(Some(credentials));
            let client = EngineClient::new("/run/docker.sock".into());
            let shown = format!("{:?}", build_request(&client, &request).unwrap());
            assert!(!shown.contains(text), "{shown}");
        }
        let token = RegistryCredentials::IdentityToken("abc".to_owned());
        let decoded = BASE64_URL_SAFE
            .decode(encode_credentials(&token).unwrap())
            .unwrap();
        assert_eq!(decoded, br#"{"identitytoken":"abc"}"#);
    }

    #[test]
    fn reads_error_messages_in_any_format() {
        for (body, expected) in [
            (r#"{"message":"manifest unknown"}"#, "manifest unknown"),
            (r#"{"cause":"x","message":"y","response":500}"#, "y"),
            ("Bad Gateway", "Bad Gateway"),
            ("", ""),
        ] {
            assert_eq!(error_message(body), expected);
        }
    }
}
