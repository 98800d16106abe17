//! Gives the recipes and images of this node's containers to the nodes that would take them over.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::NodeAddr;
use arpanet_core::relocation::FailoverSettings;
use serde_json::json;
use tokio::time::Instant;

use super::standby::{HasRecipe, StoreRecipe};
use super::{failover, survey};
use crate::decisions::fit::{self, Demands};
use crate::docker::Container;
use crate::error::{Error, Result};
use crate::model::{AnyContainer, ContainerSummary, Protection, policy};
use crate::services::Services;
use crate::services::recipe::Package;
use crate::services::reconciler::{Duty, Wake};
use crate::transport::{Engine, Node, store};

const DEPUTIES: usize = 2;
/// With fewer nodes, the loss of one leaves no majority.
const MIN_NODES: usize = 3;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often a recipe is compared with its container, and the deputies are checked for its images.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
const MAX_OBSTACLE_CHARACTERS: usize = 200;

/// The facts after whose change all containers are checked at once.
#[derive(Debug, Default, PartialEq)]
struct Circumstances {
    settings: FailoverSettings,
    /// Whether each member is up and not drained.
    are_usable: BTreeMap<NodeAddr, [bool; 2]>,
}

/// Maintains the [`Protection`] of this node's containers.
#[derive(Debug, Default)]
pub(crate) struct Deputies {
    circumstances: Circumstances,
    /// The time of the last check of each protected container, by its id.
    checked: BTreeMap<String, Instant>,
}

impl Duty for Deputies {
    async fn pass(&mut self, services: &Arc<Services>) -> Wake {
        let (site, inventories) = (&services.site, &services.inventories);
        let (nodes, inventory) = (site.nodes(), site.inventory());
        let state = |node: &Node| {
            let is_drained = site.cluster.is_drained(node.address);
            (node.address, [node.engine.is_some(), !is_drained])
        };
        let current = Circumstances {
            settings: site.cluster.failover_settings(),
            are_usable: nodes.iter().map(state).collect(),
        };
        let has_changed = std::mem::replace(&mut self.circumstances, current) != self.circumstances;
        self.checked.retain(|id, time| {
            let known = inventory.containers.get(id);
            !has_changed
                && time.elapsed() < CHECK_INTERVAL
                && known.is_some_and(ContainerSummary::is_serving)
        });
        // While the engine is stopped, the host can be shutting down.
        let is_running = inventory.info.as_ref().is_some_and(|info| !info.is_stopped);
        for known in inventory.containers.values().filter(|_| is_running) {
            let protection = match known.is_serving() && failover::is_requested(site, known) {
                true if self.checked.contains_key(&known.id) => continue,
                true => protect(services, known).await,
                false => Ok(None),
            };
            let Ok(protection) = protection else { continue };
            if protection.is_some() {
                self.checked.insert(known.id.clone(), Instant::now());
            }
            if known.protection() != protection.as_ref() {
                let _ = inventories.set_protection(&known.id, protection).await;
            }
        }
        Wake::After(POLL_INTERVAL)
    }
}

/// Returns `None` if the container has neither the label nor a restart policy that requests failover.
async fn protect(services: &Services, known: &ContainerSummary) -> Result<Option<Protection>> {
    let inspected = services.site.local.inspect(&known.id).await?;
    let is_of_cluster = known.is_placed() || inspected.labels().restarts_on_chosen_node();
    let has_policy = is_of_cluster && inspected.settings().restarts_always();
    if !has_policy && policy::fails_over(known.labels()) != Ok(Some(true)) {
        return Ok(None);
    }
    let mut protection = Protection::default();
    match find_deputies(services, known, inspected).await {
        Ok(deputies) => protection.deputies = deputies,
        Err(error) if error.is_conflict() => {
            protection.obstacle = Some(format!("{:.MAX_OBSTACLE_CHARACTERS$}", error.message));
        }
        Err(error) => return Err(error),
    }
    Ok(Some(protection))
}

/// Returns the nodes that have got the recipe of a container.
///
/// # Errors
/// A conflict if there is none. Its message is a clause about the container.
async fn find_deputies(
    services: &Services,
    known: &ContainerSummary,
    inspected: Container,
) -> Result<Vec<NodeAddr>> {
    let (site, nodes) = (&services.site, services.site.nodes());
    if nodes.by_address.len() < MIN_NODES {
        return Err(Error::conflict(format!(
            "a majority remains only in a cluster of at least {MIN_NODES} nodes"
        )));
    } else if site.is_hidden() {
        return Err(Error::conflict("its node has hidden its Docker API"));
    }
    let mut demands = Demands::of(&inspected.settings());
    let info = nodes.info(site.local.node);
    demands.architecture = info.iter().map(|info| &*info.architecture).collect();
    let has_image = site.local.image(inspected.image_id()).await.is_ok();
    let mut package = Package::new(services, inspected, false).await?;
    let mut hosts = survey::hosts(&services.inventories).await?;
    fit::sort_as_deputies(&mut hosts, &nodes, known, &demands);
    let (mut deputies, mut causes) = (Vec::new(), Vec::new());
    let grace = site.cluster.failover_settings().grace();
    hosts.retain(|host| host.candidate.address != site.local.node);
    for host in &hosts {
        let (node, name) = (host.candidate.address, &host.candidate.name);
        let was_deputy = known.deputies().contains(&node);
        match (nodes.engine(node), host.exclusion(&demands)) {
            _ if deputies.len() == DEPUTIES => break,
            // Its agent can be restarting, or all hosts are.
            (None, _)
                if was_deputy && site.cluster.downtime(node).is_none_or(|time| time < grace) =>
            {
                deputies.push(node)
            }
            (Some(engine), None) => match deliver(services, &mut package, engine).await {
                Ok(()) => deputies.push(node),
                // The containerd store drops the image of a running container when a build takes its name. The deputy still has its copy.
                Err(_) if was_deputy && !has_image => deputies.push(node),
                Err(error) => {
                    tracing::warn!(%error, container = known.name, node = name, "could not prepare a node for failover");
                    causes.push(format!("{name} could not get its image and settings"));
                }
            },
            (_, obstacle) => causes.push(format!("{name} {}", obstacle.unwrap_or_default())),
        }
    }
    match deputies.is_empty() {
        true => Err(Error::conflict(causes.join(", and "))),
        false => Ok(deputies),
    }
}

async fn deliver(services: &Services, package: &mut Package, deputy: &Engine) -> Result<()> {
    package.send_images(&services.images, deputy).await?;
    let (id, arrival) = (&package.arrival.recipe.id, json!(package.arrival));
    let has_recipe = HasRecipe::with(id, store::digest(&arrival));
    if !deputy.ask(has_recipe).await? {
        deputy.ask(StoreRecipe::with(id, &arrival)).await?;
    }
    Ok(())
}
