//! Sends an image of the local engine to another one. Memory use does not depend on its size.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use arpanet_core::NodeAddr;
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::io::{AsyncWriteExt, BufWriter};
use tokio::sync::OnceCell;
use tokio::task::spawn_blocking;

use super::archive::{Archive, Part};
use super::local::{Content, tags_of};
use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::json::Json;
use crate::request::ApiRequest;
use crate::response::{self, BodySender, JsonLines, Response, json_line};
use crate::shared::SharedByName;

pub(super) const SEND_PATH: &str = "/arpanet2/images/send";
const CHUNK_BYTES: usize = 256 << 10;

/// The request to send an image.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Order {
    pub(super) local_id: String,
    pub(super) target: NodeAddr,
    /// The number of the image's lowest layers that the target has.
    pub(super) present_layers: usize,
    /// The variant to send, if the containerd store would export another one.
    #[serde(default)]
    pub(super) architecture: Option<String>,
}

/// A line of the response. The last one is no progress.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Report {
    Progress {
        current: u64,
        total: u64,
    },
    /// The target has the image with this id, without a tag.
    Loaded {
        id: String,
        bytes: u64,
    },
    Failed {
        status: u16,
        message: String,
        at_target: bool,
    },
}

/// The output of `docker save`, in a file without a name. Its manifest comes last, so it cannot be filtered as a stream.
#[derive(Debug)]
pub(super) struct Export {
    file: Arc<File>,
    archive: Archive,
}

/// The exports that are in use, by the ids and variants of their images.
pub(super) type Exports = SharedByName<OnceCell<Export>>;

/// Responds at once. The transfer ends when the client disconnects.
pub(super) fn send(context: &Arc<Context>, order: Order) -> Response {
    let (shared, (reports, response)) = (Arc::clone(context), response::json_stream());
    context.spawn(async move {
        let failed = |error: ApiError, at_target: bool| Report::Failed {
            status: error.status.as_u16(),
            message: error.message,
            at_target,
        };
        let transfer = async {
            let key = format!("{} {:?}", order.local_id, order.architecture);
            let (nodes, cell) = (shared.nodes(), shared.images.exports.get(&key));
            let Some(target) = nodes.engine(order.target) else {
                let message = format!("{} cannot reach it", shared.local.name);
                let error = ApiError::unavailable(message);
                return failed(
                    error.with_hint("arpanet2 nodes shows which nodes are up"),
                    false,
                );
            };
            match cell.get_or_try_init(|| export(&shared, &order)).await {
                Ok(export) => deliver(export, target, order.present_layers, &reports)
                    .await
                    .unwrap_or_else(|error| failed(explain(error, target), true)),
                Err(error) => failed(explain(error, &shared.local), false),
            }
        };
        tokio::select! {
            report = transfer => drop(reports.send(Ok(json_line(&json!(report)))).await),
            () = reports.closed() => {}
        }
    });
    response
}

fn is_disk_full(error: &ApiError) -> bool {
    let message = error.message.to_lowercase();
    message.contains("no space left") || message.contains("disk quota exceeded")
}

fn explain(error: ApiError, engine: &Engine) -> ApiError {
    match is_disk_full(&error) {
        true => ApiError::new(StatusCode::INSUFFICIENT_STORAGE, error.message)
            .with_hint(format!("free disk space on {}", engine.name)),
        false => error,
    }
}

async fn export(context: &Context, order: &Order) -> ApiResult<Export> {
    let (local, directory) = (&context.local, &context.config.state_dir);
    let mut request = ApiRequest::get(format!("/images/{}/get", order.local_id));
    if let Some(architecture) = &order.architecture {
        let platform = json!({"os": "linux", "architecture": architecture});
        request.query.set("platform", platform);
    }
    let mut body = local.call(request).await?.into_body();
    let stored = async {
        let file = tokio::fs::File::from_std(tempfile::tempfile_in(directory)?);
        let mut file = BufWriter::with_capacity(CHUNK_BYTES, file);
        while let Some(frame) = body.frame().await {
            file.write_all(&frame?.into_data().unwrap_or_default())
                .await?;
        }
        file.flush().await?;
        let file = Arc::new(file.into_inner().into_std().await);
        spawn_blocking(move || Archive::read(&*file).map(|archive| Export { file, archive }))
            .await?
    };
    stored.await.map_err(|error: io::Error| {
        let message = format!("the export into {} failed: {error}", directory.display());
        ApiError::internal(message).on_node(&local.name)
    })
}

/// Sends the missing layers. If the target cannot use its own ones, sends all.
async fn deliver(
    export: &Export,
    target: &Engine,
    mut skipped: usize,
    reports: &BodySender,
) -> ApiResult<Report> {
    let mut bytes = 0;
    loop {
        let parts = export.archive.parts(skipped);
        bytes += parts.iter().map(Part::size).sum::<u64>();
        let loaded = async {
            load(export, target, parts, reports).await?;
            verify(&export.archive, target).await
        };
        let error = match loaded.await {
            Ok(id) => return Ok(Report::Loaded { id, bytes }),
            Err(error) => error,
        };
        remove_remains(&export.archive, target).await;
        if skipped == 0 || is_disk_full(&error) || error.status == StatusCode::SERVICE_UNAVAILABLE {
            return Err(error);
        }
        tracing::debug!(%error, target = %target.name, "sending all layers of an image");
        skipped = 0;
    }
}

async fn load(
    export: &Export,
    target: &Engine,
    parts: Vec<Part>,
    reports: &BodySender,
) -> ApiResult<()> {
    let (sender, body) = response::streamed_body();
    let request = ApiRequest::post("/images/load").param("quiet", true);
    let result = async {
        let response = target.call(request.body("application/x-tar", body)).await?;
        wait_for_end(target, response).await
    };
    let feed = async {
        if let Err(error) = feed(&export.file, parts, &sender, reports).await {
            let _ = sender.send(Err(error)).await;
        }
        drop(sender);
        std::future::pending().await
    };
    tokio::select! {
        result = result => result,
        never = feed => never,
    }
}

/// Reads the progress of a load or a pull, and returns its error.
pub(super) async fn wait_for_end(target: &Engine, response: Response) -> ApiResult<()> {
    let mut lines = JsonLines::new(response);
    while let Some(line) = (lines.next().await).map_err(|error| target.unreachable(&error))? {
        // The containerd store reports this failure as ordinary output.
        let output = Some(line["stream"].text()).filter(|it| it.starts_with("Error unpacking"));
        if let Some(message) = line["errorDetail"]["message"].as_str().or(output) {
            return Err(ApiError::internal(message).on_node(&target.name));
        }
    }
    Ok(())
}

async fn feed(
    file: &Arc<File>,
    parts: Vec<Part>,
    sender: &BodySender,
    reports: &BodySender,
) -> io::Result<()> {
    let (mut current, total) = (0, parts.iter().map(Part::size).sum());
    let mut send = async |bytes: Bytes| {
        let _ = reports.try_send(Ok(json_line(&json!(Report::Progress { current, total }))));
        current += bytes.len() as u64;
        sender.send(Ok(bytes)).await.map_err(io::Error::other)
    };
    for part in parts {
        match part {
            Part::Bytes(bytes) => send(bytes).await?,
            Part::Stored(range) => {
                for offset in range.clone().step_by(CHUNK_BYTES) {
                    let rest = usize::try_from(range.end - offset).unwrap_or(usize::MAX);
                    let (file, mut chunk) = (Arc::clone(file), vec![0; rest.min(CHUNK_BYTES)]);
                    let read = move || file.read_exact_at(&mut chunk, offset).map(|()| chunk);
                    send(spawn_blocking(read).await??.into()).await?;
                }
            }
        }
    }
    Ok(())
}

/// Returns the id of the loaded image.
async fn verify(archive: &Archive, target: &Engine) -> ApiResult<String> {
    for id in archive.ids() {
        let request = ApiRequest::get(format!("/images/{id}/json")).param("manifests", true);
        let image = match target.json(request).await {
            Err(error) if error.is_not_found() => continue,
            image => image?,
        };
        let mut manifests = image["Manifests"].items().iter();
        if Content::of(&image).layers == archive.layer_ids()
            && manifests.all(|manifest| manifest["Available"] == true)
        {
            return Ok(image["Id"].text().to_owned());
        }
    }
    Err(ApiError::internal("the loaded image is incomplete").on_node(&target.name))
}

/// The containerd store keeps an image that it could not unpack.
async fn remove_remains(archive: &Archive, target: &Engine) {
    for id in archive.ids() {
        let image = target.json(ApiRequest::get(format!("/images/{id}/json")));
        if image.await.is_ok_and(|image| tags_of(&image).is_empty()) {
            let request = ApiRequest::delete(format!("/images/{id}")).param("noprune", true);
            let _ = target.json(request).await;
        }
    }
}
