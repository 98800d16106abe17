//! A *keeper* is an idle container that keeps an image and volumes in use, so that no prune deletes them.
//!
//! Each keeper has one or more [owners](Owner), and is removed when its last owner is released.
//! Clients of the endpoint do not see keepers.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arpanet_core::blocking::{PersistedValue, run_blocking};
use arpanet_core::{NodeAddr, Result};
use arpanet_util::file::replace_file_durably;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::{idle_program, outlast_prunes};
use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::host::LocalHost;
use crate::inventory::{publish_kept_networks, stable_hash};
use crate::json::Json;
use crate::pool::Route;
use crate::request::ApiRequest;
use crate::response::{JsonLines, full_body};
use crate::volumes::disk;
use crate::{labels, state_file};

const NAME_PREFIX: &str = "arpanet2-keeper-";
/// The value of [`labels::KEEPER`] for a keeper with an image of its own. That image is removed
/// with the keeper.
const OWN_IMAGE: &str = "own-image";
/// The file name of the idle program in the state directory.
///
/// A prune can remove a keeper until it has started. Keepers mount the program, because an upload
/// would make that time much longer.
const PROGRAM_FILE: &str = "keeper-program";

/// The reason for which objects are kept.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Owner {
    /// The [spare](super::spares) of the container with this [key](labels::key).
    Spare(String),
    /// The recipe of the container with this id, on a deputy.
    Recipe(String),
    /// The transfer or import with this id, whose data comes from this node.
    Arrival(NodeAddr, String),
}

/// The objects that are kept for one owner.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Claim {
    /// The names of its keepers.
    keepers: BTreeSet<String>,
    /// The volumes that these keepers mount.
    volumes: BTreeSet<String>,
    /// The networks that the cluster keeps for the owner. Keepers do not join them, because a
    /// keeper in a network would get an address and a name.
    networks: BTreeSet<String>,
}

/// The content of `endpoint-keepers.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct StoredClaims {
    claims: Vec<(Owner, Claim)>,
}

/// The claims of this node. A claim is stored before its keeper starts, and stays until the keeper
/// is removed.
#[derive(Debug)]
pub(crate) struct Keepers(PersistedValue<StoredClaims>);

impl Keepers {
    pub(crate) async fn open(state_dir: &Path) -> Result<Self> {
        let path = state_dir.join("endpoint-keepers.json");
        Ok(Self(state_file::open(path).await?))
    }

    pub(crate) fn owners(&self) -> Vec<Owner> {
        let stored = self.0.get();
        let owners = stored.claims.iter().map(|(owner, _)| owner);
        owners.cloned().collect()
    }

    fn claim(&self, owner: &Owner) -> Option<Claim> {
        let stored = self.0.get();
        let (_, claim) = stored.claims.iter().find(|(other, _)| other == owner)?;
        Some(claim.clone())
    }

    pub(crate) fn has_owner(&self, owner: &Owner) -> bool {
        self.claim(owner).is_some()
    }

    pub(crate) fn keeps_volume(&self, owner: &Owner, name: &str) -> bool {
        (self.claim(owner)).is_some_and(|claim| claim.volumes.contains(name))
    }

    pub(crate) fn networks(&self) -> BTreeSet<String> {
        let stored = self.0.get();
        let claims = stored.claims.iter().map(|(_, claim)| claim);
        claims.flat_map(|claim| claim.networks.clone()).collect()
    }

    fn owners_of(&self, keeper: &str) -> usize {
        let stored = self.0.get();
        let claims = stored.claims.iter().map(|(_, claim)| claim);
        let owners = claims.filter(|claim| claim.keepers.contains(keeper));
        owners.count()
    }

    async fn change(&self, owner: &Owner, change: impl FnOnce(&mut Claim)) -> ApiResult<()> {
        let stored = self.0.change(|StoredClaims { claims }| {
            let index = claims.iter().position(|(other, _)| other == owner);
            let index = index.unwrap_or_else(|| {
                claims.push((owner.clone(), Claim::default()));
                claims.len() - 1
            });
            let (_, claim) = &mut claims[index];
            change(claim);
        });
        Ok(stored.await?)
    }
}

/// Whether a container is a keeper. Any container can inherit the label from its image, so the name
/// must match, too.
pub(crate) fn is_keeper(name: &str, all_labels: &Value) -> bool {
    name.starts_with(NAME_PREFIX) && all_labels[labels::KEEPER].is_string()
}

/// Same as [`is_keeper`], for a listed container.
pub(crate) fn is_listed_keeper(listed: &Value) -> bool {
    is_keeper(labels::container_name(listed), &listed["Labels"])
}

/// Returns the request that lists the keepers of an engine, and any other container with their label.
pub(crate) fn list_request() -> ApiRequest {
    let request = ApiRequest::get("/containers/json").param("all", true);
    request.filter("label", [labels::KEEPER])
}

/// Makes all nodes keep these networks until the owner is released. Returns when the nodes have
/// received the change.
pub(crate) async fn keep_networks(
    context: &Context,
    owner: &Owner,
    names: impl IntoIterator<Item = &String>,
) -> ApiResult<()> {
    let is_shared = |name: &&String| context.cluster.engine_network(name).is_some();
    let names = Vec::from_iter(names.into_iter().filter(is_shared).cloned());
    let add = |claim: &mut Claim| claim.networks.extend(names);
    context.keepers.change(owner, add).await?;
    publish_kept_networks(context).await
}

/// Keeps an image and volumes of this node until the owner is released. A second call only starts the keeper again if it has ended.
///
/// # Errors
/// 404 if the image or a volume is missing, and any error of the engine. The caller must release
/// the owner even after an error.
pub(crate) async fn keep(
    context: &Context,
    owner: &Owner,
    image: Option<&str>,
    volumes: impl IntoIterator<Item = &str>,
) -> ApiResult<()> {
    let Some(executable) = idle_program::executable() else {
        return Ok(());
    };
    let (engine, mut prunable) = (&context.local, BTreeMap::new());
    for name in Vec::from_iter(volumes) {
        let request = ApiRequest::get(format!("/volumes/{name}"));
        let mut volume = engine.json(request).await?;
        // A prune skips the volumes with a driver or options, so these need no keeper.
        if disk::obstacle(&volume).is_none() {
            prunable.insert(name, volume["Labels"].take());
        }
    }
    let content = json!([image, Vec::from_iter(prunable.keys())]).to_string();
    let keeper = Keeper {
        engine,
        name: format!("{NAME_PREFIX}{:014x}", stable_hash(&content)),
        image,
        volumes: prunable,
        program: install_program(context, executable).await?,
    };
    let _lock = context.locks.get(&keeper.name).lock_owned().await;
    let add = |claim: &mut Claim| _ = claim.keepers.insert(keeper.name.clone());
    context.keepers.change(owner, add).await?;
    // A retry cannot bring back a missing image, so that error is wrapped in `Ok` to end the
    // attempts.
    let attempt = || async {
        match keeper.image_settings().await {
            Err(error) => Ok(Err(error)),
            Ok(settings) => keeper.start(settings).await.map(Ok),
        }
    };
    if !keeper.is_running().await? {
        outlast_prunes(attempt).await??;
    }
    let names = keeper.volumes.keys().map(|name| (*name).to_owned());
    let add = |claim: &mut Claim| claim.volumes.extend(names);
    context.keepers.change(owner, add).await
}

/// Returns the path of the program on the host.
async fn install_program(context: &Context, executable: Vec<u8>) -> ApiResult<PathBuf> {
    let _lock = context.locks.get(PROGRAM_FILE).lock_owned().await;
    let path = context.config.state_dir.join(PROGRAM_FILE);
    let install = move || {
        if std::fs::read(&path).is_ok_and(|stored| stored == executable) {
            return Ok(path);
        }
        replace_file_durably(&path, &executable, 0o555).map(|()| path)
    };
    run_blocking(move || Ok(install())).await?.map_err(|error| {
        ApiError::internal(format!("could not store the program of keepers: {error}"))
            .on_node(&context.local.name)
    })
}

/// Ends the keepers that no other owner needs. A second call does nothing.
pub(crate) async fn release(context: &Context, owner: &Owner) -> ApiResult<()> {
    let Some(claim) = context.keepers.claim(owner) else {
        return Ok(());
    };
    for name in &claim.keepers {
        let _lock = context.locks.get(name).lock_owned().await;
        let current = context.keepers.claim(owner);
        let is_claimed = current.is_some_and(|claim| claim.keepers.contains(name));
        if context.keepers.owners_of(name) == usize::from(is_claimed) {
            remove(&context.local, name).await?;
        }
        let withdraw = |claim: &mut Claim| _ = claim.keepers.remove(name);
        context.keepers.change(owner, withdraw).await?;
    }
    let withdraw = |stored: &mut StoredClaims| stored.claims.retain(|(other, _)| other != owner);
    context.keepers.0.change(withdraw).await?;
    publish_kept_networks(context).await
}

/// Removes the keepers without an owner, as after the loss of this node's files.
pub(super) async fn remove_orphans(context: &Context) -> ApiResult<()> {
    for name in names_on(&context.local).await? {
        let _lock = context.locks.get(&name).lock_owned().await;
        if context.keepers.owners_of(&name) == 0 {
            remove(&context.local, &name).await?;
        }
    }
    Ok(())
}

/// Removes the idle containers with which an endpoint protects images and volumes from a prune. That endpoint must have stopped.
///
/// Does nothing if the engine's socket does not exist. A second call does nothing.
///
/// # Errors
/// [`Unavailable`](arpanet_core::ErrorKind::Unavailable) if the engine does not respond, and the other errors of the engine.
pub async fn remove_keepers(engine_socket: &Path) -> Result<()> {
    if !engine_socket.exists() {
        return Ok(());
    }
    let route = Route::LocalEngine(Arc::new(LocalHost(engine_socket.to_owned())));
    let closed = CancellationToken::new();
    let routes = [route.clone(), route];
    // Requests to a local engine do not use the address.
    let engine = Engine::new("0.1".parse()?, "this host", routes, closed.clone());
    let _close_on_return = closed.drop_guard();
    for name in names_on(&engine).await? {
        remove(&engine, &name).await?;
    }
    Ok(())
}

async fn names_on(engine: &Engine) -> ApiResult<Vec<String>> {
    let list = engine.json(list_request()).await?;
    let containers = list.items().iter();
    let keepers = containers.filter(|listed| is_listed_keeper(listed));
    let names = keepers.map(labels::container_name);
    Ok(names.map(str::to_owned).collect())
}

async fn remove(engine: &Engine, name: &str) -> ApiResult<()> {
    let inspected = match engine.inspect(name).await {
        Err(error) if error.is_not_found() => return Ok(()),
        inspected => inspected?,
    };
    let request = ApiRequest::delete(format!("/containers/{name}"));
    if let Err(error) = engine.json(request.param("force", true)).await
        && !engine.lacks(name).await
    {
        return Err(error);
    }
    if inspected["Config"]["Labels"][labels::KEEPER] == OWN_IMAGE {
        // Another keeper can still use an identical image, so a failed removal is ignored.
        let request = ApiRequest::delete(format!("/images/{}", inspected["Image"].text()));
        let _ = engine.json(request).await;
    }
    Ok(())
}

struct Keeper<'a> {
    engine: &'a Engine,
    name: String,
    /// The id of the image to keep.
    image: Option<&'a str>,
    /// The labels of the volumes to keep, by their names.
    volumes: BTreeMap<&'a str, Value>,
    /// The path of the idle program on the host.
    program: PathBuf,
}

impl Keeper<'_> {
    async fn is_running(&self) -> ApiResult<bool> {
        match self.engine.inspect(&self.name).await {
            Err(error) if error.is_not_found() => Ok(false),
            inspected => Ok(inspected?["State"]["Running"] == true),
        }
    }

    /// Returns the settings of the image to keep, or null without one.
    async fn image_settings(&self) -> ApiResult<Value> {
        let Some(image) = self.image else {
            return Ok(Value::Null);
        };
        let inspection = ApiRequest::get(format!("/images/{image}/json"));
        Ok(self.engine.json(inspection).await?["Config"].take())
    }

    /// Creates and starts the keeper, after removing a stopped one with the same name.
    async fn start(&self, image_settings: Value) -> ApiResult<()> {
        let (engine, name) = (self.engine, &self.name);
        remove(engine, name).await?;
        let image = match self.image {
            Some(id) => id.to_owned(),
            None => self.import_image().await?,
        };
        let creation = ApiRequest::post("/containers/create").param("name", name);
        let body = self.settings(&image, &image_settings);
        engine.json(creation.json(&body)).await?;
        let start = ApiRequest::post(format!("/containers/{name}/start"));
        match engine.json(start).await {
            // An engine reports various errors for a container that disappears during its start, so
            // all of them become one conflict.
            Err(error) if engine.lacks(name).await => Err(ApiError::conflict(error.message)),
            result => result.map(drop),
        }
    }

    /// Returns the id of a new image without a name.
    async fn import_image(&self) -> ApiResult<String> {
        let request = ApiRequest::post("/images/create").param("fromSrc", "-");
        let archive = full_body(idle_program::archive().unwrap_or_default());
        let request = request.body("application/x-tar", archive);
        let mut lines = JsonLines::new(self.engine.call(request).await?);
        let mut last = Value::Null;
        while let Ok(Some(line)) = lines.next().await {
            last = line;
        }
        let failed = |error| ApiError::internal(format!("could not import an image: {error}"));
        match (last["status"].as_str(), last["error"].text()) {
            (Some(id), "") => Ok(id.to_owned()),
            (_, error) => Err(failed(error).on_node(&self.engine.name)),
        }
    }

    /// Overrides all settings of the image that would run its code, create a volume, or make other programs notice the keeper.
    fn settings(&self, image: &str, image_settings: &Value) -> Value {
        let blank = |field: &str| {
            Value::from_iter(image_settings[field].entries().map(|(key, _)| (key, "")))
        };
        let mut all_labels = blank("Labels");
        all_labels[labels::KEEPER] = self.image.map_or(OWN_IMAGE, |_| "image").into();
        // If a prune has just removed a volume, the engine creates it again for this mount. The
        // mount therefore repeats the volume's labels.
        let mounts = self.volumes.iter().map(|(name, all_labels)| {
            json!({
                "Type": "volume", "Source": name, "Target": format!("/arpanet2-volumes/{name}"), "ReadOnly": true,
                "VolumeOptions": {"NoCopy": true, "Labels": all_labels},
            })
        });
        let program = json!({"Type": "bind", "Source": self.program, "Target": idle_program::PATH, "ReadOnly": true});
        json!({
            "Image": image, "Entrypoint": [idle_program::PATH], "Cmd": [], "User": "0:0", "WorkingDir": "/",
            "Labels": all_labels, "Healthcheck": {"Test": ["NONE"]}, "StopSignal": "SIGKILL", "NetworkDisabled": true,
            "HostConfig": {
                "Mounts": Value::from_iter(mounts.chain([program])), "Tmpfs": blank("Volumes"), "NetworkMode": "none", "Init": false,
                "RestartPolicy": {"Name": "always"}, "LogConfig": {"Type": "none"},
                "CapDrop": ["ALL"], "SecurityOpt": ["no-new-privileges", "label=disable"], "UsernsMode": "host",
            },
        })
    }
}
