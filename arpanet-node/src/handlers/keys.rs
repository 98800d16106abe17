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
    let written = if cluster.discovery().capabilities().key_rotation {
        cluster.change_password_verifier(password.verifier).await?
    } else {
        // Verifiers reach other servers only with a new key.
        cluster.set_local_password(password.verifier).await?;
        WriteResult::default()
    };
    Ok(Json(key_rotation(&cluster, written).await?))
}

fn explain_unsupported(error: Error) -> Error {
    if error.kind() != ErrorKind::Unsupported {
        return error;
    }
    error.with_hint(
        "with weave, the key cannot change: weave derives its own password from the key when it starts",
    )
}

async fn key_rotation(cluster: &Cluster, written: WriteResult) -> Result<KeyRotation> {
    let members = cluster.discovery().members().await?;
    let is_running = |node| {
        let mut members = members.iter();
        members.any(|member| member.node == node && member.state != MemberState::Down)
    };
    // Stopped nodes are only in the roster.
    let roster = cluster.discovery().roster().await?;
    let nodes = roster.holders().map(|holder| holder.node);
    Ok(KeyRotation {
        key_id: cluster
            .membership()
            .await
            .map_or(0, |membership| membership.key.id),
        unacknowledged: written.unacknowledged.into_iter().collect(),
        down: nodes.filter(|node| !is_running(*node)).collect(),
    })
}
