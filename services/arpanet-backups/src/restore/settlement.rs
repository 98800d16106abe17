//! Ends a restore on this node with all of its earlier data or all of the new one, also after a crash.

use std::sync::Arc;

use arpanet_core::{ErrorKind, NodeAddr, Result};
use arpanet_endpoint::data::{DataAccess, DataHolder, Part, Phase, Stage};
use serde::{Deserialize, Serialize};

use crate::catalog::{Holder, Lineage};
use crate::context::{Context, error};
use crate::peers::{self, Call};

/// What the next agent needs to end a restore.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Note {
    pub(super) coordinator: NodeAddr,
    /// Empty for a restore into a new volume.
    pub(super) services: Vec<NotedService>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct NotedService {
    pub(super) name: String,
    /// The id of its backup.
    pub(super) origin: String,
    pub(super) parts: Vec<Part>,
    /// The mounts of its container that the restore does not fill.
    pub(super) lacking: Vec<Part>,
}

impl Note {
    fn of(stage: &Stage) -> Option<Self> {
        Self::deserialize(stage.note()).ok()
    }
}

/// Whether any node has published data of the restore with this id. That data has the id as its lineage.
fn is_published(context: &Context, id: &str) -> bool {
    let catalog = context.catalog();
    catalog
        .holders
        .values()
        .flatten()
        .any(|holder| holder.lineage.id == id)
}

/// Handles [`Call::Decision`].
pub(crate) async fn decision(
    context: &Context,
    data: &DataAccess,
    id: &str,
) -> Result<Option<bool>> {
    if !id.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return Ok(Some(false));
    }
    Ok(match data.phase_of(id).await? {
        Some(phase) => (phase >= Phase::Committed).then_some(true),
        None => Some(is_published(context, id)),
    })
}

/// Returns whether a restore replaces the data. Fails while its coordinator has not decided that, or is down.
async fn ask_for_decision(context: &Context, data: &DataAccess, stage: &Stage) -> Result<bool> {
    let Some(node) = Note::of(stage)
        .map(|it| it.coordinator)
        .filter(|node| *node != context.node)
    else {
        return Ok(false);
    };
    context.secrets.sync().await;
    let members = data.members();
    let is_forgotten = members.iter().any(|it| it.node == context.node)
        && members.iter().all(|it| it.node != node);
    if is_published(context, stage.id()) || is_forgotten {
        return Ok(is_published(context, stage.id()));
    }
    let decided: Option<bool> =
        peers::ask(context, data, node, &Call::Decision(stage.id().to_owned())).await?;
    decided.ok_or_else(|| {
        let message = "an interrupted restore waits for the decision of another node";
        error(
            ErrorKind::Unavailable,
            message,
            "repeat the command in a moment",
        )
    })
}

/// Publishes that a service has the data of a restore. With `keys`, those containers cannot start yet.
async fn publish(
    context: &Context,
    data: &DataAccess,
    id: &str,
    service: &NotedService,
    keys: Option<Vec<String>>,
) -> Result<()> {
    let (_holding, name) = (context.holding.lock().await, &service.name);
    let earlier = context.catalog().holder(name).cloned();
    let lineage = Lineage {
        id: id.to_owned(),
        origin: service.origin.clone(),
        began: context.now(),
    };
    let mut holder = Holder::new(
        DataHolder {
            node: context.node,
            joined: data.joined(),
            volumes: Vec::new(),
            constraint: earlier
                .as_ref()
                .map(|it| it.data.constraint.clone())
                .unwrap_or_default(),
            is_gone: false,
            restoring: None,
        },
        lineage,
    );
    let mut subjects = data.subjects().into_iter();
    let subject = subjects.find(|it| it.name == *name && it.holder.node == context.node);
    // A duplicate on another node must not keep the data incomplete.
    match subject.zip(data.source(name).await.ok().flatten()) {
        Some((subject, source)) => {
            if subject.has_leader_check && keys.is_none() {
                let group = subject.for_group();
                holder.describe(&group, &source);
                context.put_holder(&group.name, holder.clone()).await?;
            }
            holder.describe(&subject, &source);
        }
        None => {
            let mut parts = Vec::new();
            for part in &service.parts {
                parts.push(
                    data.volume(&part.source)
                        .await
                        .ok()
                        .flatten()
                        .unwrap_or_else(|| part.clone()),
                );
            }
            holder.set_parts(&parts);
            if let Some(earlier) = earlier {
                (holder.schedule, holder.is_untrusted) = (earlier.schedule, earlier.is_untrusted);
            }
        }
    }
    holder.data.restoring = keys;
    context.put_holder(name, holder).await
}

/// With `keys`, keeps those containers from starting while the decision is open. A commit would replace what they write.
pub(super) async fn block_starts(
    context: &Context,
    stage: &Stage,
    keys: Option<Vec<String>>,
) -> Result<()> {
    for service in Note::of(stage).map(|it| it.services).unwrap_or_default() {
        let change = |holder: &mut Holder| holder.data.restoring.clone_from(&keys);
        context
            .change_holder(&service.name, context.node, change)
            .await?;
    }
    Ok(())
}

/// Replaces the data of a committed restore, and lets its containers start. A second call continues.
pub(super) async fn install(context: &Context, data: &DataAccess, stage: &mut Stage) -> Result<()> {
    let services = Note::of(stage).map(|it| it.services).unwrap_or_default();
    let id = stage.id().to_owned();
    if stage.phase() < Phase::Installed {
        for service in &services {
            publish(context, data, &id, service, Some(stage.user_keys())).await?;
        }
    }
    stage.install().await?;
    for service in &services {
        let source = data.source(&service.name).await.ok().flatten();
        data.note_restore(source.as_ref(), &service.parts, &service.lacking)
            .await?;
        publish(context, data, &id, service, None).await?;
    }
    Ok(())
}

/// Completes or undoes a restore, and starts its containers. Without `is_aborted`, the coordinator decides an open one.
pub(super) async fn conclude(
    context: &Context,
    data: &DataAccess,
    mut stage: Stage,
    is_aborted: bool,
) -> Result<()> {
    if stage.phase() == Phase::Ready
        && !is_aborted
        && ask_for_decision(context, data, &stage).await?
    {
        stage.commit().await?;
    }
    let is_complete = |service: &NotedService| {
        let catalog = context.catalog();
        let holder = catalog.holder_on(&service.name, context.node);
        holder.is_some_and(|it| it.lineage.id == stage.id() && it.data.restoring.is_none())
    };
    let has_ended = stage.phase() == Phase::Installed
        && Note::of(&stage).is_none_or(|note| note.services.iter().all(is_complete));
    if stage.phase() >= Phase::Committed && !has_ended {
        install(context, data, &mut stage).await?;
    } else if stage.phase() < Phase::Committed {
        block_starts(context, &stage, None).await?;
    }
    stage.end().await
}

/// Ends the backups and restores that a crash or an error has interrupted.
pub(crate) async fn end_interrupted(context: &Arc<Context>, data: &DataAccess) -> Result<()> {
    let _ending = context.ending.lock().await;
    let mut result = Ok(());
    for stage in data.interrupted().await? {
        result = result.and(conclude(context, data, stage, false).await);
    }
    result
}
