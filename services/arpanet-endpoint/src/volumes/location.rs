//! Finds the node of a volume, and creates a pending one on the node of its first container.

use arpanet_core::NodeAddr;
use serde_json::{Value, json};

use crate::context::Context;
use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::inventory::REFRESH_PATH;
use crate::json::Json;
use crate::labels;
use crate::mounts::is_anonymous;
use crate::relocation::transfer::Transfers;
use crate::request::ApiRequest;

/// The suffix of an empty volume that stores the request for a volume, until a container uses the
/// requested volume.
pub(crate) const PENDING_SUFFIX: &str = ".arpanet2-pending";

/// Whether each node can mount the same data, from a file server or a plugin.
pub(crate) fn is_shared(volume: &Value) -> bool {
    volume["Scope"] == "global"
        || ["nfs", "nfs4", "cifs"].contains(&volume["Options"]["type"].text())
}

/// The engines that have a volume.
#[derive(Debug)]
pub(crate) struct VolumeLocation {
    pub(crate) name: String,
    /// The engines with the volume itself. There is at most one, unless the volume is shared.
    pub(super) copies: Vec<(Engine, Value)>,
    pub(super) requests: Vec<(Engine, Value)>,
}

impl VolumeLocation {
    /// # Errors
    /// 503 if the volume can be on an unreachable node. 409 if it is moving, or if several nodes
    /// have different volumes with this name.
    pub(crate) async fn find(context: &Context, name: &str) -> ApiResult<Self> {
        let check = || {
            let subject = format!("the volume {name}");
            Transfers::of(context).check(&subject, |transfer| transfer.volumes.contains(name))
        };
        check()?;
        let location = Self::find_even_if_moving(context, name).await?;
        check().map(|()| location)
    }

    pub(super) async fn find_even_if_moving(context: &Context, name: &str) -> ApiResult<Self> {
        // The filter is a regular expression, so each character that could be special is replaced
        // by a dot.
        let pattern = name.replace(|letter: char| !letter.is_ascii_alphanumeric(), ".");
        let request = ApiRequest::get("/volumes").filter("name", [pattern]);
        let mut answers = context.nodes().ask_all(&request).await?;
        let transfers = Transfers::of(context);
        let is_shown = |node| !transfers.hides_volume(node, name);
        answers.found.retain(|(engine, _)| is_shown(engine.node));
        answers.unreachable.retain(|node| is_shown(node.address));
        let named = |name: &str| -> Vec<(Engine, Value)> {
            let found = answers.found.iter().filter_map(|(engine, list)| {
                let volumes = list["Volumes"].items();
                let volume = volumes.iter().find(|volume| volume["Name"] == name)?;
                Some((engine.clone(), volume.clone()))
            });
            found.collect()
        };
        let (copies, requests) = (named(name), named(&format!("{name}{PENDING_SUFFIX}")));
        if copies.len() > 1 && !copies.iter().all(|(_, copy)| is_shared(copy)) {
            let nodes: Vec<&str> = copies.iter().map(|(engine, _)| &*engine.name).collect();
            let message = format!(
                "{} have different volumes named {name}",
                nodes.join(" and ")
            );
            return Err(ApiError::conflict(message).with_hint(format!(
                "remove those that you do not need, after their containers: arpanet2 docker NODE volume rm {name}"
            )));
        }
        for node in &answers.unreachable {
            let known = node.inventory.as_ref().filter(|_| !is_anonymous(name));
            match known.map(|inventory| inventory.volumes.get(name)) {
                Some(Some(volume)) if !volume.is_shared || copies.is_empty() => {
                    return Err(node.unreachable(&format!("the volume {name} is")));
                }
                None if copies.is_empty() => {
                    return Err(node.unreachable(&format!("the volume {name} can be")));
                }
                _ => {}
            }
        }
        Ok(Self {
            name: name.to_owned(),
            copies,
            requests,
        })
    }

    /// Returns the only node that has the data.
    pub(crate) fn node(&self) -> Option<NodeAddr> {
        let (engine, volume) = self.copies.first()?;
        (!is_shared(volume)).then_some(engine.node)
    }

    /// Whether the next container decides the node.
    pub(crate) fn is_new(&self) -> bool {
        self.copies.is_empty()
    }

    /// Whether Compose has requested a new volume. Other volumes can also serve containers that need the node of their request.
    pub(crate) fn is_requested_by_compose(&self) -> bool {
        (self.requests.iter()).any(|(_, request)| request["Labels"][labels::PROJECT].is_string())
    }

    /// Returns the node through which a new volume was requested.
    pub(crate) fn requested_on(&self) -> Option<NodeAddr> {
        self.requests.first().map(|(engine, _)| engine.node)
    }

    /// Returns the request that creates the volume on a node, if it is pending or shared. Engines create unknown volumes themselves.
    pub(crate) fn missing_on(&self, node: NodeAddr) -> Option<Value> {
        let (_, model) = self.copies.first().or(self.requests.first())?;
        let is_missing = self.copies.iter().all(|(engine, _)| engine.node != node);
        is_missing.then(|| creation_body(&self.name, model))
    }

    /// Removes the pending requests for this volume. The existing volume already hides them from
    /// clients.
    pub(crate) async fn remove_requests(&self) -> ApiResult<()> {
        for (engine, request) in &self.requests {
            let path = format!("/volumes/{}", request["Name"].text());
            engine.json(ApiRequest::delete(path)).await?;
        }
        Ok(())
    }
}

/// Publishes the current volumes of an engine, and returns when all nodes have received them. A
/// power failure of its host can then no longer hide a volume.
pub(crate) async fn announce(engine: &Engine) -> ApiResult<()> {
    engine.json(ApiRequest::post(REFRESH_PATH)).await.map(drop)
}

/// Returns the body of the request that creates a volume with the settings of an inspected one.
pub(crate) fn creation_body(name: &str, model: &Value) -> Value {
    json!({
        "Name": name,
        "Driver": model["Driver"],
        "DriverOpts": model["Options"],
        "Labels": model["Labels"],
    })
}
