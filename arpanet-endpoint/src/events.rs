//! Merges the events of all engines. A node that fails or returns causes `die` and `start` events for its containers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use arpanet_core::NodeAddr;
use arpanet_core::task::JoinSetExt;
use futures_util::future::join_all;
use hyper::StatusCode;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::context::Context;
use crate::engine::Engine;
use crate::error::ApiResult;
use crate::json::Json;
use crate::removals::Removals;
use crate::request::ApiRequest;
use crate::response::{self, BodySender, JsonLines, Response, json_line};
use crate::{containers, labels, networks, volumes};

/// The containers of an engine that is unreachable for longer count as ended.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Responds when all engines have accepted the subscription, so that the client misses no later event.
pub(crate) async fn stream(context: &Arc<Context>, request: ApiRequest) -> ApiResult<Response> {
    let (mut changes, nodes) = (context.nodes.subscribe(), context.nodes());
    let opened = join_all(nodes.engines().map(|engine| engine.call(request.head()))).await;
    let (sender, response) = response::json_stream();
    let subscription = Arc::new(Subscription {
        context: Arc::clone(context),
        request: request.head(),
        sender,
    });
    let (mut followers, mut followed) = (JoinSet::new(), BTreeSet::new());
    for (engine, opened) in nodes.engines().zip(opened) {
        match opened {
            Ok(events) => {
                let opened = Some((engine.clone(), events));
                followers.spawn_boxed(Arc::clone(&subscription).follow(engine.node, opened));
                followed.insert(engine.node);
            }
            Err(error) if error.status == StatusCode::SERVICE_UNAVAILABLE => {}
            Err(error) => return Err(error),
        }
    }
    context.spawn(async move {
        let merge = async {
            if subscription.has_end() {
                return drop(followers.join_all().await);
            }
            loop {
                let nodes = subscription.context.nodes();
                for node in nodes.engines().map(|engine| engine.node) {
                    if followed.insert(node) {
                        followers.spawn_boxed(Arc::clone(&subscription).follow(node, None));
                    }
                }
                let _ = changes.changed().await;
            }
        };
        tokio::select! {
            () = merge => {}
            () = subscription.sender.closed() => {}
        }
    });
    Ok(response)
}

/// The stream of one client.
#[derive(Debug)]
struct Subscription {
    context: Arc<Context>,
    request: ApiRequest,
    sender: BodySender,
}

impl Subscription {
    fn has_end(&self) -> bool {
        !self.request.query.get("until").is_empty()
    }

    async fn follow(self: Arc<Self>, node: NodeAddr, mut opened: Option<(Engine, Response)>) {
        let mut since = now();
        loop {
            let (engine, events) = match opened {
                Some(opened) => opened,
                None => self.wait_for_return(node).await,
            };
            let mut events = JsonLines::new(events);
            while let Ok(Some(event)) = events.next().await {
                let time = event["timeNano"].as_u64().map(Duration::from_nanos);
                since = time.map_or(since, |time| time + Duration::from_nanos(1));
                self.send(engine.node, &engine.name, event).await;
            }
            if self.has_end() {
                return;
            }
            let since_text = format!("{}.{:09}", since.as_secs(), since.subsec_nanos());
            let reopened = timeout(RECONNECT_TIMEOUT, self.reopen(node, &since_text)).await;
            opened = reopened.ok().flatten();
            if opened.is_none() {
                self.report_loss(node).await;
                since = now();
            }
        }
    }

    /// Returns `None` while the node is down.
    async fn reopen(&self, node: NodeAddr, since: &str) -> Option<(Engine, Response)> {
        loop {
            let engine = self.context.nodes().engine(node)?.clone();
            if let Ok(events) = engine.call(self.request.head().param("since", since)).await {
                return Some((engine, events));
            }
            let _ = engine.down.run_until_cancelled(sleep(RETRY_INTERVAL)).await;
        }
    }

    async fn report_loss(&self, address: NodeAddr) {
        let nodes = self.context.nodes();
        let Some(node) = nodes.0.get(&address) else {
            return;
        };
        for lost in containers::lost_on(&self.context, node) {
            if lost.summary.is_running {
                let container = lost.listed();
                self.synthesize("die", address, &node.name, &container)
                    .await;
            }
        }
    }

    async fn wait_for_return(&self, node: NodeAddr) -> (Engine, Response) {
        let mut changes = self.context.nodes.subscribe();
        let (engine, events) = loop {
            match self.reopen(node, "").await {
                Some(opened) => break opened,
                None => drop(changes.changed().await),
            }
        };
        let running = engine.json(ApiRequest::get("/containers/json")).await;
        let removed = Removals::of(&self.context);
        for container in running.unwrap_or_default().items() {
            if !removed.covers_live(container) {
                self.synthesize("start", node, &engine.name, container)
                    .await;
            }
        }
        (engine, events)
    }

    /// Sends an event for a listed container, if it passes the client's filters.
    async fn synthesize(&self, action: &str, node: NodeAddr, node_name: &str, container: &Value) {
        let (id, image) = (container["Id"].text(), container["Image"].text());
        let (name, filters) = (
            labels::container_name(container),
            self.request.query.filters(),
        );
        let is_selected = filters.has_only(&["type", "event", "container", "image", "label"])
            && filters.allows("type", |kind| kind == "container")
            && filters.allows("event", |event| event == action)
            && filters.allows("container", |text| id.starts_with(text) || name == text)
            && filters.allows("image", |text| image.starts_with(text))
            && filters.allows_labels(&container["Labels"]);
        if !is_selected {
            return;
        }
        let (mut attributes, time) = (container["Labels"].clone(), now());
        let fields = attributes.object_mut();
        fields.extend([("name".into(), name.into()), ("image".into(), image.into())]);
        if action == "die" {
            fields.insert(
                "exitCode".into(),
                containers::LOST_EXIT_CODE.to_string().into(),
            );
        }
        let event = json!({
            "status": action, "id": id, "from": image,
            "Type": "container", "Action": action, "Actor": {"ID": id, "Attributes": attributes},
            "scope": "local", "time": time.as_secs(), "timeNano": time.as_nanos(),
        });
        self.send(node, node_name, event).await;
    }

    async fn send(&self, node: NodeAddr, node_name: &str, mut event: Value) {
        let (kind, action) = (event["Type"].text(), event["Action"].text());
        let attributes = &event["Actor"]["Attributes"];
        if kind == "volume"
            && event["Actor"]["ID"]
                .text()
                .ends_with(volumes::PENDING_SUFFIX)
        {
            return;
        }
        if kind == "network" && attributes["type"] == networks::DRIVER {
            // Each engine creates and removes its own copy.
            if !action.ends_with("connect") && node != self.context.local.node {
                return;
            }
            if let Some(id) = networks::cluster_id(&self.context, attributes["name"].text()) {
                event["Actor"]["ID"] = id.into();
            }
        }
        *(event.field_mut("Actor").field_mut("Attributes")).field_mut(labels::NODE) =
            node_name.into();
        let _ = self.sender.send(Ok(json_line(&event))).await;
    }
}

fn now() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}
