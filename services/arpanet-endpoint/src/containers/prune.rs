//! Prunes the containers of all engines, one by one. An engine's own prune would also remove those of a deploy.

use futures_util::future::join_all;
use hyper::StatusCode;
use serde_json::{Value, json};

use crate::context::Context;
use crate::engine::Engine;
use crate::error::ApiResult;
use crate::json::{Json, add_report};
use crate::pruning::filters::PruneFilters;
use crate::pruning::keepers::is_listed_keeper;
use crate::removals::is_running;
use crate::replacement::Place;
use crate::request::ApiRequest;
use crate::response::{self, Response};

pub(super) async fn prune(context: &Context, request: &ApiRequest) -> ApiResult<Response> {
    let (filters, nodes) = (PruneFilters::parse(&request.query)?, context.nodes());
    let list = ApiRequest::get("/containers/json").param("all", true);
    let lists = nodes.ask_all(&list).await?.found;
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
async fn prune_on(engine: &Engine, list: &Value, filters: &PruneFilters) -> Vec<Value> {
    let mut reports = Vec::new();
    for listed in list.items() {
        if is_running(listed) || is_listed_keeper(listed) {
            continue;
        }
        match prune_container(engine, listed["Id"].text(), filters).await {
            Ok(report) => reports.extend(report),
            Err(error) if error.status == StatusCode::SERVICE_UNAVAILABLE => break,
            Err(_) => {}
        }
    }
    reports
}

async fn prune_container(
    engine: &Engine,
    id: &str,
    filters: &PruneFilters,
) -> ApiResult<Option<Value>> {
    let inspection = ApiRequest::get(format!("/containers/{id}/json"));
    let inspected = engine.json(inspection.param("size", true)).await?;
    if Place::of_live(&inspected).1 != Place::Current
        || !filters.allow(&inspected["Config"]["Labels"], inspected["Created"].text())
    {
        return Ok(None);
    }
    engine.json(engine.removal(id).param("prune", true)).await?;
    let bytes = inspected["SizeRw"].as_u64().unwrap_or_default();
    Ok(Some(
        json!({"ContainersDeleted": [id], "SpaceReclaimed": bytes}),
    ))
}
