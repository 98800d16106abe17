//! Rotation of the cluster key, and changes of the password.

use arpanet_client::{KeyRotation, NewPassword};
use arpanet_core::discovery::{MemberState, WriteResult};
use arpanet_core::{Cluster, Error, ErrorKind, Result};
use arpanet_join::PasswordHash;
use axum::Json;
use axum::extract::State;

use crate::api_error::ApiResult;

pub(crate) async fn rotate(State(cluster): State<Cluster>) -> ApiResult<KeyRotation> {
    let written = cluster.rekey().await.map_err(explain_unsupported)?;
    Ok(Json(key_rotation(&cluster, written).await?))
}

pub(crate) async fn change_password(
    State(cluster): State<Cluster>,
    Json(password): Json<NewPassword>,
) -> ApiResult<KeyRotation> {
    // With an invalid verifier, no node could join the cluster any more.
    PasswordHash::from_verifier(&password.verifier)?;
    let written = cluster.change_password_verifier(password.verifier).await;
    let written = written.map_err(explain_unsupported)?;
    Ok(Json(key_rotation(&cluster, written).await?))
}

fn explain_unsupported(error: Error) -> Error {
    if error.kind() != ErrorKind::Unsupported {
        return error;
    }
    error.with_hint(
        "with weave, key and password cannot change: weave derives its own password from the key when it starts",
    )
}

async fn key_rotation(cluster: &Cluster, written: WriteResult) -> Result<KeyRotation> {
    let members = cluster.discovery().members().await?;
    let down = members
        .into_iter()
        .filter(|member| member.state == MemberState::Down);
    Ok(KeyRotation {
        key_id: cluster
            .membership()
            .await
            .map_or(0, |membership| membership.key.id),
        unacknowledged: written.unacknowledged.into_iter().collect(),
        down: down.map(|member| member.node).collect(),
    })
}
