//! The node that volumes leave. It decides the outcome, and completes it after any restart.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::NodeAddr;
use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{Report, Reservation, Shipment, Transfer};
use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::images;
use crate::inventory::change_transfers;
use crate::json::Json;
use crate::pruning::{outlast_prunes, spares};
use crate::relocation::recipe::volumes_of;
use crate::relocation::store::{self, Kind};
use crate::relocation::{moves, peer_request};
use crate::removals::is_running;
use crate::request::ApiRequest;
use crate::response::{self, BodySender, Response, json_line};
use crate::volumes::disk::{self, Disk, LocalVolume};
use crate::volumes::{self, Usage, VolumeLocation, backup};
use crate::{containers, duplicates, labels, locks};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// After this time without an answer of the target, the client gets an error. The transfer continues.
const PATIENCE: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Phase {
    /// After an interruption, the containers start here again.
    Copying,
    /// Only the target's refusal or removal can undo it.
    Committed,
    /// The target has the data, and the volumes here are being deleted.
    Delivered,
}

/// The stored intent.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::relocation) struct Departure {
    phase: Phase,
    shipment: Shipment,
    /// The state of each volume before its copy.
    usages: BTreeMap<String, Usage>,
}

/// The name of each successor that should run, with its id, or else why it has not started.
pub(in crate::relocation) type Started = Vec<(String, Result<String, String>)>;

/// Moves the containers with these ids, which must be all users of their volumes. The move continues without the client.
pub(in crate::relocation) fn respond(
    context: &Arc<Context>,
    request: &ApiRequest,
) -> ApiResult<Response> {
    let ids = Vec::from_iter(request.query.all("container").map(str::to_owned));
    let (to, shared) = (request.query.get("node").parse()?, Arc::clone(context));
    let (sender, response) = response::json_stream();
    context.spawn(async move {
        let result = run(&shared, &ids, to, &sender).await;
        let _ = sender
            .send(line(&Report::End(result.map_err(|it| it.message))))
            .await;
    });
    Ok(response)
}

fn line(report: &Report<Started>) -> std::io::Result<bytes::Bytes> {
    Ok(json_line(&json!(report)))
}

async fn run(
    context: &Context,
    ids: &[String],
    to: NodeAddr,
    client: &BodySender,
) -> ApiResult<Started> {
    let nodes = context.nodes();
    let target = moves::live_engine(&nodes, to)?;
    let mut departure = Departure::prepare(context, ids, target).await?;
    let copied = departure.copy(context, target, client).await;
    departure
        .conclude(context, copied.err(), Some(client))
        .await
}

/// Completes the transfers of an earlier process.
pub(in crate::relocation) async fn resume(context: Arc<Context>, ids: Vec<String>) {
    for id in ids {
        match store::read::<Departure>(&context, Kind::Departure, &id).await {
            Ok(Some(mut departure)) => {
                let shared = Arc::clone(&context);
                context.spawn(async move {
                    departure.protect_after_upgrade(&shared).await;
                    let _ = departure.conclude(&shared, None, None).await;
                });
            }
            Ok(None) => {}
            Err(error) => tracing::warn!(%error, id, "could not continue a move of volumes"),
        }
    }
}

/// Repeats an operation until it succeeds. The engine can be stopped, and the disk can be full.
async fn persist<F: Future<Output = ApiResult<T>>, T>(operation: impl Fn() -> F) -> T {
    let mut last = None;
    loop {
        match operation().await {
            Ok(value) => return value,
            Err(error) if last.as_ref() == Some(&error) => {}
            Err(error) => {
                tracing::warn!(error = %last.insert(error), "a move of volumes repeats a step")
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Sends a request for a container. Succeeds if a client of the engine has removed that container.
async fn change(context: &Context, id: &str, request: ApiRequest) -> ApiResult<()> {
    match context.local.json(request).await {
        Err(error) if !context.local.lacks(id).await => Err(error),
        _ => Ok(()),
    }
}

async fn set_restart_policy(context: &Context, id: &str, policy: &Value) -> ApiResult<()> {
    let request = ApiRequest::post(format!("/containers/{id}/update"));
    change(context, id, request.json(&json!({"RestartPolicy": policy}))).await
}

impl Departure {
    /// Checks the target, and copies the images. This changes nothing else.
    async fn prepare(context: &Context, ids: &[String], target: &Engine) -> ApiResult<Self> {
        let mut all = Vec::new();
        for id in ids {
            let inspected = context.local.inspect(id).await?;
            let name = inspected["Name"].text().trim_start_matches('/');
            // The successor would count as new, and lose its clients to the duplicate.
            let (applications, node) = (context.cluster.applications(), context.local.node);
            duplicates::check_unique(&applications, &context.nodes(), node, name)?;
            all.push(inspected);
        }
        all.sort_by(|a, b| {
            a["State"]["StartedAt"]
                .text()
                .cmp(b["State"]["StartedAt"].text())
        });
        let mut volumes = Vec::new();
        for name in BTreeSet::from_iter(all.iter().flat_map(volumes_of).map(|it| it.source)) {
            volumes.push(
                context
                    .local
                    .json(ApiRequest::get(format!("/volumes/{name}")))
                    .await?,
            );
        }
        let local = volumes.iter().filter(|it| !volumes::is_shared(it));
        let mut usages = BTreeMap::new();
        for name in local.map(|it| it["Name"].text()) {
            usages.insert(
                name.to_owned(),
                LocalVolume::open(context, name).await?.measure().await?,
            );
        }
        check_target(context, target, &usages).await?;
        let keys = all.iter().map(|it| {
            [
                it["Config"]["Labels"][labels::ID].text().to_owned(),
                labels::new_id(),
            ]
        });
        let transfer = Transfer {
            id: labels::new_id(),
            from: context.local.node,
            to: target.node,
            volumes: usages.keys().cloned().collect(),
            containers: keys.collect(),
        };
        let mut containers = Vec::new();
        for inspected in &all {
            let arrival = moves::pack(context, inspected, target, true).await?;
            containers.push((arrival, is_running(inspected)));
        }
        let shipment = Shipment {
            transfer,
            volumes,
            containers,
        };
        Ok(Self {
            phase: Phase::Copying,
            shipment,
            usages,
        })
    }

    fn ids(&self) -> impl DoubleEndedIterator<Item = &str> {
        self.shipment
            .containers
            .iter()
            .map(|it| it.0.recipe.id.as_str())
    }

    /// The ids of the containers change if a prune removes them, but their keys stay.
    fn keys(&self) -> impl Iterator<Item = &str> {
        let containers = self.shipment.transfer.containers.iter();
        containers.map(|[key, _]| key.as_str())
    }

    /// Protects the containers, their volumes and their copies from prunes on both nodes.
    async fn protect(&self, context: &Context, target: &Engine) -> ApiResult<()> {
        let recipes = self.shipment.containers.iter().map(|it| &it.0.recipe);
        let networks = recipes.clone().flat_map(|recipe| recipe.networks.entries());
        let reservation = json!(Reservation {
            transfer: self.shipment.transfer.clone(),
            images: recipes.map(|recipe| recipe.image.clone()).collect(),
            networks: networks.map(|(name, _)| name.clone()).collect(),
        });
        let reserve = outlast_prunes(|| async {
            let request = peer_request("reserve").json(&reservation);
            if target.keeps_objects
                && let Err(error) = target.json(request).await
            {
                // A prune can have removed an image from the target since its copy.
                for id in Vec::from_iter(self.ids()) {
                    images::replicate(context, &context.local.inspect(id).await?, target).await?;
                }
                return Err(error);
            }
            Ok(())
        });
        let keep = async {
            for id in Vec::from_iter(self.ids()) {
                spares::keep(context, id).await?;
            }
            Ok(())
        };
        let (reserved, kept) = tokio::join!(reserve, keep);
        reserved.and(kept).map_err(|error| {
            ApiError::conflict(format!("it could not be protected from a prune: {error}"))
                .with_hint("nothing was stopped; repeat the command")
        })
    }

    async fn save(&self, context: &Context) -> ApiResult<()> {
        let bytes = json!(self).to_string().into();
        store::write(context, Kind::Departure, &self.shipment.transfer.id, bytes).await
    }

    /// Version 0.1.3 has no spares, and its transfer can still wait for the target.
    async fn protect_after_upgrade(&self, context: &Context) {
        for (id, key) in Vec::from_iter(self.ids().zip(self.keys())) {
            if self.phase == Phase::Committed && !spares::exists(context, key) {
                persist(|| context.local.json(ApiRequest::get("/version"))).await;
                spares::try_keep(&context.local, id).await;
            }
        }
    }

    /// Stops the containers, has the volumes copied, and commits.
    async fn copy(
        &mut self,
        context: &Context,
        target: &Engine,
        client: &BodySender,
    ) -> ApiResult<()> {
        let transfer = self.shipment.transfer.clone();
        let locks = locks::lock(
            context,
            transfer
                .volumes
                .iter()
                .map(|it| volumes::lock_name(it))
                .collect(),
        )
        .await;
        for name in &transfer.volumes {
            VolumeLocation::find(context, name).await?;
        }
        self.check_users(context, true).await?;
        self.save(context).await?;
        change_transfers(context, |all| all.extend([transfer.clone()]), []).await?;
        drop(locks);
        if let Some(name) = transfer
            .volumes
            .iter()
            .find(|it| backup::is_being_exported(context, it))
        {
            return Err(
                ApiError::conflict(format!("the volume {name} is being exported"))
                    .with_hint("wait for the end of that"),
            );
        }
        self.protect(context, target).await?;
        tracing::info!(volumes = ?transfer.volumes, node = %target.name, "stops containers, and moves their volumes");
        for id in Vec::from_iter(self.ids().rev()) {
            change(
                context,
                id,
                ApiRequest::post(format!("/containers/{id}/stop")),
            )
            .await?;
        }
        let mut done = 0;
        for (name, usage) in &mut self.usages {
            let volume = LocalVolume::open(context, name).await?;
            *usage = volume.measure().await?;
            let request = peer_request("fetch")
                .param("id", &transfer.id)
                .param("node", transfer.from);
            let progress = |bytes| drop(client.try_send(line(&Report::Copied(done + bytes))));
            let fetch = Report::<String>::follow(target, request.param("volume", name), progress);
            let (copy, original) = tokio::try_join!(fetch, volume.digest())?;
            if copy != original {
                return Err(ApiError::conflict(format!("the copy of the volume {name} on {} differs from it", target.name))
                    .with_hint("stop other programs that write to the volume; both file systems must store the same attributes"));
            }
            done += usage.bytes;
        }
        // A power cut of this host must not revive a writer.
        for id in Vec::from_iter(self.ids()) {
            set_restart_policy(context, id, &json!({"Name": "no"})).await?;
        }
        Disk::sync(context).await?;
        self.check_unchanged(context).await?;
        self.phase = Phase::Committed;
        self.save(context)
            .await
            .inspect_err(|_| self.phase = Phase::Copying)
    }

    /// Fails with 409 if a further container has one of the volumes, or if a container runs that may not.
    async fn check_users(&self, context: &Context, may_run: bool) -> ApiResult<()> {
        for name in self.usages.keys() {
            let users = disk::users(&context.local, name).await?;
            let is_expected = |user: &&Value| {
                self.keys().any(|key| user["Labels"][labels::ID] == key)
                    && (may_run || !is_running(user))
            };
            if let Some(user) = users.iter().find(|it| !is_expected(it)) {
                let user = labels::container_name(user);
                return Err(ApiError::conflict(format!(
                    "{user} has begun to use the volume {name} during its move"
                )));
            }
        }
        Ok(())
    }

    /// Fails with 409 if a client of the engine or a program of the host has used a volume since its copy.
    async fn check_unchanged(&self, context: &Context) -> ApiResult<()> {
        self.check_users(context, false).await?;
        for (name, usage) in &self.usages {
            let volume = match LocalVolume::open(context, name).await {
                // The copy is then the only one.
                Err(error) if error.is_not_found() => continue,
                volume => volume?,
            };
            if volume.measure().await?.fingerprint != usage.fingerprint {
                return Err(ApiError::conflict(format!(
                    "the volume {name} has changed during its move"
                ))
                .with_hint("stop other programs that write to it"));
            }
        }
        Ok(())
    }

    /// Returns the change that [`check_unchanged`](Self::check_unchanged) finds, as soon as the engine responds.
    async fn find_change(&self, context: &Context) -> Option<ApiError> {
        persist(|| async move {
            match self.check_unchanged(context).await {
                Err(error) if error.status != StatusCode::CONFLICT => Err(error),
                result => Ok(result.err()),
            }
        })
        .await
    }

    /// Brings the transfer to its end, from any phase. `failure` is that of the copy.
    async fn conclude(
        &mut self,
        context: &Context,
        failure: Option<ApiError>,
        client: Option<&BodySender>,
    ) -> ApiResult<Started> {
        let transfer = self.shipment.transfer.clone();
        let mut result = match self.phase {
            Phase::Copying => {
                Err(failure.unwrap_or_else(|| ApiError::unavailable("its agent has restarted")))
            }
            Phase::Committed => self.deliver(context, client).await,
            Phase::Delivered => Ok(Started::new()),
        };
        match &result {
            Err(error) => {
                // The message of an engine can contain settings of a container.
                tracing::warn!(volumes = ?transfer.volumes, status = %error.status, "a move has failed, and its volumes stay");
                if let Some(name) = persist(|| self.restart(context)).await {
                    result = Err(ApiError::conflict(format!(
                        "{name} could not start again after this failure: {error}"
                    )));
                }
            }
            Ok(_)
                if self.phase == Phase::Committed
                    && let Some(change) = self.find_change(context).await =>
            {
                tracing::warn!(%change, "keeps the volumes of a completed move, because they differ from their copies");
                result = Err(ApiError::conflict(format!(
                    "both nodes have its volumes now: {}",
                    change.message
                )));
            }
            Ok(_) => {
                self.phase = Phase::Delivered;
                persist(|| self.delete(context)).await;
            }
        }
        persist(|| async {
            volumes::announce(&context.local).await?;
            change_transfers(context, |all| all.retain(|it| *it != transfer), []).await?;
            store::remove(context, Kind::Departure, &transfer.id).await
        })
        .await;
        result
    }

    /// Asks the target until it has installed everything, has refused that, or is no member any more.
    async fn deliver(&self, context: &Context, client: Option<&BodySender>) -> ApiResult<Started> {
        let (started, to, mut is_checked) =
            (Instant::now(), self.shipment.transfer.to, client.is_some());
        loop {
            let nodes = context.nodes();
            let node = nodes.0.get(&to);
            let node = node
                .ok_or_else(|| ApiError::conflict(format!("{to} was removed from the cluster")))?;
            if let Some(target) = &node.engine {
                let change = match is_checked {
                    true => None,
                    false => self.find_change(context).await,
                };
                let request = peer_request("install").param("cancel", change.is_some());
                match target
                    .typed::<Result<Started, String>>(request.json(&json!(self.shipment)))
                    .await
                {
                    Ok(answer) => {
                        return answer.map_err(|refusal| {
                            change.unwrap_or_else(|| ApiError::conflict(refusal))
                        });
                    }
                    Err(error) => {
                        tracing::debug!(status = %error.status, "the target of a move has not answered")
                    }
                }
            }
            if let Some(client) = client.filter(|_| started.elapsed() > PATIENCE) {
                let name = &node.name;
                let error = ApiError::unavailable(format!("{name} has become unreachable after its volumes have arrived, and the move ends when it returns"))
                    .with_hint(format!("start {name}; arpanet2 forget {name} starts the container on its earlier node"));
                let _ = client.try_send(line(&Report::End(Err(error.message))));
            }
            is_checked = false;
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns the name of a container that could not start.
    async fn restart(&self, context: &Context) -> ApiResult<Option<String>> {
        let mut failed = None;
        for ((arrival, should_run), key) in
            Vec::from_iter(self.shipment.containers.iter().zip(self.keys()))
        {
            let (recipe, engine) = (&arrival.recipe, &context.local);
            let Some(listed) = spares::find(context, key).await? else {
                failed = failed.or(should_run.then(|| recipe.name.clone()));
                continue;
            };
            let id = listed["Id"].text();
            let inspected = engine.inspect(id).await?;
            let policy = &recipe.settings["HostConfig"]["RestartPolicy"];
            if inspected["HostConfig"]["RestartPolicy"] != *policy {
                set_restart_policy(context, id, policy).await?;
            }
            if *should_run && !is_running(&inspected) {
                let request = ApiRequest::post(format!("/containers/{id}/start"));
                match containers::start(context, (engine, &inspected), &recipe.addresses, request)
                    .await
                {
                    Err(error) if error.status == StatusCode::SERVICE_UNAVAILABLE => {
                        return Err(error);
                    }
                    Ok(response) if response.status().as_u16() < 400 => {}
                    _ => failed = Some(recipe.name.clone()),
                }
            }
        }
        // The restart policies must outlast the intent.
        let _ = Disk::sync(context).await;
        Ok(failed)
    }

    async fn delete(&self, context: &Context) -> ApiResult<()> {
        // A full disk can be the reason for the move. Without this phase, a restart only keeps the rest of the volumes.
        let _ = self.save(context).await;
        for key in Vec::from_iter(self.keys()) {
            if let Some(listed) = spares::give_up(context, key).await? {
                let id = listed["Id"].text();
                change(context, id, context.local.removal(id)).await?;
            }
        }
        for name in self.usages.keys() {
            disk::remove_local(context, name).await?;
        }
        // After a power cut, the volumes must not return without the intent.
        Disk::sync(context).await
    }
}

async fn check_target(
    context: &Context,
    target: &Engine,
    usages: &BTreeMap<String, Usage>,
) -> ApiResult<()> {
    let (own, other) = (
        Disk::measure(context, Vec::new()).await?,
        target.typed::<Disk>(peer_request("disk")).await?,
    );
    let total = |field: fn(&Usage) -> u64| usages.values().map(field).sum::<u64>();
    let lacks_inodes = other
        .free_files
        .is_some_and(|free| free < total(|it| it.files));
    let obstacle = Disk::shortage(other.room, total(|it| it.bytes))
        .or_else(|| lacks_inodes.then(|| "has too few free inodes".to_owned()))
        .or_else(|| {
            (own.user_mapping != other.user_mapping)
                .then(|| "maps the users of containers differently".to_owned())
        });
    match obstacle {
        Some(obstacle) => Err(ApiError::conflict(format!("{} {obstacle}", target.name))
            .with_hint("choose another node")),
        None => Ok(()),
    }
}
