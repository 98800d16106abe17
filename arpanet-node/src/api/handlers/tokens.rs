//! Join tokens.

use arpanet_core::Cluster;
use arpanet_core::admission::{CreatedToken, TokenRequest, TokenStatus};
use axum::Json;
use axum::extract::{Path, State};

use crate::api::error::ApiResult;

pub(crate) async fn list(State(cluster): State<Cluster>) -> ApiResult<Vec<TokenStatus>> {
    Ok(Json(cluster.tokens().await?))
}

pub(crate) async fn create(
    State(cluster): State<Cluster>,
    Json(request): Json<TokenRequest>,
) -> ApiResult<CreatedToken> {
    Ok(Json(cluster.create_token(&request).await?))
}

pub(crate) async fn revoke(
    State(cluster): State<Cluster>,
    Path(id): Path<String>,
) -> ApiResult<()> {
    Ok(Json(cluster.revoke_token(&id).await?))
}
