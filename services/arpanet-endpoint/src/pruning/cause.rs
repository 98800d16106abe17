//! Finds out whether a command or a prune has removed a container from this node's engine. Its `destroy` event is the same for both.

use hyper::StatusCode;
use serde_json::Value;

use crate::engine::Engine;
use crate::events::history::recent;
use crate::json::Json;
use crate::request::ApiRequest;

/// What is known about the removal of a container.
#[derive(Debug)]
pub(crate) struct Destruction {
    /// False for a prune, and if the engine has no event for the removal, as after its restart.
    pub(crate) is_by_command: bool,
    /// The container's last name, if there is an event.
    pub(crate) name: Option<String>,
}

/// A command that is followed by a prune counts as a prune.
pub(crate) async fn of_removal(engine: &Engine, id: &str) -> Destruction {
    let destruction = in_history(engine, id).await;
    if !destruction.is_by_command {
        return destruction;
    }
    // The event of a prune follows its last removal. So the prune is still running, or has ended since the first look.
    match is_pruning(engine).await {
        true => Destruction {
            is_by_command: false,
            ..destruction
        },
        false => in_history(engine, id).await,
    }
}

async fn in_history(engine: &Engine, id: &str) -> Destruction {
    let events = recent(engine, ["destroy", "prune"]).await;
    let events = events.iter().filter(|event| event["Type"] == "container");
    let mut later = events.skip_while(|event| event["Actor"]["ID"] != id);
    let name = |event: &Value| event["Actor"]["Attributes"]["name"].text().to_owned();
    let name = later.next().map(name);
    Destruction {
        is_by_command: name.is_some() && later.all(|event| event["Action"] != "prune"),
        name,
    }
}

/// Docker refuses a second prune while one runs. This one matches nothing, and causes no event of a container.
async fn is_pruning(engine: &Engine) -> bool {
    let probe = ApiRequest::post("/networks/prune").filter("label", ["arpanet.prune-probe=none"]);
    let result = engine.json(probe).await;
    result.is_err_and(|error| error.status == StatusCode::CONFLICT)
}
