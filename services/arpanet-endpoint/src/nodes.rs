//! The nodes of the cluster at one moment, and requests to all their engines.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::NodeAddr;
use futures_util::future::join_all;
use hyper::{Method, StatusCode};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::timeout;

use crate::engine::Engine;
use crate::error::{ApiError, ApiResult};
use crate::inventory::{EngineInfo, Inventory};
use crate::json::add_report;
use crate::request::ApiRequest;

/// An engine that takes longer for a query counts as unreachable. Sizes and changes have no limit.
const QUERY_TIMEOUT: Duration = Duration::from_secs(20);

/// A member of the cluster.
#[derive(Debug, Clone)]
pub(crate) struct Node {
    pub(crate) address: NodeAddr,
    pub(crate) name: String,
    /// `None` if the node is down, and this one has never received its records.
    pub(crate) inventory: Option<Arc<Inventory>>,
    /// `None` if the node is down, or has no endpoint.
    pub(crate) engine: Option<Engine>,
}

impl Node {
    /// Returns `None` unless the node has published that it serves the endpoint.
    pub(crate) fn info(&self) -> Option<&EngineInfo> {
        self.inventory.as_ref()?.info.as_ref()
    }

    /// Whether the node can have containers and volumes of the endpoint.
    fn takes_part(&self) -> bool {
        self.info().is_some() || self.engine.is_some() || self.inventory.is_none()
    }

    /// Returns why the node's engine has not responded, as the end of a sentence about the node.
    pub(crate) fn absence(&self) -> &'static str {
        match &self.engine {
            Some(engine) if !engine.down.is_cancelled() => "has an engine that does not respond",
            _ if self.takes_part() => "is down",
            _ => "has no Docker engine, or an earlier version of arpanet2",
        }
    }

    /// Returns the error for something on this node while it is unreachable. `subject` starts the sentence: "the volume data is".
    pub(crate) fn unreachable(&self, subject: &str) -> ApiError {
        let name = &self.name;
        ApiError::unavailable(format!("{subject} on {name}, which is unreachable")).with_hint(
            format!("start {name} and its Docker engine, or give up its data with arpanet2 forget {name}"),
        )
    }
}

/// All members, by their addresses.
#[derive(Debug, Clone, Default)]
pub(crate) struct Nodes(pub(crate) BTreeMap<NodeAddr, Node>);

/// The responses of all engines to a request.
#[derive(Debug, Default)]
pub(crate) struct Answers {
    /// The bodies of successful responses, in the order of the nodes.
    pub(crate) found: Vec<(Engine, Value)>,
    /// Nodes that are down, or whose engine has not responded.
    pub(crate) unreachable: Vec<Node>,
}

impl Answers {
    /// Returns the responses of a route of the endpoints.
    pub(crate) fn typed<T: DeserializeOwned>(self) -> Vec<(Engine, T)> {
        let parse = |(engine, value)| Some((engine, serde_json::from_value(value).ok()?));
        self.found.into_iter().filter_map(parse).collect()
    }

    /// Returns the [sum](add_report) of all responses.
    pub(crate) fn total(self) -> Value {
        let mut total = Value::Null;
        for (_, report) in self.found {
            add_report(&mut total, report);
        }
        total
    }
}

impl Nodes {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Node> {
        self.0.values()
    }

    /// Returns the name of a node, or the address of an unknown one.
    pub(crate) fn name(&self, node: NodeAddr) -> String {
        self.0
            .get(&node)
            .map_or_else(|| node.to_string(), |node| node.name.clone())
    }

    pub(crate) fn inventories(&self) -> Vec<&Inventory> {
        self.iter()
            .filter_map(|node| node.inventory.as_deref())
            .collect()
    }

    pub(crate) fn engines(&self) -> impl Iterator<Item = &Engine> {
        self.iter().filter_map(|node| node.engine.as_ref())
    }

    pub(crate) fn engine(&self, node: NodeAddr) -> Option<&Engine> {
        self.0.get(&node)?.engine.as_ref()
    }

    /// Sends a request without its body to all engines at once. Responses with the status 404 are left out.
    ///
    /// # Errors
    /// The first other error of an engine, such as an invalid filter.
    pub(crate) async fn ask_all(&self, request: &ApiRequest) -> ApiResult<Answers> {
        let is_slow = request.method != Method::GET
            || request.path == "/system/df"
            || request.query.is_true("size");
        let limit = if is_slow {
            Duration::MAX
        } else {
            QUERY_TIMEOUT
        };
        let asked = self.iter().map(|node| async move {
            let engine = node.engine.as_ref()?;
            let result = timeout(limit, engine.json(request.head())).await;
            let result = result.inspect_err(|_| engine.mark_stalled()).ok()?;
            Some((engine.clone(), result))
        });
        let mut answers = Answers::default();
        for (node, answer) in self.iter().zip(join_all(asked).await) {
            match answer {
                Some((engine, Ok(value))) => answers.found.push((engine, value)),
                Some((_, Err(error))) if error.is_not_found() => {}
                Some((_, Err(error))) if error.status != StatusCode::SERVICE_UNAVAILABLE => {
                    return Err(error);
                }
                _ if node.takes_part() => answers.unreachable.push(node.clone()),
                _ => {}
            }
        }
        Ok(answers)
    }
}
