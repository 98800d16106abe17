//! Gives the recipes and images of this node's containers to the nodes that would take them over.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::relocation::FailoverSettings;
use arpanet_core::{NodeAddr, label};
use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::body::Arrival;
use super::plan::Host;
use super::recipe::Recipe;
use super::store::{self, Kind};
use super::{peer_request, standby, survey};
use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::inventory::{ContainerSummary, set_protection, stable_hash};
use crate::json::Json;
use crate::placement::Constraint;
use crate::replacement::Place;
use crate::response::full_body;
use crate::{images, labels};

const DEPUTIES: usize = 2;
/// With fewer nodes, the loss of one leaves no majority.
const MIN_NODES: usize = 3;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often a recipe is compared with its container, and the deputies are checked for its image.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
const MAX_OBSTACLE_CHARACTERS: usize = 200;

/// The state of a container for which failover was requested.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Protection {
    /// The nodes that have its recipe and its image. The first live one acts.
    pub(crate) deputies: Vec<NodeAddr>,
    /// Why it has none, as a clause.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) obstacle: Option<String>,
}

/// Reads the label `arpanet.failover`.
///
/// # Errors
/// 400 for an invalid value.
pub(crate) fn parse_failover(all: &Value) -> ApiResult<Option<bool>> {
    let (name, text) = (label::FAILOVER, all[label::FAILOVER].text().trim());
    let invalid = || {
        ApiError::invalid(format!("{text:?} is not a valid value of {name}"))
            .with_hint("use true or false")
    };
    (!text.is_empty())
        .then(|| labels::parse_flag(text).ok_or_else(invalid))
        .transpose()
}

/// The facts after whose change all containers are checked at once.
type Circumstances = (FailoverSettings, Vec<(NodeAddr, bool, bool)>);

pub(super) async fn follow(context: Arc<Context>) {
    let (mut checked, mut swept) = (BTreeMap::<String, Instant>::new(), Instant::now());
    let mut earlier = Circumstances::default();
    loop {
        sleep(POLL_INTERVAL).await;
        let (nodes, settings) = (context.nodes(), context.cluster.failover_settings());
        let Some(inventory) = nodes
            .0
            .get(&context.local.node)
            .and_then(|it| it.inventory.as_ref())
        else {
            continue;
        };
        let states = nodes.iter().map(|it| {
            (
                it.address,
                it.engine.is_some(),
                context.cluster.is_drained(it.address),
            )
        });
        let current = (settings, states.collect());
        let has_changed = std::mem::replace(&mut earlier, current) != earlier;
        checked.retain(|id, at| {
            let is_current =
                |it: &ContainerSummary| it.is_running && it.place().1 == Place::Current;
            !has_changed
                && at.elapsed() < CHECK_INTERVAL
                && inventory.containers.get(id).is_some_and(is_current)
        });
        // While the engine is stopped, the host can be shutting down.
        let is_stopped = inventory.info.as_ref().is_none_or(|it| it.is_stopped);
        for summary in inventory.containers.values().filter(|_| !is_stopped) {
            let request = parse_failover(&summary.labels).ok().flatten();
            let protection = if !(summary.is_running
                && summary.place().1 == Place::Current
                && request.unwrap_or(settings.by_restart_policy))
            {
                None
            } else if checked.contains_key(&summary.id) {
                continue;
            } else {
                match protect(&context, summary, request.is_some()).await {
                    Ok(protection) => protection,
                    Err(_) => continue,
                }
            };
            checked.extend(
                protection
                    .iter()
                    .map(|_| (summary.id.clone(), Instant::now())),
            );
            if summary.protection() != protection.as_ref() {
                let _ = set_protection(&context, &summary.id, protection).await;
            }
        }
        if swept.elapsed() > CHECK_INTERVAL {
            swept = Instant::now();
            sweep(&context).await;
        }
    }
}

async fn sweep(context: &Context) {
    let (nodes, local) = (context.nodes(), context.local.node);
    let known = |id: &str| {
        nodes
            .iter()
            .find_map(|it| it.inventory.as_ref()?.containers.get(id))
    };
    let is_deputy = |id: &str| {
        known(id)
            .and_then(ContainerSummary::protection)
            .is_some_and(|it| it.deputies.contains(&local))
    };
    store::sweep(context, Kind::Recipe, is_deputy).await;
    standby::release_removed(context).await;
    if nodes.0.get(&local).is_some_and(|it| it.info().is_some()) {
        store::sweep(context, Kind::Uploads, |id| known(id).is_some()).await;
    }
}

/// Returns `None` if the container has neither the label nor a restart policy that requests failover.
async fn protect(
    context: &Context,
    summary: &ContainerSummary,
    has_label: bool,
) -> ApiResult<Option<Protection>> {
    let inspected = context.local.inspect(&summary.id).await?;
    let policy = inspected["HostConfig"]["RestartPolicy"]["Name"].text();
    let has_policy = summary.is_placed() && ["always", "unless-stopped"].contains(&policy);
    if !has_label && !has_policy {
        return Ok(None);
    }
    let refused = |obstacle: String| {
        let obstacle = Some(obstacle.chars().take(MAX_OBSTACLE_CHARACTERS).collect());
        Ok(Some(Protection {
            obstacle,
            ..Protection::default()
        }))
    };
    let (nodes, mut hosts) = (context.nodes(), survey::candidates(context).await?);
    if nodes.0.len() < MIN_NODES {
        return refused(format!(
            "a majority remains only in a cluster of at least {MIN_NODES} nodes"
        ));
    } else if context.is_hidden() {
        return refused("its node has hidden its Docker API".to_owned());
    }
    let recipe = match Recipe::capture(context, &inspected, false).await {
        Err(error) if error.status == StatusCode::CONFLICT => return refused(error.message),
        recipe => recipe?,
    };
    let own = hosts
        .iter()
        .position(|it| it.candidate.address == context.local.node);
    let architecture = own
        .map(|it| hosts.remove(it).architecture)
        .unwrap_or_default();
    hosts.sort_by_key(|it| stable_hash(&format!("{} {}", it.candidate.address, summary.name)));
    let constraint: Constraint = summary.labels[label::NODE]
        .text()
        .trim()
        .parse()
        .unwrap_or_default();
    let mut arrival = Arrival {
        recipe,
        from: context.local.name.to_string(),
    };
    let (mut deputies, mut causes) = (Vec::new(), Vec::new());
    for Host {
        candidate,
        architecture: other,
        ..
    } in hosts
    {
        let (node, name) = (candidate.address, &candidate.name);
        let was_deputy = summary
            .protection()
            .is_some_and(|it| it.deputies.contains(&node));
        let grace = context.cluster.failover_settings().grace();
        let obstacle = (candidate.obstacle.clone())
            .or_else(|| constraint.violation(&candidate))
            .or_else(|| (other != architecture).then(|| format!("has the architecture {other}")));
        match (nodes.engine(node), obstacle) {
            _ if deputies.len() == DEPUTIES => break,
            // Its agent can be restarting, or all hosts are.
            (None, _)
                if was_deputy && context.cluster.downtime(node).is_none_or(|it| it < grace) =>
            {
                deputies.push(node)
            }
            (Some(engine), None) => {
                match deliver(context, &inspected, &mut arrival, engine).await {
                    Ok(()) => deputies.push(node),
                    Err(error) => {
                        tracing::warn!(%error, container = summary.name, node = name, "could not prepare a node for failover");
                        causes.push(format!("{name} could not get its image and settings"));
                    }
                }
            }
            (_, obstacle) => causes.push(format!("{name} {}", obstacle.unwrap_or_default())),
        }
    }
    match deputies.is_empty() {
        true => refused(causes.join(", and ")),
        false => Ok(Some(Protection {
            deputies,
            obstacle: None,
        })),
    }
}

async fn deliver(
    context: &Context,
    inspected: &Value,
    arrival: &mut Arrival,
    deputy: &Engine,
) -> ApiResult<()> {
    arrival.recipe.image = images::replicate(context, inspected, deputy).await?;
    let (id, text) = (&arrival.recipe.id, json!(arrival).to_string());
    let check = peer_request("check").param("digest", store::digest(text.as_bytes()));
    if deputy.json(check.param("container", id)).await? != true {
        let request = peer_request("store").param("container", id);
        deputy
            .json(request.body("application/json", full_body(text)))
            .await?;
    }
    Ok(())
}
