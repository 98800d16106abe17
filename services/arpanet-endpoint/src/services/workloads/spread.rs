//! Creates, updates and removes the copies of this node's originals.
//!
//! Missing copies are created at the same time, and need not become ready, as on one engine. Outdated ones are replaced one after another.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::NodeAddr;
use futures_util::{StreamExt, stream};
use tokio::time::Instant;

use super::{derived, end_all};
use crate::decisions::fit::Demands;
use crate::decisions::fit::Purpose;
use crate::decisions::workloads::{Need, name_of_copy, needs};
use crate::docker::{Container, ContainerId, ContainerIdBuf, Mount};
use crate::error::{Error, Result};
use crate::model::{
    AnyContainer, ContainerSummary, Generation, NO_PREDECESSOR, Order, Place, ServiceId,
};
use crate::services::recipe::Package;
use crate::services::reconciler::{Duty, Wake};
use crate::services::relocation::survey;
use crate::services::replacement::driver::Driver;
use crate::services::replacement::ending::End;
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
    demands.architecture = nodes
        .info(site.local.node)
        .iter()
        .map(|info| &*info.architecture)
        .collect();
    let mut all = needs(
        (site.local.node, inspected),
        &demands,
        &hosts,
        &nodes,
        &removals,
    );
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
    let earlier = site
        .inventory()
        .containers
        .get(id)
        .map(ContainerSummary::gaps)
        .unwrap_or_default();
    // After a failed update, only a client repeats it, because each attempt interrupts a copy.
    let halted = updates
        .iter()
        .find_map(|(node, _)| earlier.get(node).filter(|_| !is_requested));
    let (mut gaps, mut failure) = (BTreeMap::new(), None);
    if !updates.is_empty()
        && halted.is_none()
        && let Err(cause) = readiness::wait_until_ready(&site.local, id).await?
    {
        failure = Some(Error::conflict(format!(
            "{} on {} {cause}",
            original.name(),
            site.local.name
        )));
    }
    for (node, need) in updates {
        if halted.is_none() && failure.is_none() {
            failure = meet(services, original, *node, need)
                .await
                .err()
                .filter(|error| !error.is_unavailable());
        }
        let reason = failure
            .as_ref()
            .map(|error| format!("keeps an earlier version, because {}", error.message));
        gaps.extend(reason.or(halted.cloned()).map(|reason| (*node, reason)));
    }
    let attempts =
        others
            .into_iter()
            .filter(|_| failure.is_none())
            .map(|(node, need)| async move {
                (*node, need, meet(services, original, *node, need).await)
            });
    let results = stream::iter(Vec::from_iter(attempts)).buffered(CONCURRENT_CREATIONS);
    for (node, need, result) in results.collect::<Vec<_>>().await {
        match (need, result) {
            (Need::Impossible(reason), _) => {
                drop(gaps.insert(node, format!("is missing, because its node {reason}")))
            }
            (_, Err(error)) if !error.is_unavailable() => {
                gaps.extend(
                    (*need == Need::Creation)
                        .then(|| (node, format!("is missing, because {}", error.message))),
                );
                failure.get_or_insert(error);
            }
            _ => {}
        }
    }
    // The further lines of an error are those of a log, which can have secrets.
    let shorten = |(node, reason): (NodeAddr, String)| {
        (
            node,
            format!(
                "{:.MAX_REASON_CHARACTERS$}",
                reason.lines().next().unwrap_or_default()
            ),
        )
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
            Inspected::new(inventories, engine, &copy)
                .start(&[], &Parameters::default())
                .await
                .map(drop)
        }
        Need::Removal => {
            let mut own = derived(inventories, &original.family());
            own.retain(|(holder, _)| holder.address == node);
            end_all(inventories, &own, &End::Removal { is_forced: false }, false).await
        }
        Need::Impossible(_) => Ok(()),
    }
}

/// Gives a node a new copy. If that does not become ready, its earlier one returns.
async fn replace(services: &Services, original: &Container, address: NodeAddr) -> Result<()> {
    let (site, inventories, nodes) = (&services.site, &services.inventories, services.site.nodes());
    let engine = nodes.live_engine(address)?;
    let earlier = derived(inventories, &original.family())
        .into_iter()
        .find(|(node, _)| node.address == address);
    let name = match earlier {
        Some((_, copy)) => copy.replica().to_owned(),
        None => nodes
            .get(address)
            .map(|node| name_of_copy(original.name(), node))
            .unwrap_or_default(),
    };
    let mut package = Package::for_copies(site, original.clone()).await?;
    package.send_images(&services.images, engine).await?;
    let mut driver = Driver::lock(inventories, ServiceId::Single(name.to_string())).await?;
    let members = driver.settle().await?;
    let recipe = &mut package.arrival.recipe;
    (recipe.id, recipe.addresses) = (NO_PREDECESSOR.to_owned(), Vec::new());
    let mut order = Order::Failover;
    if let Some(member) = members.iter().find(|member| member.place == Place::Current) {
        let predecessor = nodes.live_engine(member.node)?.inspect(&member.id).await?;
        if member.node != address || predecessor.family() != original.family() {
            return Err(Error::conflict(format!(
                "another container has the name {name}"
            )));
        } else if predecessor.labels().original() == original.labels().original() {
            return Ok(());
        }
        let is_inherited = |old: &Mount| {
            old.is_anonymous()
                && original
                    .mounts()
                    .iter()
                    .any(|own| own.is_anonymous() && own.target == old.target)
        };
        recipe.volumes = predecessor
            .mounts()
            .into_iter()
            .filter(is_inherited)
            .collect();
        (recipe.id, recipe.addresses) = (
            member.id.clone(),
            addresses::of_predecessor(site, &predecessor),
        );
        order = Order::MoveStopFirst;
    }
    recipe.name = name;
    let generation = Generation::after(members.iter().map(|member| member.generation), order);
    let successor = engine
        .ask(Receive::with(generation, &package.arrival))
        .await?;
    driver.take_over(engine, &successor).await
}

/// An original that runs on this node.
#[derive(Debug)]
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
        let originals = Vec::from_iter(
            inventory
                .containers
                .values()
                .filter(|known| known.workload().has_derived() && known.is_serving()),
        );
        for known in &originals {
            let Some(mut watched) = earlier.remove(&known.id) else {
                let inspected = site.local.inspect(&known.id).await;
                self.0.extend(inspected.map(|inspected| {
                    (
                        known.id.clone(),
                        Watched {
                            inspected,
                            attempt: None,
                        },
                    )
                }));
                continue;
            };
            let needs = find_needs(services, &watched.inspected, false)
                .await
                .unwrap_or_default();
            let is_repetition =
                |(last, time): &(Needs, Instant)| *last == needs && time.elapsed() < RETRY_INTERVAL;
            if needs.is_empty() && known.gaps().is_empty() {
                watched.attempt = None;
            } else if !watched.attempt.as_ref().is_some_and(is_repetition)
                && let Ok(lock) = site
                    .mutex(LocalLock::Resumption(&known.unit()))
                    .try_lock_owned()
            {
                let (shared, id, name) =
                    (Arc::clone(services), known.id.clone(), known.name.clone());
                watched.attempt = Some((needs, Instant::now()));
                site.spawn(async move {
                    if let Err(error) = Box::pin(run(&shared, &id, false)).await {
                        tracing::warn!(container = name.as_str(), fault = ?error.fault, "could not give all nodes a copy of a global service");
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
