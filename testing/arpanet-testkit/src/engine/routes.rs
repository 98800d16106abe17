//! Decodes requests, and serves the routes that concern no container or volume.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};

use super::{DATA_ROOT, EngineState, FakeEngine, Outcome};

type Body = UnsyncBoxBody<Bytes, !>;

#[derive(Debug)]
pub(super) struct Request {
    /// The minor number of the API version.
    pub(super) version: u16,
    pub(super) query: BTreeMap<String, String>,
    pub(super) filters: BTreeMap<String, Vec<String>>,
    pub(super) body: Value,
    pub(super) bytes: Vec<u8>,
}

impl Request {
    pub(super) fn is_true(&self, name: &str) -> bool {
        self.query
            .get(name)
            .is_some_and(|it| ["1", "true"].contains(&it.as_str()))
    }

    /// Whether a filter is missing, or one of its values matches.
    pub(super) fn allows(&self, name: &str, matches: impl Fn(&str) -> bool) -> bool {
        self.filters
            .get(name)
            .is_none_or(|values| values.iter().any(|it| matches(it)))
    }

    pub(super) fn allows_labels(&self, labels: &Value) -> bool {
        self.filters
            .get("label")
            .into_iter()
            .flatten()
            .all(|filter| match filter.split_once('=') {
                Some((key, value)) => labels[key] == value,
                None => labels.get(filter).is_some(),
            })
    }
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the texts of a list, or the keys of an object.
pub(super) fn texts(value: &Value) -> Vec<String> {
    let keys = value
        .as_object()
        .into_iter()
        .flat_map(|it| it.keys().cloned());
    keys.chain(
        value
            .as_array()
            .into_iter()
            .flatten()
            .map(|it| text(it).to_owned()),
    )
    .collect()
}

pub(super) async fn respond(
    engine: &FakeEngine,
    mut request: hyper::Request<Incoming>,
) -> hyper::Response<Body> {
    let container = request
        .uri()
        .path()
        .strip_suffix("/attach")
        .and_then(|path| path.rsplit('/').next());
    if let Some(id) = container.map(str::to_owned) {
        super::attach::serve(engine, id, hyper::upgrade::on(&mut request));
        let response = hyper::Response::builder()
            .status(101)
            .header("connection", "upgrade")
            .header("upgrade", "tcp");
        return response.body(Full::default().boxed_unsync()).unwrap();
    }
    let (head, body) = request.into_parts();
    let body = body
        .collect()
        .await
        .map(|it| it.to_bytes())
        .unwrap_or_default();
    engine.delay(&head.method, head.uri.path()).await;
    let response = answer(&mut engine.state(), &head, &body);
    if head.uri.path().ends_with("/images/load") {
        let siblings = engine.state().siblings.clone();
        for sibling in siblings.iter().filter_map(std::sync::Weak::upgrade) {
            let _ = sibling.lock().load_image(&body);
        }
    }
    let (release, released) = oneshot::channel();
    let pause = engine.state().pause.take_if(|(remaining, _)| {
        !head.method.is_safe() && std::mem::replace(remaining, remaining.saturating_sub(1)) == 0
    });
    if pause.is_some_and(|it| it.1.send(release).is_ok()) {
        let _ = released.await;
    }
    response
}

fn answer(
    state: &mut EngineState,
    head: &hyper::http::request::Parts,
    body: &[u8],
) -> hyper::Response<Body> {
    let (version, path) = match head.uri.path().strip_prefix("/v1.") {
        Some(rest) => (rest[..2].parse().unwrap(), &rest[2..]),
        None => (state.version, head.uri.path()),
    };
    state.requests.push(format!("{} {path}", head.method));
    let query = form_urlencoded::parse(head.uri.query().unwrap_or_default().as_bytes());
    let query = BTreeMap::from_iter(query.into_owned());
    let filters = query
        .get("filters")
        .map(|it| serde_json::from_str::<BTreeMap<String, Value>>(it).unwrap());
    let request = Request {
        filters: filters
            .into_iter()
            .flatten()
            .map(|(name, values)| (name, texts(&values)))
            .collect(),
        body: serde_json::from_slice(body).unwrap_or_default(),
        bytes: body.to_vec(),
        version,
        query,
    };
    let outcome = match (head.method.as_str(), &Vec::from_iter(path.split('/'))[1..]) {
        _ if version > state.version => {
            Err((400, format!("client version 1.{version} is too new")))
        }
        _ if state.lacks_space_for(path) => Err((500, "no space left on device".to_owned())),
        ("GET", ["events"]) => return hyper::Response::new(state.stream_events(request)),
        ("HEAD", ["containers", id, "archive"]) if let Some(container) = state.find(id) => {
            let stat = EngineState::stat(container, &request.query["path"]).to_string();
            let response = hyper::Response::builder()
                .header("x-docker-container-path-stat", BASE64_STANDARD.encode(stat));
            return response.body(Full::default().boxed_unsync()).unwrap();
        }
        (_, ["containers", id, "logs"])
            if (state.find(id))
                .is_some_and(|own| own.body["HostConfig"]["LogConfig"]["Type"] == "none") =>
        {
            Err((
                501,
                "configured logging driver does not support reading".to_owned(),
            ))
        }
        (_, ["containers", id, action @ ("logs" | "wait")])
            if let Some(container) = state.find(id) =>
        {
            let parts = match *action {
                "logs" => container.stream_log(&request),
                _ => container.stream_exit(),
            };
            let body = StreamBody::new(parts.map(|part| Ok(Frame::data(part))));
            return hyper::Response::new(body.boxed_unsync());
        }
        (_, ["exec", id, _]) if let Some(code) = state.execs.get(*id) => {
            Ok((200, json!({"ExitCode": code})))
        }
        (_, ["exec", id, _]) => Err((404, format!("No such exec instance: {id}"))),
        ("POST", ["networks", name, "connect"]) => state.connect(name, &request.body),
        ("GET", ["distribution", ..]) if let Some(valid) = &state.registry_credentials => {
            match head.headers.get("x-registry-auth") {
                Some(header) if header == valid => Ok((200, json!({"Platforms": []}))),
                _ => Err((401, "authentication required".to_owned())),
            }
        }
        ("GET", ["distribution", ..]) => Ok((200, json!({"Platforms": []}))),
        (method, ["images", rest @ ..]) => state.route_images(method, rest, &request),
        (method, ["containers", rest @ ..]) => state.route_containers(method, rest, &request),
        (method, ["volumes", rest @ ..]) => state.route_volumes(method, rest, &request),
        ("GET", rest) => state.describe(rest),
        _ => Err((501, format!("the fake engine lacks {} {path}", head.method))),
    };
    let (status, body) =
        outcome.unwrap_or_else(|(status, message)| (status, json!({"message": message})));
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    state.response_bytes += body.len();
    let response = hyper::Response::builder().status(status);
    response
        .body(Full::new(body.into()).boxed_unsync())
        .unwrap()
}

impl EngineState {
    fn describe(&self, path: &[&str]) -> Outcome {
        let network = |(name, subnet): (&String, &String)| json!({"Name": name, "Id": name, "Driver": "arpanet", "IPAM": {"Config": [{"Subnet": subnet}]}});
        let version = format!("1.{}", self.version);
        let found = match path {
            ["_ping"] => Some("OK".into()),
            ["version"] => Some(
                json!({"Version": version, "ApiVersion": version, "MinAPIVersion": "1.24", "Arch": "amd64"}),
            ),
            ["info"] => Some(
                json!({"DockerRootDir": DATA_ROOT, "LoggingDriver": "json-file", "DefaultRuntime": self.default_runtime}),
            ),
            ["networks"] => Some(self.networks.iter().map(network).collect()),
            ["networks", "bridge"] => {
                let created = humantime::format_rfc3339_nanos(self.started).to_string();
                Some(json!({"Name": "bridge", "Driver": "bridge", "Created": created}))
            }
            ["networks", name] => self.networks.get_key_value(*name).map(network),
            _ => return Err((501, format!("the fake engine lacks {path:?}"))),
        };
        Ok((200, found.ok_or((404, "not found".to_owned()))?))
    }

    /// With `since`, the stream starts with all earlier events. With `until`, it ends after them.
    fn stream_events(&mut self, request: Request) -> Body {
        let (sender, mut receiver) = mpsc::unbounded_channel();
        for event in self
            .events
            .iter()
            .filter(|_| request.query.contains_key("since"))
        {
            sender.send(event.clone()).unwrap();
        }
        self.subscribers
            .extend((!request.query.contains_key("until")).then_some(sender));
        let events =
            stream::poll_fn(move |context| receiver.poll_recv(context)).filter(move |event| {
                let is_selected = request
                    .allows("event", |it| text(&event["Action"]).starts_with(it))
                    && request.allows("type", |it| event["Type"] == it);
                std::future::ready(is_selected)
            });
        StreamBody::new(events.map(|event| Ok(Frame::data(format!("{event}\n").into()))))
            .boxed_unsync()
    }
}
