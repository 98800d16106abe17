//! The removals of lost containers, which are applied when their node returns.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::Value;
use tokio::time::sleep;

use crate::context::Context;
use crate::engine::Engine;
use crate::error::ApiResult;
use crate::inventory::{Removal, change_removals};
use crate::json::Json;
use crate::labels;
use crate::nodes::Node;
use crate::request::ApiRequest;

const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The removals of all nodes that have not been applied yet.
#[derive(Debug)]
pub(crate) struct Removals(pub(crate) BTreeSet<Removal>);

impl Removals {
    pub(crate) fn of(context: &Context) -> Self {
        let (nodes, mut removals) = (context.nodes(), context.inventory.removals());
        let others = nodes.iter().filter(|it| it.address != context.local.node);
        let others = others.flat_map(|node| &node.inventory);
        removals.extend(others.flat_map(|it| it.removals.iter().cloned()));
        Self(removals)
    }

    /// Whether the container with this [key](labels::key) counts as removed.
    pub(crate) fn covers(&self, key: &str, is_running: bool) -> bool {
        (self.0.iter()).any(|it| it.placement == key && !(it.only_if_stopped && is_running))
    }

    /// Same as [`covers`](Self::covers), for a listed or inspected container.
    pub(crate) fn covers_live(&self, container: &Value) -> bool {
        let all_labels = container
            .get("Labels")
            .unwrap_or(&container["Config"]["Labels"]);
        self.covers(
            labels::key(all_labels, container["Id"].text()),
            is_running(container),
        )
    }
}

/// Whether a listed or inspected container runs, is paused or restarts.
pub(crate) fn is_running(container: &Value) -> bool {
    let state = &container["State"];
    state["Running"] == true || ["running", "paused", "restarting"].contains(&state.text())
}

/// Applies removals as soon as their engine responds. Both the node that has recorded one and the node that returns do so.
///
/// A node that has hidden its Docker API applies only its own.
pub(crate) async fn apply_removals(context: Arc<Context>) {
    let mut changes = context.nodes.subscribe();
    loop {
        let (nodes, own) = (context.nodes(), context.inventory.removals());
        let mut due = Removals::of(&context).0;
        due.retain(|it| {
            own.contains(it) || (it.node == context.local.node && !context.is_hidden())
        });
        let attempts = due.iter().map(|it| attempt(nodes.0.get(&it.node), it));
        let attempts = join_all(Vec::from_iter(attempts)).await;
        let done = due
            .iter()
            .zip(&attempts)
            .filter(|it| *it.1 == Attempt::Done);
        let done: BTreeSet<&Removal> = done.map(|it| it.0).filter(|it| own.contains(it)).collect();
        if !done.is_empty() {
            let _ = change_removals(&context, |all| all.retain(|it| !done.contains(it))).await;
        }
        tokio::select! {
            _ = changes.changed() => {}
            () = sleep(RETRY_INTERVAL), if attempts.contains(&Attempt::Failed) => {}
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Attempt {
    Done,
    Waiting,
    Failed,
}

async fn attempt(node: Option<&Node>, removal: &Removal) -> Attempt {
    let Some(node) = node else {
        return Attempt::Done;
    };
    let Some(engine) = &node.engine else {
        return Attempt::Waiting;
    };
    let mut published = node.inventory.iter().flat_map(|it| it.containers.values());
    match apply(engine, removal).await {
        Err(_) => Attempt::Failed,
        // The node must have published the removal, or another failure would show the container again.
        Ok(true) if published.any(|it| it.key() == removal.placement) => Attempt::Waiting,
        Ok(_) => Attempt::Done,
    }
}

/// Returns false if the container stays, because it has been started meanwhile.
async fn apply(engine: &Engine, removal: &Removal) -> ApiResult<bool> {
    let list = ApiRequest::get("/containers/json").param("all", true);
    let list = match labels::is_container_id(&removal.placement) {
        true => list.filter("id", [&removal.placement]),
        false => list.filter("label", [format!("{}={}", labels::ID, removal.placement)]),
    };
    for container in engine.json(list).await?.items() {
        if removal.only_if_stopped && is_running(container) {
            return Ok(false);
        }
        let remove = engine.removal(container["Id"].text());
        let remove = remove.param("force", !removal.only_if_stopped);
        engine.json(remove.param("v", removal.with_volumes)).await?;
    }
    Ok(true)
}
