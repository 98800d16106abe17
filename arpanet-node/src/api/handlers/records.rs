//! The records of applications.

use std::collections::BTreeMap;

use arpanet_client::RecordValue;
use arpanet_client::kv::PrefixQuery;
use arpanet_core::Cluster;
use axum::Json;
use axum::extract::{Query, State};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::api::error::ApiResult;

#[derive(Deserialize, JsonSchema)]
pub(crate) struct RecordQuery {
    /// 1 to 100 letters, digits, `.`, `_`, `/` and `-`.
    key: String,
}

pub(crate) async fn list(
    State(cluster): State<Cluster>,
    Query(query): Query<PrefixQuery>,
) -> Json<BTreeMap<String, String>> {
    Json(cluster.records(&query.prefix))
}

pub(crate) async fn put(
    State(cluster): State<Cluster>,
    Query(query): Query<RecordQuery>,
    Json(record): Json<RecordValue>,
) -> ApiResult<()> {
    Ok(Json(cluster.put_record(&query.key, &record.value).await?))
}

pub(crate) async fn delete(
    State(cluster): State<Cluster>,
    Query(query): Query<RecordQuery>,
) -> ApiResult<()> {
    Ok(Json(cluster.delete_record(&query.key).await?))
}
