//! Lists, renames and removes the containers of a service.

use arpanet_core::application::Cause;
use futures_util::future::join_all;

use super::retirement::Retire;
use crate::docker::Status;
use crate::error::{Fault, Optional, Result};
use crate::inventory::Inventories;
use crate::model::{
    AnyContainer, ContainerSummary, Defect, Member, Order, Place, Removal, ServiceId,
};
use crate::transport::{Engine, Nodes, RemovalOptions, Selection};

/// Asks all engines for the containers of a service. Those of a deploy that a prune has just removed are restored first.
pub(crate) async fn list(inventories: &Inventories, service: &ServiceId) -> Result<Vec<Member>> {
    let nodes = inventories.site.nodes();
    let filter = service.label_filter();
    let mut answers = nodes.list(Selection::Labels(&filter)).await?;
    let is_expected =
        |known: &ContainerSummary| known.place() != Place::Current && known.unit() == *service;
    if inventories
        .restore_pruned(&answers.found, is_expected)
        .await
    {
        answers = nodes.list(Selection::Labels(&filter)).await?;
    }
    let (removals, mut members) = (inventories.removals(), Vec::new());
    for (engine, list) in &answers.found {
        for listed in list {
            // One that a prune is removing would count as a container that has exited.
            if listed.unit() == *service
                && !removals.covers(listed)
                && !engine.has_removed(listed).await
            {
                members.push(Member::live(engine.node, listed));
            }
        }
    }
    for node in &answers.unreachable {
        for lost in inventories.lost_on(node) {
            if lost.summary.unit() == *service {
                members.push(Member::lost(node.address, &lost.summary));
            }
        }
    }
    let all = members.clone();
    let on_trial = members.iter_mut().filter(|member| {
        member.place == Place::Current
            && member.generation.order != Order::DeployOnData
            && all.iter().any(|other| member.succeeds(other))
    });
    let checks = on_trial.map(|member| async {
        let defect = find_defect(&nodes, member).await;
        member.is_broken = defect.is_some_and(Defect::blames_version);
    });
    join_all(Vec::from_iter(checks)).await;
    Ok(members)
}

/// Inspects a container, because a list shows neither a lack of memory nor an earlier restart.
pub(super) async fn find_defect(nodes: &Nodes, member: &Member) -> Option<Defect> {
    let engine = nodes.engine(member.node).filter(|_| !member.is_lost)?;
    let known = nodes.container(&member.id);
    let cause = known.and_then(|(_, known)| known.condition().cause);
    let inspected = engine.inspect(&member.id).await.ok()?;
    Defect::of(&inspected, cause == Some(Cause::Unhealthy))
}

/// Gives a container the name of a place. Returns when the inventories have that name.
pub(crate) async fn rename(engine: &Engine, member: &Member, place: Place) -> Result<()> {
    let (id, name) = (&member.id, member.name_in(place));
    if let Err(error) = engine.rename(id, &name).await {
        // Docker 20.10 cannot rename a container that waits for its restart: "sandbox … not found".
        if !error.is_not_found() || engine.inspect(id).await?.status() != Status::Restarting {
            return Err(error);
        }
        engine.stop(id).await?;
        let renamed = engine.rename(id, &name).await;
        if !place.is_retired() {
            engine.start(id).await?;
        }
        renamed?;
    }
    let _ = engine.announce(&[id]).await;
    Ok(())
}

/// As in Compose, the anonymous volumes stay, because the successor can have them.
pub(crate) async fn remove(engine: &Engine, id: &str) -> Result<()> {
    let removed = engine.remove(id, RemovalOptions::FORCED).await;
    removed.unless(Fault::NotFound)?;
    let _ = engine.announce(&[id]).await;
    Ok(())
}

/// Has a lost container removed when its node returns.
pub(super) async fn remove_later(inventories: &Inventories, member: &Member) -> Result<()> {
    let removal = Removal::new(member.node, &member.key);
    inventories.remove_later(removal).await
}

/// Removes a container that gets no successor, after its last request. The caller holds the lock of its service.
pub(crate) async fn dismiss(inventories: &Inventories, member: &Member) -> Result<()> {
    let nodes = inventories.site.nodes();
    let Some(engine) = nodes.engine(member.node).filter(|_| !member.is_lost) else {
        return remove_later(inventories, member).await;
    };
    if member.is_running {
        rename(engine, member, Place::Old).await?;
        engine.ask(Retire::with(&member.id)).await?;
    }
    remove(engine, &member.id).await
}
