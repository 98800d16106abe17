//! Prunes volumes. Before API version 1.42, a prune also deletes named volumes, and one old engine lowers the version of all clients.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::docker::{ApiVersion, Json, PENDING_SUFFIX, add_report, is_anonymous};
use crate::error::{Error, Result};
use crate::model::EngineInfo;
use crate::transport::{Engine, Filters, Node, Nodes, Request, Response, response};

/// The first version whose prune keeps named volumes, unless it has the filter `all`.
const KEEPS_NAMED: ApiVersion = ApiVersion(1, 42);

fn is_old(engine: &EngineInfo) -> bool {
    engine.api.max < KEEPS_NAMED
}

/// Whether a prune includes named volumes. The filter `all` decides that. Without the filter, they
/// are included only if each engine on its own would delete them for this client.
fn includes_named(
    all: &[String],
    version: Option<ApiVersion>,
    engines: &[&EngineInfo],
) -> Result<bool> {
    let is_old_version = |version: ApiVersion| version < KEEPS_NAMED;
    match all {
        [] if engines.iter().copied().any(is_old) => {
            Ok(engines.iter().copied().all(is_old) && version.is_none_or(is_old_version))
        }
        [] => Ok(!engines.is_empty() && version.is_some_and(is_old_version)),
        [value] if ["1", "t", "true"].contains(&value.to_lowercase().as_str()) => Ok(true),
        [value] if ["0", "f", "false"].contains(&value.to_lowercase().as_str()) => Ok(false),
        _ => Err(Error::invalid("invalid filter 'all'").with_hint("use all=true or all=false")),
    }
}

pub(super) async fn prune(nodes: &Nodes, request: &Request) -> Result<Response> {
    let mut filters = request.query.filters();
    let all = filters.0.remove("all").unwrap_or_default();
    if !request.query.has_valid_filters() || !filters.has_only(&["label", "label!"]) {
        return Err(Error::invalid("invalid filter").with_hint("use label, label! or all"));
    }
    let engines = Vec::from_iter(nodes.iter().filter_map(Node::info));
    let with_named = includes_named(&all, request.version, &engines)?;
    let prunes = nodes.iter().filter_map(|node| {
        let engine = node.engine.as_ref()?;
        Some(prune_on(engine, node.info(), filters.clone(), with_named))
    });
    let mut report = json!({"VolumesDeleted": [], "SpaceReclaimed": 0});
    for result in join_all(Vec::from_iter(prunes)).await {
        match result {
            Err(error) if error.is_unavailable() => {}
            result => add_report(&mut report, result?),
        }
    }
    let deleted = report["VolumesDeleted"].items().iter();
    let deleted = deleted.map(|name| name.text().trim_end_matches(PENDING_SUFFIX).to_owned());
    report["VolumesDeleted"] = Value::from_iter(BTreeSet::from_iter(deleted));
    Ok(response::ok(&report))
}

/// Prunes the volumes of one engine. The requests have no API version, so that the engine uses its
/// latest one.
async fn prune_on(
    engine: &Engine,
    info: Option<&EngineInfo>,
    mut filters: Filters,
    with_named: bool,
) -> Result<Value> {
    let mut request = Request::post("/volumes/prune");
    // Podman deletes named volumes in every version.
    let knows_all = info.is_some_and(|info| !is_old(info) && !info.is_podman);
    if knows_all || (with_named && info.is_some()) {
        if knows_all && with_named {
            filters.0.insert("all".to_owned(), vec!["true".to_owned()]);
        }
        request.query.set_filters(&filters);
        return engine.json(request).await;
    }
    let mut deleted = Vec::new();
    for volume in engine.unused_volumes().await? {
        let name = volume.name();
        if is_anonymous(name)
            && volume.obstacle().is_none()
            && filters.allows_labels(volume.labels().0)
            && engine.remove_volume(name).await.is_ok()
        {
            deleted.push(name.to_owned());
        }
    }
    Ok(json!({"VolumesDeleted": deleted}))
}
