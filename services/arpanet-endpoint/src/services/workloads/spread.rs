//! Creates, updates and removes the copies of this node's originals.
//!
//! Missing copies are created at the same time, and need not become ready, as on one engine. Outdated ones are replaced one after another.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::NodeAddr;
use futures_util::{StreamExt, stream};
use tokio::time::Instant;

use super::{GRACEFUL_REMOVAL, derived, end_all};
use crate::decisions::fit::{Demands, Purpose};
use crate::decisions::workloads::{Need, name_of_copy, needs};
use crate::docker::{Container, ContainerId, ContainerIdBuf, Mount};
use crate::error::{Error, Result};
use crate::model::{AnyContainer, Generation, NO_PREDECESSOR, Order, Place, ServiceId};
use crate::services::recipe::Arrival;
use crate::services::reconciler::{Duty, Wake};
use crate::services::relocation::survey;
use crate::services::replacement::driver::Driver;
use crate::services::replacement::monitor;
use crate::services::replacement::readiness;
use crate::services::start::Inspected;
use crate::services::successor::Receive;
use crate::services::{Services, addresses};
use crate::transport::{ClusterLock, LocalLock, Parameters};

/// No event reports a new label of a node. This is also the time in which the client of a new original spreads it itself.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The pause before an attempt that has failed is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
const CONCURRENT_CREATIONS: usize = 8;
/// The limits of the [gaps](crate::model::Details::gaps), which must fit into a record.
const MAX_GAPS: usize = 16;
const MAX_REASON_CHARACTERS: usize = 200;

type Needs = BTreeMap<NodeAddr, Need>;

/// Handles [`Spread`](super::Spread).
pub(crate) async fn on_request(services: &Services, id: &ContainerId) -> Result<()> {
    Box::pin(run(services, id, true)).await
}

/// Returns the needs of all nodes. Without a client, a copy that does not run stays so.
async fn find_needs(
    services: &Services,
    inspected: &Container,
    is_requested: bool,
) -> Result<Needs> {
    let (site, inventories) = (&services.site, &services.inventories);
    let hosts = survey::hosts(inventories).await?;
    let (nodes, removals) = (site.nodes(), inventories.removals());
    let mut demands = Demands::of(&inspected.settings());
    demands.purpose = Purpose::Derivation;
    demands.architecture = nodes.architecture(site.local.node).to_owned();
    let original = (site.local.node, inspected as &dyn AnyContainer);
    let mut all = needs(original, &demands, &hosts, &nodes, &removals);
    all.retain(|_, need| is_requested || !matches!(need, Need::Start(_)));
    Ok(all)
}

async fn run(services: &Services, id: &ContainerId, is_requested: bool) -> Result<()> {
    let (site, inventories) = (&services.site, &services.inventories);
    let family = site.local.inspect(id).await?.family();
    let _lease = site.lock(ClusterLock::Copies(family)).await?;
    let original = &site.local.inspect(id).await?;
    if original.place() != Place::Current || !(original.is_running() || is_requested) {
        return Ok(());
    }
    let needs = find_needs(services, original, is_requested).await?;
    let (updates, others): (Vec<_>, Vec<_>) =
        needs.iter().partition(|(_, need)| **need == Need::Update);
    let earlier = site.inventory().containers.get(id).map(|own| own.gaps());
    let earlier = earlier.unwrap_or_default();
    // After a failed update, only a client repeats it, because each attempt interrupts a copy.
    let failed_update = updates.iter().find_map(|(node, _)| earlier.get(node));
    let halted = failed_update.filter(|_| !is_requested);
    let (mut gaps, mut failure) = (BTreeMap::new(), None);
    if !updates.is_empty()
        && halted.is_none()
        && let Err(cause) = readiness::wait_until_ready(&site.local, id).await?
    {
        let (name, node) = (original.name(), &site.local.name);
        failure = Some(Error::conflict(format!("{name} on {node} {cause}")));
    } else if is_requested && !updates.is_empty() {
        let crash = monitor::watch(site, &[original.key()]).await.err();
        failure = crash.map(|crash| Error::conflict(crash.description));
    }
    for (node, need) in updates {
        if halted.is_none() && failure.is_none() {
            let result = meet(services, original, *node, need).await;
            failure = result.err().filter(|error| !error.is_unavailable());
        }
        let reason = failure
            .as_ref()
            .map(|error| format!("keeps an earlier version, because {}", error.message));
        gaps.extend(reason.or(halted.cloned()).map(|reason| (*node, reason)));
    }
    let attempt =
        |(&node, need)| async move { (node, need, meet(services, original, node, need).await) };
    let attempts = others.into_iter().filter(|_| failure.is_none());
    let results =
        stream::iter(Vec::from_iter(attempts.map(attempt))).buffered(CONCURRENT_CREATIONS);
    for (node, need, result) in results.collect::<Vec<_>>().await {
        if let Need::Impossible(reason) = need {
            gaps.insert(node, format!("is missing, because its node {reason}"));
        } else if let Some(error) = result.err().filter(|error| !error.is_unavailable()) {
            if *need == Need::Creation {
                gaps.insert(node, format!("is missing, because {}", error.message));
            }
            failure.get_or_insert(error);
        }
    }
    // The further lines of an error are those of a log, which can have secrets.
    let shorten = |(node, reason): (NodeAddr, String)| {
        let line = reason.lines().next().unwrap_or_default();
        (node, format!("{line:.MAX_REASON_CHARACTERS$}"))
    };
    let gaps = BTreeMap::from_iter(gaps.into_iter().take(MAX_GAPS).map(shorten));
    if gaps != earlier {
        inventories.amend_details(id, |own| own.gaps = gaps).await?;
    }
    failure.map_or(Ok(()), |error| {
        Err(error.context(format!("{} has not reached all hosts", original.family())))
    })
}

async fn meet(
    services: &Services,
    original: &Container,
    node: NodeAddr,
    need: &Need,
) -> Result<()> {
    let (inventories, nodes) = (&services.inventories, services.site.nodes());
    let engine = nodes.live_engine(node)?;
    match need {
        Need::Creation | Need::Update => Box::pin(replace(services, original, node)).await,
        Need::Start(id) => {
            let copy = engine.inspect(id).await?;
            let copy = Inspected::new(inventories, engine, &copy);
            copy.start(&[], &Parameters::default()).await.map(drop)
        }
        Need::Removal => {
            let mut own = derived(inventories, &original.family());
            own.retain(|(holder, _)| holder.address == node);
            end_all(inventories, &own, &GRACEFUL_REMOVAL, false).await
        }
        Need::Impossible(_) => Ok(()),
    }
}

/// Gives a node a new copy. If that does not become ready, its earlier one returns, unless the new one might have converted its data.
async fn replace(services: &Services, original: &Container, address: NodeAddr) -> Result<()> {
    let (site, inventories, nodes) = (&services.site, &services.inventories, services.site.nodes());
    let engine = nodes.live_engine(address)?;
    let copies = derived(inventories, &original.family());
    let name = match copies.iter().find(|(node, _)| node.address == address) {
        Some((_, copy)) => copy.replica().to_owned(),
        None => name_of_copy(original.name(), &engine.name, address),
    };
    let arrival = Arrival::for_copies(site, original.clone()).await?;
    let mut arrival = arrival
        .with_images_on(services, engine, &mut Default::default())
        .await?;
    let mut driver = Driver::lock(inventories, ServiceId::Single(name.to_string())).await?;
    let members = driver.settle().await?;
    let recipe = &mut arrival.recipe;
    (recipe.id, recipe.addresses) = (NO_PREDECESSOR.to_owned(), Vec::new());
    let mut order = Order::Failover;
    if let Some(member) = members.iter().find(|member| member.place == Place::Current) {
        let predecessor = nodes.live_engine(member.node)?.inspect(&member.id).await?;
        if member.node != address || predecessor.family() != original.family() {
            let message = format!("another container has the name {name}");
            return Err(Error::conflict(message));
        } else if predecessor.labels().original() == original.labels().original() {
            return Ok(());
        }
        let mounts = original.mounts();
        recipe.volumes = predecessor.mounts();
        recipe.volumes.retain(|old| {
            let is_inherited = |own: &Mount| own.is_anonymous() && own.target == old.target;
            old.is_anonymous() && mounts.iter().any(is_inherited)
        });
        recipe.id = member.id.clone();
        recipe.addresses = addresses::of_predecessor(site, &predecessor);
        let stores_data = original.stores_data() || predecessor.stores_data();
        order = if stores_data && !original.is_shareable() {
            Order::DeployOnData
        } else {
            Order::MoveStopFirst
        };
    }
    recipe.name = name;
    let generation = Generation::after(members.iter().map(|member| member.generation), order);
    let successor = engine.ask(Receive::with(generation, &arrival)).await?;
    driver.take_over(engine, &successor).await?;
    // The driver waits only for a container that it can roll back.
    if order == Order::DeployOnData
        && let Err(cause) = readiness::wait_until_ready(engine, &successor).await?
    {
        let message = format!("{} on {} {cause}", arrival.recipe.name, engine.name);
        return Err(Error::conflict(message).with_hint(monitor::DATA_HINT));
    }
    Ok(())
}

/// An original that runs on this node.
#[derive(Debug, derive_more::Constructor)]
struct Watched {
    inspected: Container,
    /// The needs and the time of the last attempt.
    attempt: Option<(Needs, Instant)>,
}

/// Gives copies to the nodes that join, return or begin to fit. While nothing changes, it sends no request.
#[derive(Debug, Default)]
pub(crate) struct Originals(BTreeMap<ContainerIdBuf, Watched>);

impl Duty for Originals {
    async fn pass(&mut self, services: &Arc<Services>) -> Wake {
        let (site, mut earlier) = (&services.site, std::mem::take(&mut self.0));
        let inventory = site.inventory();
        let mut originals = Vec::from_iter(inventory.containers.values());
        originals.retain(|known| known.workload().has_derived() && known.is_serving());
        for known in &originals {
            let Some(mut watched) = earlier.remove(&known.id) else {
                if let Ok(inspected) = site.local.inspect(&known.id).await {
                    self.0
                        .insert(known.id.clone(), Watched::new(inspected, None));
                }
                continue;
            };
            let needs = find_needs(services, &watched.inspected, false).await;
            let (needs, unit) = (needs.unwrap_or_default(), known.unit());
            let is_repetition =
                |(last, time): &(Needs, Instant)| *last == needs && time.elapsed() < RETRY_INTERVAL;
            if needs.is_empty() && known.gaps().is_empty() {
                watched.attempt = None;
            } else if !watched.attempt.as_ref().is_some_and(is_repetition)
                && let Ok(lock) = site.mutex(LocalLock::Resumption(&unit)).try_lock_owned()
            {
                let (shared, known) = (Arc::clone(services), (*known).clone());
                watched.attempt = Some((needs, Instant::now()));
                site.spawn(async move {
                    if let Err(error) = Box::pin(run(&shared, &known.id, false)).await {
                        tracing::warn!(container = known.name.as_str(), fault = ?error.fault, "could not give all nodes a copy of a global service");
                    }
                    drop(lock);
                });
            }
            self.0.insert(known.id.clone(), watched);
        }
        match originals.is_empty() {
            true => Wake::AtLocalChange(None),
            false => Wake::After(POLL_INTERVAL),
        }
    }
}
