//! Prunes the containers of all engines, one by one. An engine's own prune would also remove those of a deploy.

use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::api::prune_filters::PruneFilters;
use crate::docker::{Container, ContainerId, Json, add_report};
use crate::error::Result;
use crate::model::{AnyContainer, Place};
use crate::transport::{Engine, Nodes, RemovalOptions, Request, Response, Selection, response};

pub(super) async fn prune(nodes: &Nodes, request: &Request) -> Result<Response> {
    let filters = PruneFilters::parse(&request.query)?;
    let lists = nodes.list(Selection::All).await?.found;
    let prunes = lists
        .iter()
        .map(|(engine, list)| prune_on(engine, list, &filters));
    let mut total = json!({"ContainersDeleted": null, "SpaceReclaimed": 0});
    for report in join_all(Vec::from_iter(prunes)).await.into_iter().flatten() {
        add_report(&mut total, report);
    }
    Ok(response::ok(&total))
}

/// Returns a report for each removed container. As in Docker, a container that cannot be removed is skipped.
async fn prune_on(engine: &Engine, list: &[Container], filters: &PruneFilters) -> Vec<Value> {
    let mut reports = Vec::new();
    let is_unused = |listed: &&Container| !listed.is_running() && !listed.is_unlisted();
    for listed in Vec::from_iter(list.iter().filter(is_unused)) {
        match prune_container(engine, listed.id(), filters).await {
            Ok(report) => reports.extend(report),
            Err(error) if error.is_unavailable() => break,
            Err(_) => {}
        }
    }
    reports
}

async fn prune_container(
    engine: &Engine,
    id: &ContainerId,
    filters: &PruneFilters,
) -> Result<Option<Value>> {
    let inspection = Request::get(format!("/containers/{id}/json")).param("size", true);
    let inspected = Container::new(engine.json(inspection).await?);
    if inspected.place() != Place::Current
        || !filters.allow(inspected.labels().0, inspected.json["Created"].text())
    {
        return Ok(None);
    }
    let options = RemovalOptions {
        is_prune: true,
        ..RemovalOptions::PLAIN
    };
    engine.remove(id, options).await?;
    let bytes = inspected.json["SizeRw"].as_u64().unwrap_or_default();
    let report = json!({"ContainersDeleted": [id], "SpaceReclaimed": bytes});
    Ok(Some(report))
}
