//! Lets a client stop or remove a replica that has several containers. It must end as the one container of an engine would.

use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::timeout;

use super::{listing, members};
use crate::error::{Fault, Optional, Result};
use crate::inventory::Inventories;
use crate::model::{AnyContainer, Member, Place};
use crate::services::start::Inspected;
use crate::transport::{ClusterLock, Parameters, Verb};

/// A stop must not wait until a successor is ready.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// It does wait for a rollback, which could otherwise start a container after the stop.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(180);

/// What a client requests for a container.
#[derive(Debug)]
pub(crate) enum End {
    Stop(Parameters),
    Removal { is_forced: bool },
}

/// Makes an inspected container the only one of its replica. Returns false if it has been removed, so that the request needs no action.
///
/// The removal of a successor leaves its predecessor, because a client then means only what does not run.
pub(crate) async fn prepare(inspected: Inspected<'_>, end: &End) -> Result<bool> {
    let (engine, container) = (inspected.engine, inspected.container);
    let inventories = inspected.inventories;
    let (site, nodes) = (&inventories.site, inventories.site.nodes());
    let (id, replica, place) = (container.id(), container.replica(), container.place());
    let is_involved = match (place, end) {
        (Place::Next, End::Stop(_)) => true,
        (Place::Current, End::Removal { is_forced: false }) if container.is_running() => false,
        (Place::Current, _) => (nodes.containers())
            .any(|known| known.replica() == replica && known.place() != Place::Current),
        _ => false,
    };
    if !is_involved {
        return Ok(true);
    }
    let service = container.unit();
    let is_rolling_back = (listing::list(inventories, &service).await?.iter())
        .any(|member| member.place == Place::Failed);
    let limit = match is_rolling_back {
        true => ROLLBACK_TIMEOUT,
        false => LOCK_TIMEOUT,
    };
    let lease = timeout(limit, site.lock(ClusterLock::Service(service.clone()))).await;
    let mut others = listing::list(inventories, &service).await?;
    let exists = others.iter().any(|member| member.id == id);
    // After a partition, a client can choose between two containers with the name.
    let is_duplicate = |other: &Member| exists && [other.place, place] == [Place::Current; 2];
    others.retain(|other| other.id != id && other.replica == replica && !is_duplicate(other));
    // The client that has created a successor can still be at work. Without it, the successor is removed after a minute.
    others.retain(|other| other.place != Place::Temporary || matches!(end, End::Removal { .. }));
    // A successor that ends would cause a rollback, so the container itself stops last, and the others lose that role first.
    for other in &others {
        if other.place == Place::Next
            && other.is_running
            && let Some(engine) = nodes.engine(other.node).filter(|_| !other.is_lost)
        {
            members::rename(engine, other, Place::Old).await?;
        }
    }
    drop(lease);
    let finish = |other| end_other(inventories, other, end, !exists);
    try_join_all(Vec::from_iter(others.iter().map(finish))).await?;
    let member = Member::live(engine.node, container);
    // The deploy can have given it the name meanwhile.
    if exists
        && place == Place::Next
        && let Err(error) = members::rename(engine, &member, Place::Current).await
        && engine.inspect(id).await?.place() != Place::Current
    {
        return Err(error);
    }
    Ok(exists)
}

/// Stops and removes another container of the replica. After a rollback, the one with the name stands in for that of the request.
async fn end_other(
    inventories: &Inventories,
    member: &Member,
    end: &End,
    is_rolled_back: bool,
) -> Result<()> {
    let nodes = inventories.site.nodes();
    let Some(engine) = nodes.engine(member.node).filter(|_| !member.is_lost) else {
        return members::remove_later(inventories, member).await;
    };
    if let End::Stop(parameters) = end {
        let stopped = engine.act(Verb::Stop, &member.id, parameters).await;
        stopped.unless(Fault::NotFound)?;
        if is_rolled_back && member.place == Place::Current {
            return Ok(());
        }
    }
    members::remove(engine, &member.id).await
}
