//! Negotiates the version of the engine's API, and adds it to requests.

use bollard::errors::Error as Failure;
use bollard::{API_DEFAULT_VERSION, BollardRequest, ClientVersion, Docker};
use hyper::Uri;

/// Returns the version that is closest to bollard's among those that the engine supports.
pub(crate) async fn negotiate(unversioned: &Docker) -> Result<ClientVersion, Failure> {
    let engine = unversioned.version().await?;
    let newest = engine.api_version.as_deref().and_then(parse);
    let newest = newest.ok_or(Failure::APIVersionParseError {})?;
    let oldest = engine.min_api_version.as_deref().and_then(parse);
    let preferred = oldest.filter(|oldest| oldest > API_DEFAULT_VERSION);
    let preferred = preferred.unwrap_or(*API_DEFAULT_VERSION);
    Ok(if newest < preferred {
        newest
    } else {
        preferred
    })
}

/// Returns the version from the header of a ping, if bollard supports it. Of a newer engine, the oldest version is needed, too.
pub(crate) fn from_ping(newest: &str) -> Option<ClientVersion> {
    parse(newest).filter(|version| version <= API_DEFAULT_VERSION)
}

fn parse(text: &str) -> Option<ClientVersion> {
    let (major, minor) = text.split_once('.')?;
    Some(ClientVersion {
        major_version: major.parse().ok()?,
        minor_version: minor.parse().ok()?,
    })
}

/// Adds the version to the path of a request, because bollard drops it. Engines would otherwise respond in their newest format.
pub(crate) fn add_to_request(
    version: ClientVersion,
    mut request: BollardRequest,
) -> BollardRequest {
    let mut parts = request.uri().clone().into_parts();
    if let Some(path) = parts.path_and_query.take()
        && !path.path().starts_with(&format!("/v{version}/"))
    {
        parts.path_and_query = format!("/v{version}{path}").parse().ok();
        if let Ok(uri) = Uri::from_parts(parts) {
            *request.uri_mut() = uri;
        }
    }
    request
}
