//! The archives that a client has copied into a container before its start. Compose sends inline configs and secrets in this way.
//!
//! A successor gets them again, except for the files that have gone [into a mount](super::upload_filter).

use std::path::Path;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use http_body_util::BodyExt;
use hyper::{Method, StatusCode};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::peer_request;
use super::store::{self, Kind};
use super::upload_filter::{self, UploadFilter};
use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::json::Json;
use crate::query::Query;
use crate::request::ApiRequest;
use crate::response::{Response, full_body, read_body};
use crate::{labels, proxy};

/// The limit of all uploads of a container.
pub(crate) const MAX_BYTES: usize = 4 << 20;
/// The field of a tar header that has the name of its file.
const NAME_BYTES: usize = 100;
/// Limits the search in a container of version 0.1.2.
const MAX_CHANGES: usize = 500;
/// The bits of Go's `FileMode` for everything but an ordinary file.
const GO_MODE_TYPE: u64 = 0x8f28_0000;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Upload {
    query: String,
    /// In Base64. `None` beyond the limit.
    archive: Option<String>,
}

impl Upload {
    fn new(query: String, archive: &[u8]) -> Self {
        let archive = (archive.len() <= MAX_BYTES).then(|| BASE64_STANDARD.encode(archive));
        Self { query, archive }
    }

    /// Compose repeats its uploads before each start.
    fn replaces(&self, earlier: &Self) -> bool {
        let name = |it: &'_ Self| Some(it.archive.as_ref()?.get(..NAME_BYTES / 3 * 4)?.to_owned());
        let size = |it: &Self| it.archive.as_ref().map(String::len);
        (&self.query, name(self), size(self)) == (&earlier.query, name(earlier), size(earlier))
    }

    /// Returns the part that does not write into a mount, or `None` if nothing remains.
    ///
    /// # Errors
    /// 409 if that is unknown. Its message is a clause about the container.
    async fn outside_of_mounts(&self, filter: &mut UploadFilter<'_>) -> ApiResult<Option<Self>> {
        let query = Query::parse(&self.query);
        let Some(archive) = &self.archive else {
            return match filter.is_mounted(query.get("path")).await? {
                true => Ok(None),
                false => Err(ApiError::conflict(format!(
                    "clients have copied more than {} MiB into it before its start",
                    MAX_BYTES >> 20
                ))),
            };
        };
        let archive = BASE64_STANDARD.decode(archive).unwrap_or_default();
        let remaining = filter.apply(query.get("path"), archive).await?;
        Ok(remaining.map(|archive| Self {
            query: self.query.clone(),
            archive: Some(BASE64_STANDARD.encode(archive)),
        }))
    }

    async fn apply(&self, engine: &Engine, id: &str) -> ApiResult<()> {
        let archive = BASE64_STANDARD.decode(self.archive.as_deref().unwrap_or_default());
        let mut request = ApiRequest::new(Method::PUT, format!("/containers/{id}/archive"));
        request.query = Query::parse(&self.query);
        let body = full_body(archive.unwrap_or_default());
        engine
            .json(request.body("application/x-tar", body))
            .await
            .map(drop)
    }
}

/// Repeats uploads for a new container of this node, and stores them. This writes into none of its mounts.
///
/// The node of the predecessor has filtered them, too, unless it has version 0.1.3. Only that node knows the links that a program has created.
pub(super) async fn replay(context: &Context, id: &str, all: &[Upload]) -> ApiResult<()> {
    if all.is_empty() {
        return Ok(());
    }
    let (engine, mut applied) = (&context.local, Vec::new());
    let inspected = engine.inspect(id).await?;
    for upload in all {
        // Each upload can change the links.
        let mut filter = UploadFilter::new(engine, &inspected).await?;
        if let Some(upload) = upload.outside_of_mounts(&mut filter).await? {
            upload.apply(engine, id).await?;
            applied.push(upload);
        }
    }
    save(context, id, &applied).await
}

/// Returns the uploads of a container of this node that no longer exists, as far as they were within the limit.
pub(super) async fn stored(context: &Context, id: &str) -> ApiResult<Vec<Upload>> {
    let mut all = store::read::<Vec<Upload>>(context, Kind::Uploads, id)
        .await?
        .unwrap_or_default();
    all.retain(|upload| upload.archive.is_some());
    Ok(all)
}

/// Passes an upload to an inspected container that does not run, and makes its node store a copy.
pub(crate) async fn forward(
    context: &Context,
    (engine, inspected): (&Engine, &Value),
    mut request: ApiRequest,
) -> ApiResult<Response> {
    let (copy, query) = (Arc::new(Mutex::new(Vec::new())), request.query.encode());
    let shared = Arc::clone(&copy);
    let body = std::mem::take(&mut request.body).map_frame(move |frame| {
        let (mut copy, data) = (shared.lock(), frame.data_ref().map_or(&[][..], |it| it));
        let room = (MAX_BYTES + 1 - copy.len()).min(data.len());
        copy.extend(&data[..room]);
        drop(copy);
        frame
    });
    request.body = body.boxed();
    let response = proxy::forward(context, engine, request).await?;
    let upload = json!(Upload::new(query, &copy.lock()));
    let request = peer_request("upload").param("container", inspected["Id"].text());
    match engine.json(request.json(&upload)).await {
        // A node of version 0.1.2 lacks the route.
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(response),
    }
}

/// Stores an upload of a container of this node.
pub(super) async fn add(context: &Context, id: &str, mut upload: Upload) -> ApiResult<()> {
    let _guard = context
        .locks
        .get(&format!("uploads {id}"))
        .lock_owned()
        .await;
    let stored = store::read::<Vec<Upload>>(context, Kind::Uploads, id).await?;
    let mut all = stored.unwrap_or_default();
    all.retain(|it| !upload.replaces(it));
    let bytes: usize = all
        .iter()
        .chain([&upload])
        .flat_map(|it| &it.archive)
        .map(String::len)
        .sum();
    upload.archive.take_if(|_| bytes / 4 * 3 > MAX_BYTES);
    all.push(upload);
    save(context, id, &all).await
}

async fn save(context: &Context, id: &str, all: &[Upload]) -> ApiResult<()> {
    store::write(context, Kind::Uploads, id, json!(all).to_string().into()).await
}

/// Returns the uploads of an inspected container of this node, without the files in its mounts.
///
/// # Errors
/// 409 if they exceed the limit, or cannot be read. Its message is a clause about the container.
pub(super) async fn of_container(context: &Context, inspected: &Value) -> ApiResult<Vec<Upload>> {
    let (id, placement) = (
        inspected["Id"].text(),
        &inspected["Config"]["Labels"][labels::ID],
    );
    let all = match store::read::<Vec<Upload>>(context, Kind::Uploads, id).await? {
        Some(all) => all,
        None if labels::time_of_id(placement.text()).is_some() => Vec::new(),
        None => {
            let found = find_earlier_files(&context.local, inspected).await?;
            save(context, id, &found).await.map(|()| found)?
        }
    };
    if all.is_empty() {
        return Ok(all);
    }
    let (mut filter, mut remaining) = (
        UploadFilter::new(&context.local, inspected).await?,
        Vec::new(),
    );
    for upload in &all {
        remaining.extend(upload.outside_of_mounts(&mut filter).await?);
    }
    Ok(remaining)
}

/// Returns the files that a container had in addition to its image when it started. Version 0.1.2 has stored no uploads.
async fn find_earlier_files(engine: &Engine, inspected: &Value) -> ApiResult<Vec<Upload>> {
    let time = |text: &Value| OffsetDateTime::parse(text.text(), &Rfc3339).ok();
    let (id, started) = (
        inspected["Id"].text(),
        time(&inspected["State"]["StartedAt"]),
    );
    let started = started.filter(|_| inspected["State"]["Status"] != "created");
    let changes = engine
        .json(ApiRequest::get(format!("/containers/{id}/changes")))
        .await?;
    let (mut uploads, mut bytes) = (Vec::new(), 0);
    let mounts = inspected["Mounts"].items();
    let paths = changes
        .items()
        .iter()
        .filter(|it| it["Kind"] != 2)
        .map(|it| it["Path"].text());
    let paths = paths.filter(|path| {
        !path.ends_with("/docker-init")
            && !mounts
                .iter()
                .any(|it| Path::new(path).starts_with(it["Destination"].text()))
    });
    let mut paths = Vec::from_iter(paths);
    // Caches and temporary files are deep in the tree.
    paths.sort_by_key(|path| {
        (
            !path.starts_with("/run/secrets/"),
            path.matches('/').count(),
        )
    });
    for path in paths.into_iter().take(MAX_CHANGES) {
        let request = ApiRequest::get(format!("/containers/{id}/archive")).param("path", path);
        let stat = match upload_filter::stat(engine, id, path).await {
            Err(error) if error.status != StatusCode::SERVICE_UNAVAILABLE => continue,
            stat => stat?,
        };
        let size = stat["size"]
            .as_u64()
            .and_then(|it| usize::try_from(it).ok());
        if stat["mode"]
            .as_u64()
            .is_some_and(|mode| mode & GO_MODE_TYPE == 0)
            && started.is_none_or(|started| time(&stat["mtime"]).is_some_and(|it| it <= started))
            && size.is_some_and(|size| bytes + size < MAX_BYTES / 2)
        {
            let archive = read_body(engine.call(request).await?.into_body()).await;
            let archive = archive.map_err(|error| engine.unreachable(&error))?;
            bytes += archive.len();
            let mut query = Query::default();
            query.set("path", "/");
            uploads.push(Upload::new(
                query.encode(),
                &with_full_name(&archive, path)?,
            ));
        }
    }
    Ok(uploads)
}

/// An engine exports a file without its directory, which a new container can lack.
fn with_full_name(archive: &[u8], path: &str) -> ApiResult<Vec<u8>> {
    let convert = || {
        let mut builder = tar::Builder::new(Vec::new());
        for entry in tar::Archive::new(archive).entries()?.take(1) {
            let entry = entry?;
            builder.append_data(
                &mut entry.header().clone(),
                path.trim_start_matches('/'),
                entry,
            )?;
        }
        builder.into_inner()
    };
    convert().map_err(|error| ApiError::internal(format!("could not read {path}: {error}")))
}
