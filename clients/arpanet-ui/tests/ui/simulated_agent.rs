//! The real server of the page, in front of an API that serves a generated cluster of any size.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use arpanet_client::https::HttpsStatus;
use arpanet_client::stdio_frames::{StdioFrameKind, encode};
use arpanet_client::{NodeClient, Status};
use arpanet_problems::ClusterState;
use arpanet_ui::UiServer;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use futures_util::{StreamExt, stream};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::sync::broadcast;

pub(crate) const CONTAINERS_PER_NODE: usize = 25;
/// The value of each environment variable, argument and record.
pub(crate) const SECRET: &str = "hunter2";
/// The address of the client of each request.
pub(crate) const CLIENT: &str = "203.0.113.7";
const NETWORKS: usize = 12;
const SERVICES: usize = 240;

pub(crate) struct SimulatedAgent {
    pub(crate) url: String,
    pub(crate) shared: Arc<Shared>,
    pub(crate) runtime: Runtime,
    _directory: TempDir,
}

pub(crate) struct Shared {
    nodes: usize,
    events: broadcast::Sender<Value>,
    /// The instances that have been sent as failing, by id.
    failing: Mutex<BTreeMap<String, Value>>,
    /// The services of the engines that have been sent, by name.
    applications: Mutex<BTreeMap<String, Value>>,
    /// The method and the path of each request so far.
    pub(crate) requests: Mutex<Vec<String>>,
    /// The history of each project.
    pub(crate) releases: Mutex<Vec<Value>>,
    /// The responses that replace the generated ones, by their paths.
    responses: Mutex<BTreeMap<String, String>>,
    /// Whether new requests get no response.
    pub(crate) hangs: AtomicBool,
}

impl SimulatedAgent {
    pub(crate) fn start(nodes: usize) -> Self {
        let (runtime, directory) = (Runtime::new().unwrap(), tempfile::tempdir().unwrap());
        let shared = Arc::new(Shared {
            nodes,
            events: broadcast::channel(1 << 14).0,
            failing: Mutex::default(),
            applications: Mutex::default(),
            requests: Mutex::default(),
            releases: Mutex::new(vec![release(1)]),
            responses: Mutex::default(),
            hangs: AtomicBool::new(false),
        });
        let url = runtime.block_on(async {
            let socket = directory.path().join("agent.sock");
            let listener = tokio::net::UnixListener::bind(&socket).unwrap();
            let api = Router::new()
                .fallback(respond)
                .with_state(Arc::clone(&shared));
            tokio::spawn(axum::serve(listener, api).into_future());
            let server = UiServer::bind(([127, 0, 0, 1], 0).into()).await.unwrap();
            let url = server.url();
            tokio::spawn(server.serve(NodeClient::new(socket).unwrap()));
            url
        });
        Self {
            url,
            shared,
            runtime,
            _directory: directory,
        }
    }

    /// Sets the response for a path, with one line for each value.
    pub(crate) fn respond_to(&self, path: &str, values: &[Value]) {
        let lines = values.iter().map(|value| format!("{value}\n")).collect();
        self.shared
            .responses
            .lock()
            .unwrap()
            .insert(path.to_owned(), lines);
    }

    /// Gives `shop/web` a log line and a request with this text, and the activity of an hour. One node is missing.
    pub(crate) fn add_output(&self, text: &str) {
        let time = "2027-01-01T00:00:00Z";
        let gap = json!({"gap": {"node": "0.2", "message": "node2 is down", "is_expected": false}});
        let line = json!({"replica": "shop-web-1", "node": "0.1", "stream": "stdout", "text": text, "time": time, "revision": 2});
        self.respond_to(
            "/v1/projects/shop/logs/web",
            &[json!({"line": line}), gap.clone()],
        );
        let request = json!({
            "time": time, "service": "shop/web", "node": "0.1", "client": CLIENT, "url": "http://shop.lan", "method": "GET", "host": "shop.lan",
            "path": format!("/{}{text}", "a".repeat(200)), "status": 502, "duration_ms": 1.5,
        });
        self.respond_to(
            "/v1/projects/shop/requests",
            &[json!({"request": request}), gap],
        );
        let minute = |number: u64| json!({"start": 60 * number, "seconds": 60, "requests": number, "server_errors": if number == 30 { 2 } else { 0 }, "p95_ms": number});
        let service =
            json!({"service": "shop/web", "minutes": Vec::from_iter((0..60).map(minute))});
        self.respond_to(
            "/v1/activity",
            &[json!({"services": [service], "gaps": []})],
        );
    }

    pub(crate) fn send(&self, mut event: Value) {
        event["id"] = json!("1-1");
        if let Some(instance) = event.get("instance") {
            let mut failing = self.shared.failing.lock().unwrap();
            match instance["health"] == "critical" {
                true => failing.insert(instance["id"].to_string(), instance.clone()),
                false => failing.remove(&instance["id"].to_string()),
            };
        }
        if let Some(service) = event.get("service") {
            let mut applications = self.shared.applications.lock().unwrap();
            applications.insert(service["name"].to_string(), service.clone());
        }
        let _ = self.shared.events.send(event);
    }
}

fn address(node: usize) -> String {
    format!("0.{}", node + 1)
}

fn node(number: usize) -> Value {
    let (address, name) = (address(number), format!("node{}", number + 1));
    let resources = json!({
        "cpus": 8, "cpu_used_percent": number * 37 % 90, "containers": CONTAINERS_PER_NODE,
        "memory_bytes": 100 << 20, "memory_used_bytes": (20 + number * 13 % 60) << 20, "disk_bytes": 100, "disk_used_bytes": 40,
    });
    json!({
        "type": "member", "removed": false, "address": address, "name": name, "role": "server", "state": "alive",
        "drained": false, "labels": {}, "rtt_ms": 0.4, "resources": resources, "version": "0.2.0",
    })
}

fn network(number: usize) -> Value {
    json!({"name": format!("net{number}"), "net": format!("10.{}.0.0/16", number + 1)})
}

/// Returns a release with each kind of change.
pub(crate) fn release(number: u64) -> Value {
    let revision = json!({
        "number": number, "image": "web:2", "image_id": "sha256:0123456789abcdef", "deployed_at": 1, "node": "0.1", "has_data": false,
        "changes": {"earlier_image": "web:1", "variables": ["<b>MODE</b>", "URL"], "files": ["/run/secrets/password"], "omitted": 0},
    });
    let services = [
        ("app", "removed"),
        ("db", "unchanged"),
        ("web", "changed"),
        ("worker", "added"),
    ];
    let services = services.map(|(name, change)| json!({"name": format!("shop/{name}"), "change": change, "revision": revision}));
    json!({"number": number, "name": "<i>spring</i>", "deployed_at": 1, "node": "0.2", "services": services})
}

/// Returns the events of a container, its health and its service instance.
pub(crate) fn container_events(number: usize, is_passing: bool) -> [Value; 3] {
    let (node, group) = (address(number / CONTAINERS_PER_NODE), number % SERVICES);
    let (service, net) = (format!("app{group}"), group % NETWORKS);
    let name = format!("{service}-{}", number / SERVICES + 1);
    let ip = format!("10.{}.{}.{}", net + 1, number / 250, number % 250 + 1);
    let spec = json!({
        "image": format!("{service}:1"), "command": ["serve", "--password", SECRET], "env": {SECRET: SECRET},
        "nets": [format!("{ip}/16")], "service": {"name": service, "port": 80},
        "checks": [{"probe": format!("cmd:check --password {SECRET}")}],
        "labels": {"com.docker.compose.project": format!("project{}", group / 8), "arpanet.spec": SECRET},
    });
    let created = json!({"secs_since_epoch": 1_700_000_000, "nanos_since_epoch": 0});
    let container = json!({"name": name, "id": format!("{number:064x}"), "spec": spec, "state": "running", "created": created});
    let (health, result) = match is_passing {
        true => ("passing", json!({"state": "passing"})),
        false => (
            "critical",
            json!({"state": "failing", "why": "cmd:check: connection refused"}),
        ),
    };
    let instance = json!({"id": format!("{node}:{name}:{ip}"), "service": service, "node": node, "ip": ip, "port": 80, "tags": [], "health": health});
    [
        json!({"type": "container", "removed": false, "node": node, "container": container}),
        json!({"type": "health", "removed": false, "node": node, "container": name, "health": result}),
        json!({"type": "service", "removed": false, "instance": instance}),
    ]
}

async fn respond(State(shared): State<Arc<Shared>>, request: Request) -> Response {
    // The client encodes each byte of the name of a project or a service.
    let decode = |segment: &str| match segment.strip_prefix('%') {
        Some(digits) => String::from_utf8(hex::decode(digits.replace('%', "")).unwrap()).unwrap(),
        None => segment.to_owned(),
    };
    let path = Vec::from_iter(request.uri().path().split('/').map(decode)).join("/");
    shared
        .requests
        .lock()
        .unwrap()
        .push(format!("{} {path}", request.method()));
    while shared.hangs.load(Ordering::Relaxed) {
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    if let Some(body) = shared.responses.lock().unwrap().get(&path) {
        return body.clone().into_response();
    }
    let nodes = || Vec::from_iter((0..shared.nodes).map(node));
    Json(match path.as_str() {
        "/v1/events" => return events(&shared),
        "/v1/status" => status(&shared),
        "/v1/problems" => problems(&shared),
        "/v1/nodes" => json!(nodes()),
        "/v1/networks" => (0..NETWORKS).map(network).collect(),
        "/v1/links" => (0..shared.nodes)
            .map(|it| json!({"node": address(it), "disconnected": []}))
            .collect(),
        "/v1/https" => json!(HttpsStatus::default()),
        "/v1/family-mismatch" => Value::Null,
        _ if path.ends_with("/logs") => return logs(),
        _ if path.ends_with("/history") => json!(*shared.releases.lock().unwrap()),
        _ => json!([]),
    })
    .into_response()
}

fn status(shared: &Shared) -> Value {
    json!({
        "node": node(0), "ready": true, "version": "0.2.0", "cluster": SECRET, "key": 1, "nodes": Vec::from_iter((0..shared.nodes).map(node)), "services": [],
        "stack": {"overlay": "wireguard", "discovery": "gossip", "runtime": "docker"},
    })
}

/// Applies the agent's rules. Each failing instance has a passing one beside it.
fn problems(shared: &Shared) -> Value {
    let (mut status, failing) = (status(shared), shared.failing.lock().unwrap());
    let services = failing.values().map(|instance| {
        let mut passing = instance.clone();
        passing["health"] = "passing".into();
        json!({"name": instance["service"], "instances": [instance, passing]})
    });
    status["services"] = services.collect();
    let mut state = ClusterState::from(serde_json::from_value::<Status>(status).unwrap());
    let applications = Value::from_iter(shared.applications.lock().unwrap().values().cloned());
    state.applications =
        Arc::new(serde_json::from_value(json!({"services": applications})).unwrap());
    if let Some(backups) = shared.responses.lock().unwrap().get("/v1/backups") {
        state.backups = serde_json::from_str(backups).unwrap();
    }
    json!(state.problems())
}

fn events(shared: &Shared) -> Response {
    let containers =
        (0..shared.nodes * CONTAINERS_PER_NODE).flat_map(|number| container_events(number, true));
    let record = json!({"type": "record", "removed": false, "key": SECRET, "value": SECRET});
    let state = [json!({"type": "resync"}), record]
        .into_iter()
        .chain((0..shared.nodes).map(node));
    let applications = shared.applications.lock().unwrap().clone().into_values();
    let applications = applications
        .map(|service| json!({"type": "application", "removed": false, "service": service}));
    let state = state
        .chain(containers)
        .chain(applications)
        .chain([json!({"type": "synced"})]);
    let changes = stream::unfold(shared.events.subscribe(), |mut receiver| async {
        Some((receiver.recv().await.ok()?, receiver))
    });
    let lines = stream::iter(state)
        .chain(changes)
        .map(|event| Ok::<_, !>(format!("data: {event}\n\n")));
    Body::from_stream(lines).into_response()
}

/// Sends more lines than the page keeps. Frames end inside of a character, and inside of an escape sequence.
fn logs() -> Response {
    let many: String = (0..3000).map(|number| format!("line {number}\n")).collect();
    let frames = [
        encode(StdioFrameKind::Stdout, many.as_bytes()),
        encode(StdioFrameKind::Stdout, b"caf\xc3"),
        encode(StdioFrameKind::Stderr, b"an error\r\n"),
        encode(StdioFrameKind::Stdout, b"\xa9 \x1b[3"),
        encode(StdioFrameKind::Stdout, b"2mgreen\x1b[0m\nno end"),
    ];
    let frames = stream::iter(frames)
        .chain(stream::pending())
        .map(Ok::<_, !>);
    Body::from_stream(frames).into_response()
}
