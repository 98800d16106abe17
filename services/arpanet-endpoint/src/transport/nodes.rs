//! The nodes of the cluster at one moment, and requests to all their engines.

use std::time::Duration;

use futures_util::future::join_all;
use hyper::Method;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::timeout;

use super::{Call, Engine, Parameters, Request, Selection};
use crate::docker::{Container, add_report};
use crate::error::Result;
use crate::model::{self, ContainerSummary, Link, LinkState};

/// An engine that takes longer for a query counts as unreachable. Sizes and changes have no limit.
const QUERY_TIMEOUT: Duration = Duration::from_secs(20);

/// A member of the cluster, with the connection to it.
pub(crate) type Node = model::Node<Engine>;

/// All members, with the connections to them.
#[derive(Debug, Clone, Default, derive_more::Constructor, derive_more::Deref)]
pub(crate) struct Nodes(model::Nodes<Engine>);

impl Link for Engine {
    fn state(&self) -> LinkState {
        LinkState {
            node: self.node,
            is_down: self.down.is_cancelled(),
            hangs: self.hangs(),
            uptime: self.since.elapsed(),
        }
    }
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
    /// Returns the nodes for which a function is true.
    pub(crate) fn select(&self, is_selected: impl Fn(&Node) -> bool) -> Self {
        let selected = self.iter().filter(|node| is_selected(node));
        let by_address = selected.map(|node| (node.address, node.clone())).collect();
        Self(model::Nodes { by_address })
    }

    /// Returns the nodes that must be asked for some announced containers: those that have one, or whose inventory can be outdated.
    pub(crate) fn holders(&self, is_wanted: impl Fn(&ContainerSummary) -> bool) -> Self {
        self.select(|node| !node.has_current_inventory() || node.containers().any(&is_wanted))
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
        let request =
            Request::get(format!("/containers/{container}/json")).with_parameters(parameters);
        let answers = self.ask_all(&request).await?;
        Ok(answers.read(|json| Some(Container::new(json))))
    }
}
