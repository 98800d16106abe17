//! Restores the backups of some services, so that all get their new data or none does.
//!
//! 1. The node that has got the request chooses the backups, and gives each lost service a container.
//! 2. On each node, the data arrives beside the present one while the services run.
//! 3. All services stop, and their data is backed up.
//! 4. The first of these nodes, the *coordinator*, stores the decision. Each node then replaces its data, also after a crash.

mod choice;
mod coordinator;
mod dump;
mod members;
mod participant;
mod plan;
mod recovery;
mod rows;
mod settlement;

use std::collections::BTreeMap;
use std::sync::Arc;

use arpanet_core::backup::{RestoreRequest, Restored};
use arpanet_core::{Error, ErrorKind, NodeAddr, Result};
use arpanet_endpoint::data::{DataAccess, DataKind, Expectation, Part};
use serde::{Deserialize, Serialize};

pub(crate) use self::coordinator::coordinate;
pub(crate) use self::participant::take_part;
pub(crate) use self::recovery::recover;
pub(crate) use self::settlement::{decision, end_interrupted};
use crate::backup::check_is_up;
use crate::catalog::{Holder, Stored, project_of};
use crate::context::{Context, conflict, error, is_up, node_name};
use crate::peers::{self, Call, Stream};

/// The restore of one service.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Item {
    backup: Stored,
    /// The holder of the data of the backup's own service.
    holder: Option<Holder>,
    /// The service that gets the data.
    name: String,
    /// Whether that starts although it has not run before.
    starts: bool,
    /// Whether its volumes on file servers keep their content, because they were not lost with the host.
    keeps_shared: bool,
    /// The group with a leader check whose members all get this backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    group: Option<String>,
    /// The volumes that another member fills. Members can share those on a file server.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    filled_volumes: Vec<String>,
}

/// The part of one node in a restore.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Order {
    id: String,
    coordinator: NodeAddr,
    /// The node of the client that can cancel it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    client_node: Option<NodeAddr>,
    items: Vec<Item>,
    /// Whether the restore has several services.
    is_shared: bool,
    request: RestoreRequest,
}

fn describe(part: &Part) -> String {
    let name = if part.kind == DataKind::Anonymous {
        &part.target
    } else {
        &part.source
    };
    format!("{} {name}", part.kind)
}

/// Returns the service that gets the backup of another one.
fn target_of(from: &str, request: &RestoreRequest, data: &DataAccess) -> Result<String> {
    let Some(into) = request.into.as_deref() else {
        return Ok(from.to_owned());
    };
    let subjects = data.subjects();
    let exists = |name: &str| {
        (subjects.iter()).any(|subject| subject.name == name || subject.for_group().name == name)
    };
    let is_single = from == request.service;
    let name = match from.split_once('/') {
        Some((_, service))
            if !(is_single && exists(into))
                && project_of(into.trim_end_matches('/')).is_empty() =>
        {
            format!("{}/{service}", into.trim_end_matches('/'))
        }
        _ if is_single => into.to_owned(),
        _ => {
            let message = format!(
                "the project {} does not fit into the service {into}",
                request.service
            );
            return Err(error(
                ErrorKind::InvalidInput,
                message,
                "name two projects, or two services",
            ));
        }
    };
    if name == from {
        let message = format!("{name} would get its own backup");
        return Err(error(
            ErrorKind::InvalidInput,
            message,
            "leave --into out, or name another project",
        ));
    } else if !exists(&name) {
        let hint =
            "deploy it first, or create it without starting it, as docker compose create does";
        return Err(error(
            ErrorKind::NotFound,
            format!("there is no service {name} with data"),
            hint,
        ));
    }
    Ok(name)
}

/// Whether commands have stopped a service, or all members of a group.
fn is_stopped(data: &DataAccess, name: &str) -> bool {
    let mut replicas = data.subjects();
    replicas.retain(|subject| subject.for_group().name == name);
    let is_stopped = |name: &str| data.expectation(name) == Expectation::Stopped;
    if replicas.is_empty() {
        return is_stopped(name);
    }
    replicas.iter().all(|subject| is_stopped(&subject.name))
}

/// Handles [`Call::Restore`].
pub(crate) async fn run(
    context: &Arc<Context>,
    data: &DataAccess,
    request: &RestoreRequest,
    caller: &mut Stream,
) -> Result<Restored> {
    if request.volume.is_some() && request.into.is_some() {
        let message = "a restore goes either into a new volume or into other services";
        return Err(error(
            ErrorKind::InvalidInput,
            message,
            "leave one of both out",
        ));
    }
    let mut items = Vec::new();
    for backup in choice::choose(context, data, request).await? {
        let from = &backup.repository.name;
        let name = target_of(from, request, data)?;
        items.push(Item {
            holder: context.history(data, from).holder,
            // The restore of a project leaves stopped services as they are.
            starts: *from == request.service || !is_stopped(data, &name),
            keeps_shared: false,
            group: None,
            filled_volumes: Vec::new(),
            name,
            backup,
        });
    }
    if request.volume.is_none() {
        items = members::expand(context, data, &items)?;
    }
    let skipped = choice::unlabelled(context, data, &request.service);
    let groups = members::running_groups(data, &items);
    let mut results = carry_out(context, data, items, request, true, Some(caller)).await?;
    if !request.dry_run {
        for group in groups {
            members::wait_for_leader(data, &group).await?;
        }
    }
    let mut first = results.remove(0);
    first.further = results;
    first.skipped = skipped;
    Ok(first)
}

/// Returns the node with the container of a service, unless it has none.
fn node_of(data: &DataAccess, name: &str) -> Result<Option<NodeAddr>> {
    let subject = data
        .subjects()
        .into_iter()
        .find(|subject| subject.name == name);
    subject
        .map(|it| check_is_up(data, &it).map(|()| it.holder.node))
        .transpose()
}

/// Returns the node for the data of a service without a container, or `None` if the placement of its new container decides.
///
/// If its label names the lost node, only a request that `obeys_label` fails.
async fn choose_node(
    data: &DataAccess,
    item: &Item,
    obeys_label: bool,
) -> Result<Option<NodeAddr>> {
    let Some(holder) = &item.holder else {
        return Ok(None);
    };
    for volume in &holder.data.volumes {
        if let Some(node) = data.node_of_volume(volume).await? {
            return Ok(Some(node));
        }
    }
    let (constraint, name) = (&holder.data.constraint, &item.name);
    let mut permitted = data.permitted_node(constraint).await?;
    if permitted.is_none() && !obeys_label && !constraint.contains('=') {
        permitted = data.permitted_node("").await?;
    }
    let node = permitted.ok_or_else(|| {
        let message = format!("no live node satisfies arpanet.node={}, which {name} has had", Error::sanitize(constraint));
        conflict(message, "choose a node with arpanet2 backups restore --node, and then deploy the service with a label arpanet.node that permits it")
    })?;
    // A container with paths runs where its project's files are.
    Ok(holder
        .parts
        .iter()
        .all(|part| part.kind != DataKind::Path)
        .then_some(node))
}

/// Restores some services together, and returns their results in the order of their names. Without a `caller`, nobody can cancel that.
async fn carry_out(
    context: &Arc<Context>,
    data: &DataAccess,
    mut items: Vec<Item>,
    request: &RestoreRequest,
    obeys_labels: bool,
    caller: Option<&mut Stream>,
) -> Result<Vec<Restored>> {
    let (mut by_node, mut results, mut created) =
        (BTreeMap::<_, Vec<_>>::new(), Vec::new(), Vec::new());
    let is_shared = items.len() > 1;
    for Item { backup, .. } in &items {
        if let Some(node) = backup
            .repository
            .place
            .node()
            .filter(|node| !is_up(data, *node))
        {
            let (node, name) = (node_name(data, node), &backup.repository.name);
            let hint =
                format!("bring it back, or choose another backup from arpanet2 backups ls {name}");
            return Err(error(
                ErrorKind::Unavailable,
                format!("{node} has that backup of {name}, and is down"),
                hint,
            ));
        }
    }
    // Services that share a volume follow the first one, so that must be the one with the fewest choices.
    items.sort_by_key(|item| {
        item.holder.as_ref().is_none_or(|it| {
            it.data.constraint.is_empty() && it.parts.iter().all(|part| part.kind != DataKind::Path)
        })
    });
    let mut homes = BTreeMap::<String, NodeAddr>::new();
    for item in items {
        let name = &item.name;
        if request.volume.is_some() {
            by_node
                .entry(request.node.unwrap_or(context.node))
                .or_default()
                .push(item);
            continue;
        }
        let mut node = node_of(data, name)?;
        if let Some(node) = node.filter(|node| request.node.is_some_and(|wanted| wanted != *node)) {
            let message = format!("{name} has its container on {}", node_name(data, node));
            return Err(conflict(
                message,
                "leave --node out, and move the service afterwards",
            ));
        } else if node.is_none() {
            let volumes = Vec::from_iter(item.holder.iter().flat_map(|it| &it.data.volumes));
            let home = volumes.iter().find_map(|name| homes.get(*name).copied());
            node = match request.node.or(home) {
                Some(node) => Some(node),
                None => choose_node(data, &item, obeys_labels).await?,
            };
            let parts = item
                .holder
                .as_ref()
                .map(|it| &it.parts[..])
                .unwrap_or_default();
            let is_expected =
                [Expectation::Running, Expectation::Stopped].contains(&data.expectation(name));
            let needs_container = item.backup.snapshot.is_dump
                || parts
                    .iter()
                    .any(|it| it.kind != DataKind::Volume || it.has_driver);
            let gets_container = needs_container && data.expectation(name) != Expectation::Nothing;
            if gets_container && request.dry_run {
                let mut planned = plan::describe_item(context, &item, parts);
                planned.node = node.map(|node| node_name(data, node)).unwrap_or_default();
                results.push(planned);
                continue;
            } else if gets_container {
                let creation = data.create_replicas(name, parts, node).await;
                creation.map_err(|error| {
                    error.context(format!("{name} has no container for its restore"))
                })?;
                node = node_of(data, name)?;
            }
            homes.extend(
                volumes
                    .into_iter()
                    .map(|name| (name.clone(), node.unwrap_or(context.node))),
            );
            created.extend((is_expected && item.starts).then(|| (name.clone(), node)));
        }
        by_node
            .entry(node.unwrap_or(context.node))
            .or_default()
            .push(item);
    }
    if let Some(&coordinator) = by_node.keys().next() {
        let id = DataAccess::new_id();
        let client_node = caller.is_some().then_some(context.node);
        let order = |items| Order {
            id: id.clone(),
            coordinator,
            client_node,
            items,
            is_shared,
            request: request.clone(),
        };
        let orders = Vec::from_iter(
            by_node
                .into_iter()
                .map(|(node, items)| (node, order(items))),
        );
        let call = Call::Coordinate(orders);
        let restored: Vec<Restored> = match caller {
            Some(caller) => peers::ask_for(caller, context, data, coordinator, &call).await?,
            None => peers::ask(context, data, coordinator, &call).await?,
        };
        results.extend(restored);
    }
    if !request.dry_run && !created.is_empty() {
        context.secrets.sync().await;
        let mut first_error = Ok(());
        for (name, node) in created {
            let failed = |error: Error| {
                let hint = error.hint().unwrap_or("correct that, and deploy the service, as docker compose up -d does; it then uses this data").to_owned();
                error
                    .context(format!(
                        "the data of {name} is restored, but the service has not started"
                    ))
                    .with_hint(hint)
            };
            let started = recovery::start(data, &name, node).await.map_err(failed);
            for result in results.iter_mut().filter(|result| result.service == name) {
                result.is_started = started.is_ok();
            }
            first_error = first_error.and(started);
        }
        first_error?;
    }
    results.sort_by(|left, right| left.service.cmp(&right.service));
    Ok(results)
}
