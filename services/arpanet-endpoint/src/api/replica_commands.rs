//! Executes `arpanet2 rm`, and the agent's other calls for a single container, as a client's request if the container is a replica.

use std::sync::{Arc, Weak};

use arpanet_core::ContainerName;
use arpanet_core::cluster::{ReplicaCommand, ReplicaCommands};
use async_trait::async_trait;

use super::DockerApi;
use crate::docker::ContainerIdBuf;
use crate::error::{Error, Fault, Optional, Result};
use crate::model::AnyContainer;
use crate::transport::{Request, response};

/// The cluster stores this, so it must not keep the endpoint alive.
#[derive(Debug)]
pub(super) struct Executor(pub(super) Weak<DockerApi>);

#[async_trait]
impl ReplicaCommands for Executor {
    async fn execute(
        &self,
        name: &ContainerName,
        command: ReplicaCommand,
    ) -> arpanet_core::Result<Option<i32>> {
        let Some(api) = self.0.upgrade() else {
            return Ok(None);
        };
        let site = Arc::clone(&api.services.site);
        let inventory = site.inventory();
        let mut containers = inventory.containers.values();
        let replica = containers
            .find(|known| known.name == name.as_str() && known.managed_service().is_some());
        let Some(id) = replica.map(|known| known.id.clone()) else {
            return Ok(None);
        };
        // The inventory can still have a container that was removed on the engine's own socket.
        let result = site.complete(send(api, id, command)).await;
        Ok(result.unless(Fault::NotFound)?)
    }
}

async fn send(api: Arc<DockerApi>, id: ContainerIdBuf, command: ReplicaCommand) -> Result<i32> {
    let request = match command {
        ReplicaCommand::Start => Request::post(format!("/containers/{id}/start")),
        ReplicaCommand::Stop => Request::post(format!("/containers/{id}/stop")),
        ReplicaCommand::Remove => Request::delete(format!("/containers/{id}"))
            .param("force", true)
            .param("v", true),
        _ => return Err(Error::invalid("the command is unknown")),
    };
    response::check_status(super::route(&api, request).await?).await?;
    if command != ReplicaCommand::Stop {
        return Ok(0);
    }
    let code = api.services.site.local.inspect(&id).await?.exit_code();
    Ok(code
        .and_then(|code| code.try_into().ok())
        .unwrap_or_default())
}
