//! Shows Compose the health that the engine does not know, so that `up --wait` and the condition `service_healthy` follow it.

use arpanet_core::health::ContainerHealth;
use arpanet_core::label;
use serde_json::json;

use super::command::Commands;
use crate::docker::{Container, Status};
use crate::services::replacement::readiness::GetCheckResult;
use crate::transport::Engine;

/// Adds the health of an `inspected` container to the inspection that is `shown` for it.
pub(in crate::api) async fn add(
    commands: &Commands,
    engine: &Engine,
    inspected: &Container,
    shown: &mut Container,
) {
    let health = if let Some(status) = commands.health_while_deferred(inspected) {
        shown.json["State"]["Status"] = "running".into();
        shown.json["State"]["Running"] = true.into();
        json!({"Status": status})
    } else if inspected.status() == Status::Running && inspected.labels().is_set(label::CHECK) {
        match engine.ask(GetCheckResult::with(inspected.id())).await {
            _ if shown.has_health("unhealthy") => return,
            Ok(Some(ContainerHealth::Failing { why })) => {
                json!({"Status": "unhealthy", "Log": [{"ExitCode": 1, "Output": why}]})
            }
            Ok(Some(ContainerHealth::Passing)) if !shown.has_health("starting") => {
                json!({"Status": "healthy"})
            }
            Ok(Some(_)) => json!({"Status": "starting"}),
            Err(error) if error.is_unavailable() => json!({"Status": "starting"}),
            // A node of version 0.1.6 does not report the result.
            Ok(None) | Err(_) => return,
        }
    } else {
        return;
    };
    shown.json["State"]["Health"] = health;
    // Without a check in its settings, Compose only waits until a container runs.
    if inspected.settings().check_command().is_none() {
        shown.json["Config"]["Healthcheck"] = json!({"Test": ["CMD", label::CHECK]});
    }
}
