//! A Consul agent with scripted responses.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::response::Response;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

/// Time limit of every condition.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// A request that the agent received.
#[derive(Debug, Clone)]
pub(crate) struct RecordedRequest {
    pub(crate) method: String,
    pub(crate) query: String,
    pub(crate) token: Option<String>,
    pub(crate) body: Vec<u8>,
    /// Number of requests to this path so far, with this one.
    pub(crate) count: usize,
}

impl RecordedRequest {
    /// Returns the index of a blocking query.
    pub(crate) fn index(&self) -> Option<u64> {
        let mut pairs = self
            .query
            .split('&')
            .filter_map(|pair| pair.split_once('='));
        pairs.find_map(|(name, value)| (name == "index").then(|| value.parse().unwrap()))
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap()
    }
}

/// Response to a request.
#[derive(Debug, Clone, Default)]
pub(crate) struct ScriptedReply {
    /// `None` means no response.
    status: Option<u16>,
    index: Option<u64>,
    body: String,
    is_streamed: bool,
}

impl ScriptedReply {
    pub(crate) fn json(body: Value) -> Self {
        Self::error(200, &body.to_string())
    }

    pub(crate) fn index(index: u64, body: Value) -> Self {
        Self {
            index: Some(index),
            ..Self::json(body)
        }
    }

    /// Responds like Consul 1.10 and later to a blocking query for a service.
    pub(crate) fn streamed(index: u64, body: Value) -> Self {
        Self {
            is_streamed: true,
            ..Self::index(index, body)
        }
    }

    pub(crate) fn missing(index: u64) -> Self {
        Self {
            index: Some(index),
            ..Self::error(404, "")
        }
    }

    pub(crate) fn error(status: u16, body: &str) -> Self {
        Self {
            status: Some(status),
            body: body.to_owned(),
            ..Self::default()
        }
    }

    /// Keeps the connection open without responding.
    pub(crate) fn never() -> Self {
        Self::default()
    }
}

type Script = Box<dyn Fn(&RecordedRequest) -> ScriptedReply + Send + Sync>;

#[derive(Default)]
struct ScriptedState {
    scripts: Mutex<HashMap<String, Script>>,
    requests: watch::Sender<BTreeMap<String, Vec<RecordedRequest>>>,
}

pub(crate) struct ScriptedAgent {
    inner: Arc<ScriptedState>,
    address: String,
    _server: AbortOnDropHandle<()>,
}

/// Response of `/v1/agent/self` in version 1.20, shortened.
fn agent_self() -> Value {
    json!({
        "Config": {
            "Datacenter": "dc1", "PrimaryDatacenter": "dc1", "NodeName": "banana",
            "NodeID": "bb04ea12-6bd2-4a35-9be1-03b0b0c1a2cf", "Partition": "default", "Revision": "44f9fa7a",
            "Server": true, "Version": "1.20.1", "BuildDate": "2024-10-29T19:04:05Z",
        },
        "DebugConfig": {"ACLTokens": {"ACLAgentToken": "hidden"}, "PeeringEnabled": true},
        "Coord": {"Vec": [0, 0], "Error": 1.5, "Adjustment": 0, "Height": 0.00001},
        "Member": {"Name": "banana", "Addr": "10.253.0.2", "Port": 8301, "Tags": {}, "Status": 1},
        "Stats": {"raft": {"state": "Leader"}},
        "Meta": {"consul-network-segment": "", "consul-version": "1.20.1"},
        "xDS": {"SupportedProxies": {"envoy": ["1.31.2"]}, "Port": 8502, "Ports": {"Plaintext": 8502, "TLS": 8503}},
    })
}

fn member(name: &str) -> Value {
    json!({
        "Name": name, "Addr": "10.253.0.2", "Port": 8301, "Status": 1,
        "Tags": {"build": "1.20.1:44f9fa7a", "grpc_tls_port": "8503", "role": "consul", "segment": ""},
        "ProtocolMin": 1, "ProtocolMax": 5, "ProtocolCur": 2, "DelegateMin": 2, "DelegateMax": 5, "DelegateCur": 4,
    })
}

/// Item of `/v1/health/service/NAME` in version 1.20. `serf` is the status of the node's `serfHealth` check.
pub(crate) fn entry(node: &str, id: &str, service: &str, serf: &str) -> Value {
    json!({
        "Node": {
            "ID": "bb04ea12-6bd2-4a35-9be1-03b0b0c1a2cf", "Node": node, "Address": "10.253.0.2", "Datacenter": "dc1",
            "TaggedAddresses": {"lan": "10.253.0.2", "lan_ipv4": "10.253.0.2", "wan": "10.253.0.2"},
            "Meta": {"consul-network-segment": "", "consul-version": "1.20.1"},
            "Locality": null, "PeerName": "", "Partition": "default", "CreateIndex": 13, "ModifyIndex": 15,
        },
        "Service": {
            "ID": id, "Service": service, "Tags": null, "Address": "10.1.0.5",
            "TaggedAddresses": {"lan_ipv4": {"Address": "10.1.0.5", "Port": 80}, "wan_ipv4": {"Address": "10.1.0.5", "Port": 80}},
            "Meta": {"arpanet-node": "0.2", "arpanet-net": "10.1.0.0/16"},
            "Port": 80, "Weights": {"Passing": 1, "Warning": 1}, "EnableTagOverride": false, "SocketPath": "",
            "Proxy": {"Mode": "", "MeshGateway": {}, "Expose": {}}, "Connect": {}, "Locality": null,
            "PeerName": "", "Namespace": "default", "Partition": "default", "CreateIndex": 20, "ModifyIndex": 20,
        },
        "Checks": [
            check(node, "serfHealth", serf, ""),
            check(node, "arpanet", "passing", ""),
            check(node, &format!("service:{id}"), "passing", id),
        ],
    })
}

fn check(node: &str, id: &str, status: &str, service: &str) -> Value {
    json!({
        "Node": node, "CheckID": id, "Name": id, "Status": status, "Notes": "", "Output": "", "ServiceID": service,
        "ServiceName": "", "ServiceTags": null, "Type": "ttl", "Interval": "", "Timeout": "", "ExposedPort": 0,
        "Definition": {}, "PeerName": "", "Namespace": "default", "Partition": "default",
        "CreateIndex": 20, "ModifyIndex": 20,
    })
}

impl ScriptedAgent {
    pub(crate) async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        let inner = Arc::new(ScriptedState::default());
        let router = Router::new()
            .fallback(handle_request)
            .with_state(Arc::clone(&inner));
        let server = tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });
        let agent = Self {
            inner,
            address,
            _server: AbortOnDropHandle::new(server),
        };
        agent.respond("/v1/agent/self", |_| ScriptedReply::json(agent_self()));
        agent.respond("/v1/status/leader", |_| {
            ScriptedReply::json(json!("10.253.0.2:8300"))
        });
        agent.respond("/v1/agent/members", |_| {
            ScriptedReply::json(json!([member("banana")]))
        });
        agent.respond("/v1/agent/services", |_| ScriptedReply::json(json!({})));
        for path in [
            "/v1/agent/service/register",
            "/v1/agent/check/register",
            "/v1/agent/check/update/arpanet",
        ] {
            agent.respond(path, |recorded| {
                assert_eq!(recorded.method, "PUT");
                ScriptedReply::error(200, "")
            });
        }
        agent
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// Sets the script for a path.
    pub(crate) fn respond(
        &self,
        path: &str,
        script: impl Fn(&RecordedRequest) -> ScriptedReply + Send + Sync + 'static,
    ) {
        self.inner
            .scripts
            .lock()
            .unwrap()
            .insert(path.to_owned(), Box::new(script));
    }

    /// Adds a member to the catalog.
    pub(crate) fn add_member(&self, name: &str, node: &str, role: &str) {
        let mut entry = entry(name, "arpanet-member", "arpanet-member", "passing");
        entry["Service"]["Address"] = json!("");
        entry["Service"]["Meta"] =
            json!({"arpanet-node": node, "arpanet-name": name, "arpanet-role": role});
        self.respond(
            "/v1/health/service/arpanet-member",
            move |recorded| match recorded.index() {
                None => ScriptedReply::index(30, json!([entry])),
                Some(_) => ScriptedReply::never(),
            },
        );
    }

    /// Returns all requests to a path.
    pub(crate) fn requests(&self, path: &str) -> Vec<RecordedRequest> {
        let recorded = self.inner.requests.borrow();
        recorded.get(path).cloned().unwrap_or_default()
    }

    /// Returns the index of each request to a path.
    pub(crate) fn indices(&self, path: &str) -> Vec<Option<u64>> {
        let requests = self.requests(path);
        requests.iter().map(RecordedRequest::index).collect()
    }

    pub(crate) async fn wait_for_requests(&self, path: &str, times: usize) {
        self.wait_until(path, |requests| requests.len() >= times)
            .await;
    }

    pub(crate) async fn wait_until(
        &self,
        path: &str,
        matches: impl Fn(&[RecordedRequest]) -> bool,
    ) {
        let mut recorded = self.inner.requests.subscribe();
        let received = recorded
            .wait_for(|recorded| recorded.get(path).is_some_and(|requests| matches(requests)));
        tokio::time::timeout(TEST_TIMEOUT, received)
            .await
            .unwrap()
            .unwrap();
    }
}

async fn handle_request(State(inner): State<Arc<ScriptedState>>, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    let path = parts.uri.path().to_owned();
    let token = parts.headers.get("x-consul-token");
    let mut recorded = RecordedRequest {
        method: parts.method.to_string(),
        query: parts.uri.query().unwrap_or_default().to_owned(),
        token: token.map(|token| token.to_str().unwrap().to_owned()),
        body: to_bytes(body, usize::MAX).await.unwrap().to_vec(),
        count: 0,
    };
    inner.requests.send_modify(|requests| {
        let requests = requests.entry(path.clone()).or_default();
        recorded.count = requests.len() + 1;
        requests.push(recorded.clone());
    });
    let reply = match inner.scripts.lock().unwrap().get(&path) {
        Some(script) => script(&recorded),
        // Consul responds so for an unknown service.
        None if path.starts_with("/v1/health/service/") => ScriptedReply::index(1, json!([])),
        None => ScriptedReply::error(404, &format!("no script for {path}")),
    };
    let Some(status) = reply.status else {
        return std::future::pending().await;
    };
    let (backend, knows_leader) = match reply.is_streamed {
        true => ("streaming", "false"),
        false => ("blocking-query", "true"),
    };
    let mut response = Response::builder()
        .status(status)
        // Has an effect with the status of a redirect only.
        .header("Location", "/v1/status/leader")
        .header("X-Consul-Default-Acl-Policy", "allow")
        .header("X-Consul-Query-Backend", backend);
    if let Some(index) = reply.index {
        response = response
            .header("X-Consul-Index", index)
            .header("X-Consul-Knownleader", knows_leader);
    }
    response.body(Body::from(reply.body)).unwrap()
}
