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

/// Marks the empty volume that stores the request for another one, until a container uses that.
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
    /// At most one, unless the volume is shared.
    pub(super) copies: Vec<(Engine, Value)>,
    pub(super) requests: Vec<(Engine, Value)>,
}

impl VolumeLocation {
    /// # Errors
    /// 503 if the volume can be on an unreachable node, and 409 if it is moving, or several nodes have their own.
    pub(crate) async fn find(context: &Context, name: &str) -> ApiResult<Self> {
        let check = || {
            Transfers::of(context).check(&format!("the volume {name}"), |it| {
                it.volumes.contains(name)
            })
        };
        check()?;
        let location = Self::find_even_if_moving(context, name).await?;
        check().map(|()| location)
    }

    pub(super) async fn find_even_if_moving(context: &Context, name: &str) -> ApiResult<Self> {
        // The filter is a regular expression.
        let pattern = name.replace(|letter: char| !letter.is_ascii_alphanumeric(), ".");
        let request = ApiRequest::get("/volumes").filter("name", [pattern]);
        let mut answers = context.nodes().ask_all(&request).await?;
        let transfers = Transfers::of(context);
        answers
            .found
            .retain(|it| !transfers.hides_volume(it.0.node, name));
        answers
            .unreachable
            .retain(|it| !transfers.hides_volume(it.address, name));
        let named = |name: &str| -> Vec<(Engine, Value)> {
            let found = answers.found.iter().filter_map(|(engine, list)| {
                let volume = list["Volumes"]
                    .items()
                    .iter()
                    .find(|it| it["Name"] == name)?;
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
        (self.requests.iter()).any(|it| it.1["Labels"][labels::PROJECT].is_string())
    }

    /// Returns the node through which a new volume was requested.
    pub(crate) fn requested_on(&self) -> Option<NodeAddr> {
        Some(self.requests.first()?.0.node)
    }

    /// Returns the request that creates the volume on a node, if it is pending or shared. Engines create unknown volumes themselves.
    pub(crate) fn missing_on(&self, node: NodeAddr) -> Option<Value> {
        let (_, model) = self.copies.first().or(self.requests.first())?;
        let is_missing = self.copies.iter().all(|it| it.0.node != node);
        is_missing.then(|| creation_body(&self.name, model))
    }

    /// Removes the requests, which the existing volume hides in any case.
    pub(crate) async fn remove_requests(&self) -> ApiResult<()> {
        for (engine, request) in &self.requests {
            let path = format!("/volumes/{}", request["Name"].text());
            engine.json(ApiRequest::delete(path)).await?;
        }
        Ok(())
    }
}

/// Returns when all nodes know the current volumes of an engine, so that a power failure of its host cannot hide one.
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
