//! Exports a volume of any node as a tar archive, and imports one.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::relocation::VolumeImport;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{Stream, StreamExt};
use http_body_util::BodyExt;
use hyper::StatusCode;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use serde_json::Value;
use tokio::time::timeout;

use super::disk::{self, LocalVolume, users};
use super::location::{VolumeLocation, announce};
use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::json::Json;
use crate::nodes::Node;
use crate::pruning::keepers::{self, Owner};
use crate::pruning::spares;
use crate::relocation::transfer;
use crate::removals::is_running;
use crate::request::ApiRequest;
use crate::response::{self, Body, Response};
use crate::{labels, mounts};

pub(crate) const EXPORT_PATH: &str = "/arpanet2/volumes/export";
pub(crate) const IMPORT_PATH: &str = "/arpanet2/volumes/import";
/// How long a rejected archive is still read. Its sender would otherwise get a broken pipe in place
/// of the response.
const LINGER_TIME: Duration = Duration::from_secs(2);

/// The files of a volume.
#[derive(derive_more::Debug)]
#[non_exhaustive]
pub struct VolumeExport {
    /// The running containers that can write to the volume. If there are any, the files in the
    /// archive can be from different moments.
    pub writers: Vec<String>,
    /// A tar archive. After an error, it is incomplete, and the log of the volume's node has the cause.
    #[debug(skip)]
    pub archive: BoxStream<'static, io::Result<Bytes>>,
}

fn check_name(name: &str) -> ApiResult<()> {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || "_.-".contains(letter);
    let starts_well = name.starts_with(|letter: char| letter.is_ascii_alphanumeric());
    match (2..=255).contains(&name.len()) && starts_well && name.chars().all(is_allowed) {
        true => Ok(()),
        false => Err(
            ApiError::invalid(format!("{name:?} is not the name of a volume"))
                .with_hint("docker --context arpanet2 volume ls lists the volumes"),
        ),
    }
}

fn check_version(context: &Context, engine: &Engine) -> ApiResult<()> {
    let (nodes, name) = (context.nodes(), &engine.name);
    let info = nodes.0.get(&engine.node).and_then(Node::info);
    match info.is_some_and(|info| info.files.is_none()) {
        true => Err(
            ApiError::conflict(format!("{name} has an earlier version of arpanet2"))
                .with_hint(format!("run arpanet2 upgrade on {name}")),
        ),
        false => Ok(()),
    }
}

/// Returns the names of the running containers that mount a volume. With `must_write`, read-only
/// mounts do not count.
async fn running_users(engine: &Engine, name: &str, must_write: bool) -> ApiResult<Vec<String>> {
    let mut all = users(engine, name).await?;
    all.retain(|user| {
        let mut mounts = mounts::listed(user).into_iter();
        is_running(user)
            && mounts.any(|mount| mount.source == name && (mount.is_writable || !must_write))
    });
    let names = all.iter().map(labels::container_name);
    Ok(names.map(str::to_owned).collect())
}

pub(crate) async fn export(context: &Context, name: &str) -> ApiResult<VolumeExport> {
    check_name(name)?;
    let location = VolumeLocation::find(context, name).await?;
    let Some((engine, _)) = location.copies.first() else {
        return Err(match location.requests.is_empty() {
            true => ApiError::not_found(format!("there is no volume {name}"))
                .with_hint("docker --context arpanet2 volume ls lists the volumes"),
            false => ApiError::conflict(format!(
                "the volume {name} has no data, because no container has used it"
            ))
            .with_hint("start a container with it first"),
        });
    };
    check_version(context, engine)?;
    let writers = running_users(engine, name, true).await?;
    let body = request_archive(engine, name).await?;
    let archive = body.into_data_stream().boxed();
    Ok(VolumeExport { writers, archive })
}

pub(crate) async fn request_archive(engine: &Engine, name: &str) -> ApiResult<Body> {
    let request = ApiRequest::get(EXPORT_PATH).param("name", name);
    Ok(engine.call(request).await?.into_body())
}

fn export_mark(volume: &str) -> String {
    format!("export {volume}")
}

pub(crate) fn is_being_exported(context: &Context, volume: &str) -> bool {
    Arc::strong_count(&context.locks.get(&export_mark(volume))) > 1
}

/// Responds with the archive of a volume of this node.
pub(crate) async fn respond_with_archive(
    context: &Arc<Context>,
    request: &ApiRequest,
) -> ApiResult<Response> {
    let (name, shared) = (request.query.get("name").to_owned(), Arc::clone(context));
    let inode = async |context: &Context, name: &str| {
        let volume = LocalVolume::open(context, name).await?;
        volume
            .access("read", |path| Ok(path.metadata()?.ino()))
            .await
    };
    let (first, (sender, body)) = (inode(context, &name).await?, response::streamed_body());
    let mark = context.locks.get(&export_mark(&name));
    context.spawn(async move {
        let send = async {
            let volume = LocalVolume::open(&shared, &name).await?;
            volume.pack(&sender).await?;
            // Files that disappear during the export are left out without an error. If the whole
            // directory was replaced, the archive is incomplete, so the export must fail.
            match inode(&shared, &name).await? == first {
                true => Ok(()),
                false => Err(ApiError::conflict(format!(
                    "the volume {name} was replaced"
                ))),
            }
        };
        if let Err(error) = send.await
            && sender
                .send(Err(io::Error::other(error.clone())))
                .await
                .is_ok()
        {
            tracing::warn!(%error, "could not export a volume");
        }
        drop(mark);
    });
    Ok(Response::new(body))
}

/// Fills a volume from an archive, and returns the name of the volume's node.
pub(crate) async fn import(
    context: &Context,
    name: &str,
    options: &VolumeImport,
    archive: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
) -> ApiResult<String> {
    let (sender, body) = response::streamed_body();
    context.spawn(async move {
        let mut archive = std::pin::pin!(archive);
        while let Some(part) = archive.next().await {
            if sender.send(part).await.is_err() {
                return drop(timeout(LINGER_TIME, archive.count()).await);
            }
        }
    });
    check_name(name)?;
    let _lock = super::lock(context, name).await;
    let (location, nodes) = (VolumeLocation::find(context, name).await?, context.nodes());
    if options.replace && location.copies.is_empty() && location.requests.is_empty() {
        return Err(
            ApiError::not_found(format!("there is no volume {name} to replace"))
                .with_hint("check the name; without --replace, the volume is created"),
        );
    }
    let existing = location.copies.first().map(|(engine, _)| engine.node);
    let node = options.node.or(existing).unwrap_or(context.local.node);
    if let Some(holder) = existing.filter(|holder| *holder != node) {
        let holder = nodes.name(holder);
        return Err(
            ApiError::conflict(format!("the volume {name} exists on {holder}"))
                .with_hint("name no node, or another volume"),
        );
    }
    let Some(engine) = nodes.engine(node) else {
        let message = match nodes.0.get(&node) {
            Some(node) => format!("{} {}", node.name, node.absence()),
            None => format!("{node} is no member"),
        };
        return Err(ApiError::conflict(message)
            .with_hint("choose another node; arpanet2 nodes shows their states"));
    };
    check_version(context, engine)?;
    let request = ApiRequest::post(IMPORT_PATH)
        .param("name", name)
        .param("replace", options.replace);
    let creation = location.missing_on(node).unwrap_or_default();
    let request = request.param("labels", &creation["Labels"]);
    // The error messages of this route already name the node, so they are passed on without a
    // second mention.
    let response = engine.send(request.body("application/x-tar", body)).await?;
    match response::check_status(response).await {
        Err(error) if error.status == StatusCode::BAD_REQUEST => {
            return Err(error
                .with_hint("nothing has changed; use a complete tar archive, plain or with gzip"));
        }
        result => result?,
    };
    announce(engine).await?;
    location.remove_requests().await?;
    Ok(engine.name.to_string())
}

/// Unpacks an archive into a staging volume of this node, and then gives its directory to the requested volume.
pub(crate) async fn receive_archive(
    context: &Arc<Context>,
    mut request: ApiRequest,
) -> ApiResult<Response> {
    let (shared, mut body) = (Arc::clone(context), std::mem::take(&mut request.body));
    let receive = async move {
        let (context, query, id) = (&*shared, &request.query, labels::new_id());
        let (name, may_replace) = (query.get("name"), query.is_true("replace"));
        let fill = async {
            check_import(context, name, may_replace).await?;
            let _lock = transfer::lock(context, &id).await;
            let import = (context.local.node, id.as_str());
            let install = async {
                keep_during_import(context, name, &id).await?;
                let staging = LocalVolume::stage(context, name, import).await?;
                staging.unpack(&mut body, |_| {}).await?;
                staging.sync().await?;
                check_import(context, name, may_replace).await?;
                let all_labels: Value =
                    serde_json::from_str(query.get("labels")).unwrap_or_default();
                let volume = LocalVolume::create(context, name, &all_labels).await?;
                let staged = staging.path.clone();
                volume
                    .access("replace", move |path| swap(&staged, path))
                    .await?;
                volume.sync().await
            };
            let result = install.await;
            let _ = disk::discard_staged(context, &[name], import).await;
            result
        };
        let result = fill.await;
        context.spawn(timeout(LINGER_TIME, body.into_data_stream().count()));
        result
    };
    context.complete(receive).await?;
    Ok(response::empty(StatusCode::NO_CONTENT))
}

/// Protects an existing volume from a prune during an import. Also protects the volume's stopped
/// containers, until their next start.
async fn keep_during_import(context: &Context, name: &str, id: &str) -> ApiResult<()> {
    for user in users(&context.local, name).await? {
        spares::try_keep(&context.local, user["Id"].text()).await;
    }
    let owner = Owner::Arrival(context.local.node, id.to_owned());
    match keepers::keep(context, &owner, None, [name]).await {
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}

/// Replaces a directory in one step.
fn swap(staged: &Path, path: &Path) -> io::Result<()> {
    std::fs::rename(staged, path).or_else(|_| {
        let exchanged = renameat_with(CWD, staged, CWD, path, RenameFlags::EXCHANGE);
        exchanged.map_err(|error| io::Error::other(format!("{error}; remove the volume first")))
    })
}

async fn check_import(context: &Context, name: &str, may_replace: bool) -> ApiResult<()> {
    let volume = match LocalVolume::open(context, name).await {
        Err(error) if error.is_not_found() => return Ok(()),
        volume => volume?,
    };
    let running = running_users(&context.local, name, false).await?.join(" ");
    if !running.is_empty() {
        return Err(
            ApiError::conflict(format!("running containers use the volume {name}")).with_hint(
                format!("stop them first: docker --context arpanet2 stop {running}"),
            ),
        );
    }
    match may_replace || volume.is_empty().await? {
        true => Ok(()),
        false => Err(ApiError::conflict(format!("the volume {name} has files"))
            .with_hint("--replace deletes them")),
    }
}
