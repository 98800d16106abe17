//! Configuration files follow their containers.
//!
//! The entry node decides which read-only mounts can be copied ([`survey`]). The container's node
//! requests these files from the entry node, and keeps its [`copies`] current.

mod bundle;
mod compose_file;
mod copies;
mod survey;
mod tree;

use std::io;

use arpanet_core::blocking::run_blocking;
use serde::{Deserialize, Serialize};
use serde_json::json;

pub(crate) use self::bundle::FileBundle;
pub(crate) use self::copies::{
    COPY_PATH, CopiedFiles, Copies, DIRECTORY, follow, provide, refresh_before, respond_with_copy,
    settle,
};
pub(crate) use self::survey::{ProjectFiles, Readiness};
pub(crate) use self::tree::Original;
use self::tree::ReadError;
use crate::context::Context;
use crate::error::{ApiError, ApiResult};
use crate::request::ApiRequest;
use crate::response::{self, Response};

/// The route that returns an original, or `null` if the original still has the version in the
/// request.
pub(crate) const READ_PATH: &str = "/arpanet2/files/read";

#[derive(Debug, Serialize, Deserialize)]
struct ReadRequest {
    original: Original,
    version: String,
}

/// # Errors
/// 409 if the original can no longer be copied, 404 if it is missing or changing, and 503 without the engine.
pub(crate) async fn respond_with_original(
    context: &Context,
    mut request: ApiRequest,
) -> ApiResult<Response> {
    let ReadRequest { original, version } = request.take_typed().await?;
    let root = context.host.root().await;
    let root = root.ok_or_else(|| ApiError::unavailable("the Docker engine does not respond"))?;
    let path = original.path.display().to_string();
    let read = move || match original.check(&root)? {
        current if current == version && !version.is_empty() => Ok(None),
        _ => original.read(&root).map(Some),
    };
    match run_blocking(move || Ok(read())).await? {
        Ok(tree) => Ok(response::ok(&json!(tree))),
        Err(error) => {
            let message = format!("could not copy {path}, because {error}");
            Err(match error {
                ReadError::Io(cause) if cause.kind() == io::ErrorKind::NotFound => {
                    ApiError::not_found(message)
                }
                _ => ApiError::conflict(message),
            })
        }
    }
}
