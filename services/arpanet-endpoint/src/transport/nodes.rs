//! The nodes of the cluster at one moment, and requests to all their engines.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::NodeAddr;
use futures_util::future::join_all;
use hyper::Method;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::timeout;

use super::{Call, Engine, Parameters, Request, Selection};
use crate::docker::{Container, add_report};
use crate::error::{Error, Result};
use crate::model::{Capability, ContainerSummary, EngineInfo, Inventory, VolumeSummary};

/// An engine that takes longer for a query counts as unreachable. Sizes and changes have no limit.
const QUERY_TIMEOUT: Duration = Duration::from_secs(20);

/// The inventory of a node that has just come up can still be that from before.
const SYNC_TIME: Duration = Duration::from_secs(10);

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

    /// Whether the node has published that its engine has a property.
    pub(crate) fn is(&self, property: fn(&EngineInfo) -> bool) -> bool {
        self.info().is_some_and(property)
    }

    /// Iterates over its last known containers.
    pub(crate) fn containers(&self) -> impl Iterator<Item = &ContainerSummary> + Clone {
        (self.inventory.iter()).flat_map(|inventory| inventory.containers.values())
    }

    /// Iterates over its last known volumes.
    pub(crate) fn volumes(&self) -> impl Iterator<Item = &VolumeSummary> {
        (self.inventory.iter()).flat_map(|inventory| inventory.volumes.values())
    }

    /// Returns the last known state of its volume with this name.
    pub(crate) fn volume(&self, name: &str) -> Option<&VolumeSummary> {
        self.volumes().find(|volume| volume.name == name)
    }

    /// Whether a user means this node by a name or an address.
    pub(crate) fn is_named(&self, text: &str) -> bool {
        self.name.eq_ignore_ascii_case(text) || self.address.to_string() == text
    }

    /// Returns its endpoint, unless the node is hidden, or has gone down, also since this value was made. Its engine need not respond.
    pub(crate) fn reachable_agent(&self) -> Option<&Engine> {
        let is_reachable =
            |engine: &&Engine| !engine.down.is_cancelled() && self.is(|info| !info.is_hidden);
        self.engine.as_ref().filter(is_reachable)
    }

    /// Whether the node is up, and has judged that its engine hangs.
    pub(crate) fn hangs(&self) -> bool {
        self.reachable_agent().is_some_and(Engine::hangs)
    }

    /// Whether its inventory has all changes that a command has announced.
    pub(crate) fn has_current_inventory(&self) -> bool {
        let has_synced = |engine: &Engine| engine.since.elapsed() >= SYNC_TIME;
        self.is(|info| info.capability() >= Capability::KEEPERS && !info.is_stopped)
            && self.engine.as_ref().is_some_and(has_synced)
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
    pub(crate) fn unreachable(&self, subject: &str) -> Error {
        let name = &self.name;
        if self.hangs() {
            let message = format!("{subject} on {name}, which {}", self.absence());
            return Error::unavailable(message)
                .with_hint(format!("restart the Docker engine of {name}"));
        }
        let hint = format!(
            "start {name} and its Docker engine, or give up its data with arpanet2 forget {name}"
        );
        Error::unavailable(format!("{subject} on {name}, which is unreachable")).with_hint(hint)
    }
}

/// All members.
#[derive(Debug, Clone, Default)]
pub(crate) struct Nodes {
    pub(crate) by_address: BTreeMap<NodeAddr, Node>,
}

/// The responses of all engines to a request.
#[derive(Debug)]
pub(crate) struct Answers<T = Value> {
    /// The results of successful responses, in the order of the nodes.
    pub(crate) found: Vec<(Engine, T)>,
    /// Nodes that are down, or whose engine has not responded.
    pub(crate) unreachable: Vec<Node>,
}

impl Answers {
    /// Converts each result, and leaves out those that cannot be converted.
    pub(crate) fn read<T>(self, read: impl Fn(Value) -> Option<T>) -> Answers<T> {
        let found = self.found.into_iter();
        Answers {
            found: Vec::from_iter(found.filter_map(|(engine, value)| Some((engine, read(value)?)))),
            unreachable: self.unreachable,
        }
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
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Node> + Clone {
        self.by_address.values()
    }

    pub(crate) fn get(&self, node: NodeAddr) -> Option<&Node> {
        self.by_address.get(&node)
    }

    pub(crate) fn has(&self, node: NodeAddr) -> bool {
        self.get(node).is_some()
    }

    /// Returns the name of a node, or the address of an unknown one.
    pub(crate) fn name(&self, node: NodeAddr) -> String {
        (self.get(node)).map_or_else(|| node.to_string(), |node| node.name.clone())
    }

    pub(crate) fn info(&self, node: NodeAddr) -> Option<&EngineInfo> {
        self.get(node)?.info()
    }

    /// Returns the addresses of the nodes that have published that their engine has a property.
    pub(crate) fn with(&self, property: fn(&EngineInfo) -> bool) -> BTreeSet<NodeAddr> {
        let nodes = self.iter().filter(|node| node.is(property));
        nodes.map(|node| node.address).collect()
    }

    /// Whether no node has published a lower capability.
    pub(crate) fn all_have(&self, capability: Capability) -> bool {
        self.iter()
            .filter_map(Node::info)
            .all(|info| info.capability() >= capability)
    }

    pub(crate) fn inventories(&self) -> Vec<&Inventory> {
        Vec::from_iter(self.iter().filter_map(|node| node.inventory.as_deref()))
    }

    /// Iterates over the last known containers of all nodes.
    pub(crate) fn containers(&self) -> impl Iterator<Item = &ContainerSummary> + Clone {
        self.iter().flat_map(Node::containers)
    }

    /// Returns the last known state of the container with this id, and its node.
    pub(crate) fn container(&self, id: &str) -> Option<(&Node, &ContainerSummary)> {
        (self.iter()).find_map(|node| Some((node, node.inventory.as_ref()?.containers.get(id)?)))
    }

    /// Returns the nodes for which a function is true.
    pub(crate) fn select(&self, is_selected: impl Fn(&Node) -> bool) -> Self {
        let selected = self.iter().filter(|node| is_selected(node));
        let by_address = selected.map(|node| (node.address, node.clone())).collect();
        Self { by_address }
    }

    /// Returns the nodes that must be asked for some announced containers: those that have one, or whose inventory can be outdated.
    pub(crate) fn holders(&self, is_wanted: impl Fn(&ContainerSummary) -> bool) -> Self {
        self.select(|node| !node.has_current_inventory() || node.containers().any(&is_wanted))
    }

    pub(crate) fn engines(&self) -> impl Iterator<Item = &Engine> {
        self.iter().filter_map(|node| node.engine.as_ref())
    }

    pub(crate) fn engine(&self, node: NodeAddr) -> Option<&Engine> {
        self.get(node)?.engine.as_ref()
    }

    /// Same as [`engine`](Self::engine), with an error for a node that is down.
    pub(crate) fn live_engine(&self, node: NodeAddr) -> Result<&Engine> {
        let down = || Error::unavailable(format!("{} is down", self.name(node)));
        self.engine(node).ok_or_else(down)
    }

    /// Sends a request without its body to all engines at once. Responses with the status 404 are left out.
    ///
    /// # Errors
    /// The first other error of an engine, such as an invalid filter.
    pub(crate) async fn ask_all(&self, request: &Request) -> Result<Answers> {
        self.ask(request, false).await
    }

    /// With `is_impatient`, an engine that [seems to be frozen](Engine::unless_frozen) counts as unreachable.
    async fn ask(&self, request: &Request, is_impatient: bool) -> Result<Answers> {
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
            let response = async {
                match is_impatient {
                    true => engine.unless_frozen(engine.json(request.head())).await,
                    false => engine.json(request.head()).await,
                }
            };
            let result = timeout(limit, response).await;
            let result = result.inspect_err(|_| engine.mark_stalled()).ok()?;
            Some((engine.clone(), result))
        });
        let (mut found, mut unreachable) = (Vec::new(), Vec::new());
        for (node, answer) in self.iter().zip(join_all(asked).await) {
            match answer {
                Some((engine, Ok(value))) => found.push((engine, value)),
                Some((_, Err(error))) if error.is_not_found() => {}
                Some((_, Err(error))) if !error.is_unavailable() => return Err(error),
                _ => unreachable.extend(node.takes_part().then(|| node.clone())),
            }
        }
        Ok(Answers { found, unreachable })
    }

    /// Returns the nodes whose engine does not respond.
    pub(crate) async fn ping_all(&self) -> Result<Vec<Node>> {
        Ok(self.ask_all(&Request::get("/version")).await?.unreachable)
    }

    /// Same as [`ask_all`](Self::ask_all), for a request to the endpoints. Those that lack the request are left out.
    pub(crate) async fn ask_each<R: DeserializeOwned>(&self, call: Call<R>) -> Result<Answers<R>> {
        let answers = self.ask_all(&call.request).await?;
        Ok(answers.read(|value| serde_json::from_value(value).ok()))
    }

    pub(crate) async fn list(&self, selection: Selection<'_>) -> Result<Answers<Vec<Container>>> {
        self.list_by(&selection.request(), false).await
    }

    /// Same as [`list`](Self::list), with the parameters of a client's request. See [`ask`](Self::ask) for `is_impatient`.
    pub(crate) async fn list_by(
        &self,
        request: &Request,
        is_impatient: bool,
    ) -> Result<Answers<Vec<Container>>> {
        let answers = self.ask(request, is_impatient).await?;
        Ok(answers.read(|list| Some(Container::all(list))))
    }

    pub(crate) async fn inspect(
        &self,
        container: &str,
        parameters: &Parameters,
    ) -> Result<Answers<Container>> {
        let request = parameters.apply_to(Request::get(format!("/containers/{container}/json")));
        let answers = self.ask_all(&request).await?;
        Ok(answers.read(|json| Some(Container::new(json))))
    }
}
