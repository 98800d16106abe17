//! Runs a container once on each node, for the label `arpanet.mode=global`.
//!
//! Its client manages one container, the *original*. The node of that [spreads](spread) *copies* to all other nodes that fit. This file
//! applies the client's requests for the original to the copies.

pub(crate) mod spread;

use futures_util::future::try_join_all;

use super::replacement::ending::End;
use crate::decisions::global::copies_on;
use crate::docker::Container;
use crate::error::{Fault, Optional, Result};
use crate::inventory::Inventories;
use crate::model::{AnyContainer, ContainerSummary, EngineInfo, Removal};
use crate::transport::{ClusterLock, Engine, Lease, Node, RemovalOptions, Verb, peer_requests};

peer_requests! {
    /// Gives all nodes that respond a current, running copy of an original of the receiver.
    POST "global/spread" since KEEPERS: Spread(container: String) -> Result<()>;
}

pub(crate) fn is_original(container: &dyn AnyContainer) -> bool {
    container.labels().is_global() && !container.labels().is_global_copy()
}

/// Sends [`Spread`].
///
/// # Errors
/// The first failure of a copy. The nodes that follow keep their version.
pub(crate) async fn spread(engine: &Engine, id: &str) -> Result<()> {
    engine.ask(Spread::with(id)).await?
}

/// Returns the copies of a [family](AnyContainer::family), each with its node.
pub(crate) fn copies(inventories: &Inventories, family: &str) -> Vec<(Node, ContainerSummary)> {
    let (nodes, removals, mut all) = (inventories.site.nodes(), inventories.removals(), Vec::new());
    for node in nodes.iter() {
        all.extend(copies_on(node, family, &removals).map(|copy| (node.clone(), copy.clone())));
    }
    all
}

/// Removes the copies that are in the way of a container which is about to start: that of its node, or all if its service is no longer global.
pub(super) async fn make_room(
    inventories: &Inventories,
    engine: &Engine,
    container: &Container,
) -> Result<()> {
    let labels = container.labels();
    if labels.is_global_copy() || labels.is_command() || !container.is_placed() {
        return Ok(());
    }
    let mut obsolete = copies(inventories, &container.family());
    obsolete.retain(|(node, _)| node.address == engine.node || !labels.is_global());
    end_all(
        inventories,
        &obsolete,
        &End::Removal { is_forced: false },
        false,
    )
    .await
}

/// Applies the stop or the removal of an original to its copies, unless a successor will update them.
///
/// The caller keeps the lease until the original has ended, because its node would otherwise create them again.
pub(crate) async fn end_copies(
    inventories: &Inventories,
    original: &(dyn AnyContainer + Sync),
    end: &End,
    with_volumes: bool,
) -> Result<Option<Lease>> {
    let is_successor = |known: &ContainerSummary| {
        known
            .predecessor()
            .is_some_and(|id| original.id().starts_with(id))
    };
    let is_refused = original.is_running() && matches!(end, End::Removal { is_forced: false });
    if !is_original(original)
        || is_refused
        || inventories.site.nodes().containers().any(is_successor)
    {
        return Ok(None);
    }
    end_family(inventories, original.family(), end, with_volumes)
        .await
        .map(Some)
}

/// Same as [`end_copies`], for a service that need not have an original.
pub(crate) async fn end_family(
    inventories: &Inventories,
    family: String,
    end: &End,
    with_volumes: bool,
) -> Result<Lease> {
    let lease = inventories
        .site
        .lock(ClusterLock::Copies(family.clone()))
        .await?;
    end_all(
        inventories,
        &copies(inventories, &family),
        end,
        with_volumes,
    )
    .await?;
    Ok(lease)
}

/// A copy on an unreachable node is removed even for a stop. That node gets a new one if the original runs again by then.
async fn end_all(
    inventories: &Inventories,
    copies: &[(Node, ContainerSummary)],
    end: &End,
    with_volumes: bool,
) -> Result<()> {
    let ends = copies.iter().map(|(node, copy)| async move {
        if let Some(engine) = node
            .engine
            .as_ref()
            .filter(|_| node.is(EngineInfo::responds))
            && end_one(engine, &copy.id, end, with_volumes)
                .await
                .unless(Fault::Unavailable)?
                .is_some()
        {
            return Ok(());
        }
        let removal = Removal {
            with_volumes,
            ..Removal::new(node.address, copy.key())
        };
        inventories.remove_later(removal).await
    });
    try_join_all(Vec::from_iter(ends)).await.map(drop)
}

async fn end_one(engine: &Engine, id: &str, end: &End, with_volumes: bool) -> Result<()> {
    let apply = async {
        match end {
            End::Stop(parameters) => {
                engine.act(Verb::Stop, id, parameters).await?;
                engine.announce_container(id).await
            }
            End::Removal { is_forced } => {
                if !is_forced {
                    engine.stop(id).await?;
                }
                engine
                    .remove(
                        id,
                        RemovalOptions {
                            with_volumes,
                            ..RemovalOptions::FORCED
                        },
                    )
                    .await
            }
        }
    };
    apply.await.unless(Fault::NotFound).map(drop)
}
