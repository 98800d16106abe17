//! Repeats the `post_start` hooks of Compose in the containers that the cluster creates by itself.
//!
//! A container's node stores its hooks, and its recipe and its template have them, too. They are *due* in a new container until they have run there.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Services;
use super::reconciler::{Duty, Wake};
use crate::docker::{ContainerId, ContainerIdBuf, ContainerKey, ContainerKeyBuf, Json, labels};
use crate::error::{Fault, Optional, Result};
use crate::model::{AnyContainer, Capability};
use crate::transport::store::{self, Stored};
use crate::transport::{Engine, LocalLock, Site, peer_requests};

peer_requests! {
    /// Records that a hook has run in the container with this id, without its command. Only version 0.1.6 needs that.
    POST "containers/hook" since BASE: NoteHook(container: ContainerIdBuf) -> ();
    /// Stores the hooks of the receiver's container with this key. Unless they `are_due`, Compose runs them.
    POST "containers/hooks" since OPERATIONS: StoreHooks(key: ContainerKeyBuf, are_due: bool; hooks: Vec<Hook>) -> ();
}

/// The body of Docker's request for a command in a container. Its variables can be secrets.
#[derive(derive_more::Debug, Clone, Serialize, Deserialize)]
#[debug("Hook")]
pub(crate) struct Hook(Value);

impl Hook {
    pub(crate) fn new(request: &Value) -> Self {
        let fields = ["Cmd", "User", "Privileged", "Env", "WorkingDir"];
        let pairs = fields.map(|name| (name, request.field(name).clone()));
        Self(Value::from_iter(pairs))
    }
}

/// The content of [`Stored::Hooks`].
#[derive(Debug, Default, Serialize, Deserialize)]
struct StoredHooks {
    hooks: Vec<Hook>,
    /// The number of hooks that have run.
    completed: usize,
}

async fn load(site: &Site, key: &ContainerKey) -> Result<StoredHooks> {
    let stored = store::read(site, Stored::Hooks, key.as_str()).await?;
    Ok(stored.unwrap_or_default())
}

/// Returns the hooks of a container of this node.
pub(super) async fn of_container(site: &Site, key: &ContainerKey) -> Result<Vec<Hook>> {
    Ok(load(site, key).await?.hooks)
}

/// Whether a successor of a container of this node can lack its hooks, because version 0.1.6 neither stores nor runs them.
pub(super) async fn can_be_lost(site: &Site, id: &ContainerId, key: &ContainerKey) -> Result<bool> {
    if of_container(site, key).await?.is_empty() {
        return store::contains(site, Stored::Hook, id).await;
    }
    Ok(!site.nodes().all_have(Capability::OPERATIONS))
}

/// Makes these hooks due in a new container of this node.
pub(super) async fn schedule(site: &Site, key: &ContainerKey, hooks: Vec<Hook>) -> Result<()> {
    if hooks.is_empty() {
        return Ok(());
    }
    let completed = 0;
    let stored = StoredHooks { hooks, completed };
    store::write(site, Stored::Hooks, key.as_str(), &stored).await
}

/// Sends [`StoreHooks`], unless there are none.
pub(crate) async fn send(
    engine: &Engine,
    container: (&ContainerId, &ContainerKey),
    are_due: bool,
    hooks: &Vec<Hook>,
) -> Result<()> {
    let (id, key) = container;
    if hooks.is_empty() {
        return Ok(());
    }
    let stored = engine.ask(StoreHooks::with(key, are_due, hooks)).await;
    match stored.unless(Fault::Unsupported)? {
        Some(()) => Ok(()),
        None => engine.ask(NoteHook::with(id)).await,
    }
}

/// Handles [`StoreHooks`]. The list of a container grows by one hook at a time, so a container that runs gets only the last one again.
pub(crate) async fn store_here(services: &Services, request: StoreHooks) -> Result<()> {
    let (site, key, hooks) = (&services.site, &request.key, request.hooks);
    let _guard = site.lock_locally(LocalLock::Hooks(key)).await;
    let mut completed = hooks.len();
    if request.are_due {
        completed = (load(site, key).await?.completed).min(completed.saturating_sub(1));
    }
    let stored = StoredHooks { hooks, completed };
    store::write(site, Stored::Hooks, key.as_str(), &stored).await?;
    let inventory = site.inventory();
    if let Some(known) = (inventory.containers.values()).find(|known| known.key() == &**key) {
        let id = known.id.clone();
        services.inventories.touched.lock().recipes.insert(id);
        services.inventories.recipe_changes.send_replace(());
        if request.are_due && known.is_running {
            run_in_background(site, known);
        }
    }
    Ok(())
}

/// Runs the due hooks of a running container of this node. The error is the end of a sentence about the container.
pub(super) async fn run_due(
    site: &Site,
    id: &ContainerId,
    key: &ContainerKey,
) -> Result<(), String> {
    let _guard = site.lock_locally(LocalLock::Hooks(key)).await;
    let failed = |error| format!("could not run its post_start hook: {error}");
    let mut stored = load(site, key).await.map_err(failed)?;
    while let Some(hook) = stored.hooks.get(stored.completed) {
        let code = site.local.execute(id, &hook.0).await.map_err(failed)?;
        if code != 0 {
            return Err(format!("has a post_start hook that exits with code {code}"));
        }
        stored.completed += 1;
        let written = store::write(site, Stored::Hooks, key.as_str(), &stored).await;
        written.map_err(failed)?;
    }
    Ok(())
}

fn run_in_background(site: &Arc<Site>, container: &dyn AnyContainer) {
    let (id, key) = (container.id().to_owned(), container.key().to_owned());
    let (shared, name) = (Arc::clone(site), container.name().to_string());
    site.spawn(async move {
        // The cause can quote the command.
        if run_due(&shared, &id, &key).await.is_err() {
            tracing::warn!(container = name, "a post_start hook has failed");
        }
    });
}

/// Runs the due hooks after the starts that nothing verifies, such as those of a failover.
#[derive(Debug, Default)]
pub(super) struct DueHooks {
    /// The containers that ran at the last pass.
    running: BTreeSet<ContainerIdBuf>,
}

impl Duty for DueHooks {
    async fn pass(&mut self, services: &Arc<Services>) -> Wake {
        let (earlier, inventory) = (std::mem::take(&mut self.running), services.site.inventory());
        for known in inventory.containers.values() {
            if known.is_running && known.labels().has(labels::PROJECT) {
                self.running.insert(known.id.clone());
                if !earlier.contains(&known.id) {
                    run_in_background(&services.site, known);
                }
            }
        }
        Wake::AtLocalChange(None)
    }
}
