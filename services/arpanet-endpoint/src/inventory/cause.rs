//! Finds out whether a command or a prune has removed a container from this node's engine. Its `destroy` event is the same for both.

use serde_json::Value;

use crate::docker::{ContainerId, ContainerName, ContainerNameBuf, Json};
use crate::transport::history::recent;
use crate::transport::{Engine, Request};

/// The engine's record of the removal of a container.
#[derive(Debug)]
pub(crate) struct Destruction {
    /// Whether a command has removed the container. It is false for a prune, and also if the engine
    /// has no event for the removal, as after its restart.
    pub(crate) is_by_command: bool,
    /// The container's last name, if there is an event.
    pub(crate) name: Option<ContainerNameBuf>,
}

/// Finds the cause of a container's removal. A removal by a command counts as a prune if a prune
/// has followed it.
pub(crate) async fn of_removal(engine: &Engine, id: &ContainerId) -> Destruction {
    let mut destruction = in_history(engine, id).await;
    if !destruction.is_by_command {
        return destruction;
    }
    // The engine sends the event of a prune only after the last removal. A prune can therefore
    // still be running, or can have ended since the history was read.
    if !is_pruning(engine).await {
        return in_history(engine, id).await;
    }
    destruction.is_by_command = false;
    destruction
}

async fn in_history(engine: &Engine, id: &ContainerId) -> Destruction {
    let events = recent(engine, ["destroy", "prune"]).await;
    let events = events.iter().filter(|event| event["Type"] == "container");
    let mut later = events.skip_while(|event| event["Actor"]["ID"] != id.as_str());
    let name =
        |event: &Value| ContainerName::new(event["Actor"]["Attributes"]["name"].text()).to_owned();
    let name = later.next().map(name);
    Destruction {
        is_by_command: name.is_some() && later.all(|event| event["Action"] != "prune"),
        name,
    }
}

/// Whether a prune is running on the engine.
///
/// Docker rejects a second prune while one is running, so this sends a prune as a probe. The probe
/// matches nothing, and causes no container event.
async fn is_pruning(engine: &Engine) -> bool {
    let probe = Request::post("/networks/prune").filter("label", ["arpanet.prune-probe=none"]);
    let result = engine.json(probe).await;
    result.is_err_and(|error| error.is_conflict())
}
