//! Generates requests to the API from arbitrary bytes.

use arpanet_client::EXEC_HEADER;
use arpanet_core::unstructured::Unstructured;
use axum::body::Body;
use axum::http::{HeaderName, HeaderValue, Method, Request, Uri, header};
use serde_json::{Value, json};

/// A request to a path of [`PATHS`].
#[derive(Debug)]
pub(super) struct GeneratedRequest {
    method: Method,
    uri: Uri,
    headers: Vec<(HeaderName, HeaderValue)>,
    body: Vec<u8>,
}

const METHODS: [&Method; 5] = [
    &Method::GET,
    &Method::POST,
    &Method::DELETE,
    &Method::PUT,
    &Method::PATCH,
];

/// All paths except for `why`, which sends packets. `{}` stands for a generated name.
const PATHS: [&str; 41] = [
    "/v1/ping",
    "/v1/status",
    "/v1/nodes",
    "/v1/nodes/{}",
    "/v1/nodes/{}/drain",
    "/v1/nodes/{}/labels",
    "/v1/nodes/{}/containers",
    "/v1/nodes/{}/containers/{}",
    "/v1/nodes/{}/containers/{}/logs",
    "/v1/cluster/containers",
    "/v1/containers/{}/drain",
    "/v1/records?key={}",
    "/v1/tokens",
    "/v1/tokens/{}",
    "/v1/key",
    "/v1/password",
    "/v1/services",
    "/v1/summary",
    "/v1/resolve?name={}",
    "/v1/instances",
    "/v1/instances/{}",
    "/v1/networks",
    "/v1/networks/{}",
    "/v1/containers",
    "/v1/containers",
    "/v1/containers/{}",
    "/v1/system-subnets/{}",
    "/v1/containers/{}/addresses",
    "/v1/containers/{}/addresses/{}",
    "/v1/containers/{}/stop",
    "/v1/containers/{}/logs?tail={}&follow={}&since={}",
    "/v1/containers/{}/exec",
    "/v1/images/pull",
    "/v1/kv?prefix={}",
    "/v1/kv/entry?key={}",
    "/v1/kv/entry?key={}&expect={}",
    "/v1/kv/watch?prefix={}",
    "/v1/kv/lock?key={}",
    "/v1/shutdown",
    "/metrics",
    "/v1/{}",
];

const NAMES: [&str; 20] = [
    "web",
    "w1",
    "0.1",
    "0.2",
    "0.3",
    "docker",
    "discovery",
    "10.1.0.5",
    "10.1.0.5/16",
    "10.1.0.0/16",
    "red",
    "a/b",
    "true",
    "0",
    "7",
    "18446744073709551615",
    "by-hand",
    "..",
    "%ff",
    "",
];

/// Usually returns a name that has a meaning in some request.
fn draw_name(input: &mut Unstructured<'_>) -> String {
    match input.byte() {
        index @ ..=199 => NAMES[usize::from(index) % NAMES.len()].to_owned(),
        _ => input.text().to_owned(),
    }
}

impl GeneratedRequest {
    pub(super) fn draw(input: &mut Unstructured<'_>) -> Self {
        let method = input.choose(&METHODS).clone();
        let mut parts = input.choose(&PATHS).split("{}");
        let mut uri = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            for byte in draw_name(input).bytes() {
                if byte.is_ascii_alphanumeric() || b"-._~%/".contains(&byte) {
                    uri.push(byte.into());
                } else {
                    uri.push_str(&format!("%{byte:02X}"));
                }
            }
            uri.push_str(part);
        }
        let mut headers = Vec::new();
        if input.byte() < 240 {
            headers.push((
                header::CONTENT_TYPE,
                HeaderValue::from_static("application/json"),
            ));
        }
        if uri.ends_with("/exec") {
            let spec = match input.byte() % 4 {
                0 => input.bytes().to_vec(),
                _ => {
                    json!({ "command": [draw_name(input)], "terminal": input.bool().then_some((80, 24)) })
                        .to_string()
                        .into()
                }
            };
            if let Ok(spec) = HeaderValue::from_bytes(&spec) {
                headers.push((HeaderName::from_static(EXEC_HEADER), spec));
            }
        }
        Self {
            method,
            uri: uri.parse().unwrap_or_else(|_| Uri::from_static("/")),
            headers,
            body: draw_body(input),
        }
    }

    /// Whether a successful response is JSON.
    pub(super) fn expects_json(&self) -> bool {
        let path = self.uri.path();
        let is_value = path == "/v1/kv/entry" && self.method == Method::GET;
        !is_value && path != "/metrics" && !path.ends_with("/logs")
    }

    pub(super) fn into_request(self) -> Request<Body> {
        let mut request = Request::new(Body::from(self.body));
        *request.method_mut() = self.method;
        *request.uri_mut() = self.uri;
        request.headers_mut().extend(self.headers);
        request
    }
}

fn draw_body(input: &mut Unstructured<'_>) -> Vec<u8> {
    let value = match input.byte() % 12 {
        0 => return Vec::new(),
        1 => return input.bytes().to_vec(),
        2 => return b"[".repeat(usize::from(input.byte()) * 16),
        3 => json!({ "verifier": input.bytes() }),
        4 => json!({
            "service": draw_name(input),
            "ip": input.bool().then(|| draw_name(input)),
            "port": input.number(),
            "id": input.bool().then(|| draw_name(input)),
            "tags": draw_names(input),
        }),
        5 => json!({ "name": draw_name(input), "net": input.bool().then(|| draw_name(input)) }),
        6 => draw_container(input),
        7 => json!(draw_name(input)),
        8 => {
            json!({ "image": draw_name(input), "policy": input.choose(&["missing", "always", "never"]) })
        }
        9 => json!(input.choose(&["detach", "leave", "reset"])),
        10 => json!(input.number()),
        _ if input.bool() => json!({ "value": draw_name(input) }),
        _ => Value::Null,
    };
    value.to_string().into_bytes()
}

fn draw_names(input: &mut Unstructured<'_>) -> Vec<String> {
    (0..input.byte() % 4).map(|_| draw_name(input)).collect()
}

fn draw_container(input: &mut Unstructured<'_>) -> Value {
    let check = json!({
        "probe": input.choose(&["http :80/", "tcp :80", "exec true", "x"]),
        "interval": { "secs": input.number(), "nanos": 0 },
    });
    let mut spec = json!({ "name": input.bool().then(|| draw_name(input)) });
    for (key, value) in [
        ("command", json!(draw_names(input))),
        ("image", json!(draw_name(input))),
        ("nets", json!(draw_names(input))),
        (
            "service",
            json!({ "name": draw_name(input), "port": input.number() & 0xFFFF, "tags": draw_names(input) }),
        ),
        ("env", json!({ draw_name(input): draw_name(input) })),
        ("labels", json!({ draw_name(input): draw_name(input) })),
        ("checks", json!([check])),
        (
            "restart",
            json!(input.choose(&["no", "always", "on-failure"])),
        ),
    ] {
        if input.bool() {
            spec[key] = value;
        }
    }
    spec
}
