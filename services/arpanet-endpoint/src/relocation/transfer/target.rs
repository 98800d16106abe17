//! The node that gets volumes. Each of its steps can be repeated, and it discards the copies that their source has given up.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::NodeAddr;
use arpanet_util::file::replace_file_durably;
use hyper::StatusCode;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::source::Started;
use super::{Report, Reservation, Shipment, Transfer, lock, mutex};
use crate::context::Context;
use crate::error::{ApiError, ApiResult};
use crate::inventory::{REFRESH_PATH, Removal, change_transfers};
use crate::json::Json;
use crate::pruning::keepers::{self, Owner};
use crate::pruning::{retry_if_missing, spares};
use crate::relocation::body::{self, Arrival, Successor};
use crate::relocation::{moves, peer_request};
use crate::replacement::{Generation, Order, addresses};
use crate::request::ApiRequest;
use crate::response::{self, Response, json_line};
use crate::volumes::disk::{self, Disk, LocalVolume, parse_staging, staging_labels, staging_name};
use crate::volumes::{self, backup};
use crate::{containers, labels};

/// The file beside the data of a verified copy, until the receipt. It has the id of the transfer.
const MARKER: &str = "arpanet2-transfer";
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);

fn owner(transfer: &Transfer) -> Owner {
    Owner::Arrival(transfer.from, transfer.id.clone())
}

async fn discard_staged(context: &Context, transfer: &Transfer) -> ApiResult<()> {
    let volumes = Vec::from_iter(transfer.volumes.iter().map(String::as_str));
    disk::discard_staged(context, &volumes, (transfer.from, &transfer.id)).await
}

/// Creates the staging volumes of a transfer, and keeps them with its images and networks.
pub(in crate::relocation) async fn reserve(
    context: Arc<Context>,
    mut request: ApiRequest,
) -> ApiResult<()> {
    let Reservation {
        transfer,
        images,
        networks,
    } = request.take_typed().await?;
    let (_lock, owner) = (lock(&context, &transfer.id).await, owner(&transfer));
    keepers::keep_networks(&context, &owner, &networks).await?;
    let mut staged = Vec::new();
    for name in &transfer.volumes {
        let all_labels = staging_labels(name, (transfer.from, &transfer.id));
        let volume =
            LocalVolume::create(&context, &staging_name(name, &transfer.id), &all_labels).await?;
        staged.push(volume.name);
    }
    for image in &images {
        keepers::keep(
            &context,
            &owner,
            Some(image),
            staged.iter().map(String::as_str),
        )
        .await?;
    }
    Ok(())
}

/// Copies a `volume` of a `node` into a staging volume, and reports its digest. This ends when the client disconnects.
pub(in crate::relocation) fn fetch(
    context: &Arc<Context>,
    request: &ApiRequest,
) -> ApiResult<Response> {
    let [id, name] = ["id", "volume"].map(|it| request.query.get(it).to_owned());
    let (source, shared) = (request.query.get("node").parse()?, Arc::clone(context));
    let (sender, response) = response::json_stream();
    context.spawn(async move {
        let line = |report: Report<String>| Ok(json_line(&json!(report)));
        let (mut bytes, mut reported) = (0, Instant::now());
        let progress = |count: usize| {
            bytes += count as u64;
            if reported.elapsed() >= PROGRESS_INTERVAL {
                reported = Instant::now();
                let _ = sender.try_send(line(Report::Copied(bytes)));
            }
        };
        let _lock = lock(&shared, &id).await;
        let result = tokio::select! {
            result = stage(&shared, &name, (source, &id), progress) => result,
            () = sender.closed() => return,
        };
        if result.is_err() {
            let _ = disk::discard_staged(&shared, &[&name], (source, &id)).await;
        }
        let _ = sender
            .send(line(Report::End(result.map_err(|it| it.message))))
            .await;
    });
    Ok(response)
}

async fn stage(
    context: &Context,
    name: &str,
    (source, id): (NodeAddr, &str),
    progress: impl FnMut(usize),
) -> ApiResult<String> {
    let (staging, nodes) = (
        LocalVolume::stage(context, name, (source, id)).await?,
        context.nodes(),
    );
    let mut archive = backup::request_archive(moves::live_engine(&nodes, source)?, name).await?;
    staging.unpack(&mut archive, progress).await?;
    let (digest, ()) = tokio::try_join!(staging.digest(), staging.sync())?;
    let id = id.to_owned();
    let mark =
        move |path: &Path| replace_file_durably(&path.with_file_name(MARKER), id.as_bytes(), 0o600);
    staging.access("store", mark).await.map(|()| digest)
}

/// Returns a volume of this node with whether it has the marker of a transfer, or `None` if it does not exist.
async fn find<'a>(
    context: &'a Context,
    name: &str,
    id: &str,
) -> ApiResult<Option<(LocalVolume<'a>, bool)>> {
    let volume = match LocalVolume::open(context, name).await {
        Err(error) if error.is_not_found() => return Ok(None),
        volume => volume?,
    };
    let read = |path: &Path| match fs::read(path.with_file_name(MARKER)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        content => content,
    };
    let is_marked = volume.access("read", read).await? == id.as_bytes();
    Ok(Some((volume, is_marked)))
}

/// Handles the commit of the source. The inner error is a refusal, after which this node has nothing of the transfer.
pub(in crate::relocation) async fn install(
    context: Arc<Context>,
    mut request: ApiRequest,
) -> ApiResult<Result<Started, String>> {
    let Shipment {
        transfer,
        volumes,
        containers,
    } = request.take_typed().await?;
    let (context, transfer) = (&*context, &transfer);
    let _lock = lock(context, &transfer.id).await;
    let has_receipt = || context.inventory.transfers().contains(transfer);
    let accept = async {
        if request.query.is_true("cancel") {
            return Err(ApiError::conflict("its source has cancelled it"));
        }
        let (mut empty_volumes, mut refresh) = (Vec::new(), ApiRequest::post(REFRESH_PATH));
        for volume in &volumes {
            let body = volumes::creation_body(volume["Name"].text(), volume);
            let request = ApiRequest::post("/volumes/create").json(&body);
            context.local.json(request).await?;
        }
        // The spares of the containers take these keepers over.
        for (Arrival { recipe, .. }, _) in &containers {
            let mounted = recipe.volumes.iter().map(|mount| mount.source.as_str());
            keepers::keep(
                context,
                &owner(transfer),
                Some(&recipe.image),
                Vec::from_iter(mounted),
            )
            .await?;
        }
        for volume in volumes.iter().filter(|volume| !volumes::is_shared(volume)) {
            let is_empty = install_volume(context, volume["Name"].text(), &transfer.id).await?;
            empty_volumes.extend(is_empty.then(|| volume["Name"].text()));
        }
        for ((arrival, should_run), [_, key]) in containers.into_iter().zip(&transfer.containers) {
            let order = if should_run {
                Order::MoveStopFirst
            } else {
                Order::MoveStopped
            };
            let earlier = Generation::of(&arrival.recipe.settings["Labels"]).unwrap_or_default();
            let generation = Generation {
                number: earlier.number.saturating_add(1),
                order,
            };
            let name = arrival.recipe.name.clone();
            remove_unstarted(context, key).await?;
            let successor = Successor {
                key: key.clone(),
                generation,
                empty_volumes: &empty_volumes,
            };
            body::create(context, arrival, successor).await?;
            let rename = || async {
                let listed = spares::find(context, key).await?.unwrap_or_default();
                let id = listed["Id"].text().to_owned();
                let request = ApiRequest::post(format!("/containers/{id}/rename"));
                context
                    .local
                    .json(request.param("name", &name))
                    .await
                    .map(|_| id)
            };
            refresh
                .query
                .append("container", &retry_if_missing(rename).await?);
        }
        Disk::sync(context).await?;
        // A node that knows the receipt must know the volumes and the containers.
        context.local.json(refresh).await?;
        let removals = transfer.containers.iter().map(|[key, _]| Removal {
            node: transfer.from,
            placement: key.clone(),
            with_volumes: false,
            only_if_stopped: true,
        });
        change_transfers(context, |all| all.extend([transfer.clone()]), removals).await
    };
    if !has_receipt()
        && let Err(error) = accept.await
    {
        if error.status == StatusCode::SERVICE_UNAVAILABLE || has_receipt() {
            return Err(error);
        }
        return undo(context, transfer).await.map(|()| Err(error.message));
    }
    finish(context, transfer).await.map(Ok)
}

/// Gives the directory of a staging volume to a new volume, together with its marker. Returns whether the volume is empty.
async fn install_volume(context: &Context, name: &str, id: &str) -> ApiResult<bool> {
    let node = &context.local.name;
    if let Some((volume, true)) = find(context, name, id).await? {
        return volume.is_empty().await;
    }
    let Some((staging, true)) = find(context, &staging_name(name, id), id).await? else {
        return Err(ApiError::conflict(format!(
            "the copy of the volume {name} was removed from {node}"
        )));
    };
    let volume = LocalVolume::open(context, name).await?;
    if !volume.is_empty().await? || !disk::users(&context.local, name).await?.is_empty() {
        return Err(ApiError::conflict(format!(
            "{node} has got another volume {name} meanwhile"
        )));
    }
    let staged = staging.path.with_file_name("");
    let replace = move |path: &Path| {
        let _ = fs::remove_dir(path);
        fs::rename(staged, path.with_file_name(""))
    };
    volume.access("install", replace).await?;
    volume.is_empty().await
}

/// A container that a client of the engine has started can have written data, so it stays.
async fn remove_unstarted(context: &Context, key: &str) -> ApiResult<()> {
    let listed = spares::give_up(context, key).await?;
    if let Some(listed) = listed.filter(|listed| listed["State"] == "created") {
        let engine = &context.local;
        engine.json(engine.removal(listed["Id"].text())).await?;
    }
    Ok(())
}

async fn undo(context: &Context, transfer: &Transfer) -> ApiResult<()> {
    for [_, key] in &transfer.containers {
        remove_unstarted(context, key).await?;
    }
    discard_staged(context, transfer).await?;
    for name in &transfer.volumes {
        match find(context, name, &transfer.id).await {
            Ok(Some((volume, is_marked))) => {
                let is_own = is_marked || volume.is_empty().await?;
                if is_own && disk::users(&context.local, name).await?.is_empty() {
                    volume.remove().await?;
                }
            }
            Err(error) if error.status != StatusCode::CONFLICT => return Err(error),
            _ => {}
        }
    }
    Disk::sync(context).await
}

/// Starts the containers of a transfer with a receipt, and removes its traces.
async fn finish(context: &Context, transfer: &Transfer) -> ApiResult<Started> {
    for name in &transfer.volumes {
        if let Ok(Some((volume, true))) = find(context, name, &transfer.id).await {
            volume
                .access("store", |path| fs::remove_file(path.with_file_name(MARKER)))
                .await?;
        }
    }
    let mut started = Started::new();
    for [_, key] in &transfer.containers {
        let Some(listed) = spares::find(context, key).await? else {
            continue;
        };
        let (id, engine) = (listed["Id"].text(), &context.local);
        if Generation::of(&listed["Labels"]).is_some_and(|it| it.order == Order::MoveStopFirst) {
            let inspected = engine.inspect(id).await?;
            let failure = inspected["State"]["Error"].text();
            let result = match (listed["State"].text(), failure) {
                ("created", "") => start(context, &inspected).await?,
                ("created", failure) => Err(failure.to_owned()),
                _ => Ok(()),
            };
            started.push((
                labels::container_name(&listed).to_owned(),
                result.map(|()| id.to_owned()),
            ));
        }
        engine
            .json(ApiRequest::post(REFRESH_PATH).param("container", id))
            .await?;
    }
    discard_staged(context, transfer).await.map(|()| started)
}

async fn start(context: &Context, inspected: &Value) -> ApiResult<Result<(), String>> {
    let request = ApiRequest::post(format!("/containers/{}/start", inspected["Id"].text()));
    let former = addresses::for_first_start(inspected);
    let start = async {
        response::check_status(
            containers::start(context, (&context.local, inspected), &former, request).await?,
        )
        .await
    };
    match start.await {
        Err(error) if error.status == StatusCode::SERVICE_UNAVAILABLE => Err(error),
        result => Ok(result.map(drop).map_err(|it| it.message)),
    }
}

/// Completes the transfers with a receipt after a restart, and removes the receipts, keepers and staging volumes that no source needs any more.
pub(in crate::relocation) async fn follow(context: Arc<Context>) {
    let (mut changes, local) = (context.nodes.subscribe(), context.local.node);
    let receipts = || {
        Vec::from_iter(
            context
                .inventory
                .transfers()
                .into_iter()
                .filter(|it| it.to == local),
        )
    };
    let mut unfinished = receipts();
    loop {
        for transfer in std::mem::take(&mut unfinished) {
            let _lock = lock(&context, &transfer.id).await;
            unfinished.extend(
                finish(&context, &transfer)
                    .await
                    .is_err()
                    .then_some(transfer),
            );
        }
        let nodes = context.nodes();
        // A source that joins again can repeat its request, so its receipt stays.
        let mut receipts = receipts();
        receipts.retain(|it| nodes.0.contains_key(&it.from));
        for transfer in receipts.iter().filter(|it| !unfinished.contains(it)) {
            if has_ended(&context, transfer.from, &transfer.id).await {
                let _ = change_transfers(&context, |all| all.retain(|it| it != transfer), []).await;
            }
        }
        let inventories = nodes.0.get(&local).into_iter().flat_map(|it| &it.inventory);
        let all = inventories.flat_map(|it| it.volumes.values());
        let staged = Vec::from_iter(all.filter_map(|it| parse_staging(&it.labels)));
        let mut owners = context.keepers.owners();
        owners.retain(|owner| matches!(owner, Owner::Arrival(..)));
        for owner in &owners {
            if let Owner::Arrival(source, id) = owner
                && unfinished.iter().all(|transfer| transfer.id != *id)
                && let Ok(_lock) = mutex(&context, id).try_lock_owned()
                && (!nodes.0.contains_key(source) || has_ended(&context, *source, id).await)
            {
                let _ = keepers::release(&context, owner).await;
            }
        }
        for (source, id, name) in &staged {
            let _ = sweep(&context, *source, id, name).await;
        }
        match receipts.is_empty() && staged.is_empty() && unfinished.is_empty() && owners.is_empty()
        {
            true => drop(changes.changed().await),
            false => sleep(SWEEP_INTERVAL).await,
        }
    }
}

/// Whether a source confirms that it no longer has the intent.
async fn has_ended(context: &Context, source: NodeAddr, id: &str) -> bool {
    let Some(engine) = context.nodes().engine(source).cloned() else {
        return false;
    };
    engine.typed(peer_request("ended").param("id", id)).await == Ok(true)
}

/// A verified copy stays if its volume was lost.
async fn sweep(context: &Context, source: NodeAddr, id: &str, name: &str) -> ApiResult<()> {
    let Ok(_lock) = mutex(context, id).try_lock_owned() else {
        return Ok(());
    };
    let (nodes, Some((staging, is_verified))) = (
        context.nodes(),
        find(context, &staging_name(name, id), id).await?,
    ) else {
        return Ok(());
    };
    let original = ApiRequest::get(format!("/volumes/{name}"));
    let is_obsolete = match nodes.0.contains_key(&source) {
        true => {
            has_ended(context, source, id).await
                && !(is_verified && nodes.ask_all(&original).await?.found.is_empty())
        }
        false => !is_verified,
    };
    match is_obsolete {
        true => staging.remove().await,
        false => Ok(()),
    }
}
