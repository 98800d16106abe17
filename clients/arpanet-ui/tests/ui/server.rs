//! What the server sends, and to whom.

use reqwest::{Method, RequestBuilder, Response};
use serde_json::json;

use crate::simulated_agent::{CLIENT, SECRET, SimulatedAgent, release};

const DATA_PATHS: [&str; 7] = [
    "/api/feed",
    "/api/why?from=a&to=b",
    "/api/logs/0.1/web",
    "/api/releases/shop",
    "/api/service-logs/shop",
    "/api/requests/shop",
    "/api/activity/shop",
];

fn token(agent: &SimulatedAgent) -> &str {
    agent.url.split_once("#token=").unwrap().1
}

fn request(agent: &SimulatedAgent, method: Method, path: &str) -> RequestBuilder {
    let origin = agent.url.split_once("/#").unwrap().0;
    let client = arpanet_util::http::client_builder().no_proxy().build();
    client.unwrap().request(method, format!("{origin}{path}"))
}

fn send(agent: &SimulatedAgent, request: RequestBuilder) -> Response {
    agent
        .runtime
        .block_on(async { request.send().await })
        .unwrap()
}

#[test]
fn only_its_own_requests_with_the_token_reach_the_agent() {
    let (agent, other) = (SimulatedAgent::start(1), SimulatedAgent::start(1));
    let token = token(&agent);
    let status = |request| send(&agent, request).status().as_u16();
    for path in DATA_PATHS {
        let get = || request(&agent, Method::GET, path);
        assert_eq!(status(get()), 401);
        for wrong in ["", &token[1..], self::token(&other)] {
            assert_eq!(status(get().bearer_auth(wrong)), 401);
        }
        assert_eq!(
            status(get().bearer_auth(token).header("host", "example.com")),
            403
        );
        for method in [Method::POST, Method::PUT, Method::DELETE] {
            assert_eq!(
                status(request(&agent, method, path).bearer_auth(token)),
                405
            );
        }
    }
    for (path, expected) in [
        ("/v1/status", 404),
        ("/api/tokens", 404),
        ("/page/messages.d.ts", 404),
        ("/api/logs/0.1/..%2F..%2F..%2Ftokens%3F", 400),
        ("/api/releases/shop%2Fweb", 400),
        ("/api/service-logs/..%2Ftokens", 400),
        ("/api/service-logs/shop?since=yesterday", 400),
        ("/api/requests/shop?status=bad", 400),
        ("/api/logs/..%2Ftokens%3F/web", 400),
    ] {
        assert_eq!(
            status(request(&agent, Method::GET, path).bearer_auth(token)),
            expected,
            "{path}"
        );
    }
    assert_eq!(
        status(request(&agent, Method::GET, "/").header("host", "example.com")),
        403
    );
    assert_eq!(*agent.shared.requests.lock().unwrap(), [""; 0]);

    assert_eq!(
        status(request(&agent, Method::GET, DATA_PATHS[2]).bearer_auth(token)),
        200
    );
    assert_eq!(
        *agent.shared.requests.lock().unwrap(),
        ["GET /v1/nodes/0.1/containers/web/logs"]
    );
}

/// Returns the feed of a cluster with one node, up to the first message of each kind.
fn read_feed() -> String {
    let agent = SimulatedAgent::start(1);
    let mut response = send(
        &agent,
        request(&agent, Method::GET, "/api/feed").bearer_auth(token(&agent)),
    );
    let mut feed = String::new();
    while !["synced", "details", "links"]
        .iter()
        .all(|kind| feed.contains(&format!(r#""type":"{kind}""#)))
    {
        let chunk = agent.runtime.block_on(response.chunk()).unwrap();
        feed += &String::from_utf8_lossy(&chunk.expect(&feed));
    }
    feed
}

#[test]
fn the_feed_has_no_environment_arguments_or_records() {
    let feed = read_feed();
    assert!(
        feed.contains("app0-1") && feed.contains("cmd:check …") && !feed.contains(SECRET),
        "{feed}"
    );
}

#[test]
fn requests_have_no_client_and_failed_deploys_no_arguments_of_checks() {
    let agent = SimulatedAgent::start(1);
    let read = |path| {
        let response = send(
            &agent,
            request(&agent, Method::GET, path).bearer_auth(token(&agent)),
        );
        agent.runtime.block_on(response.text()).unwrap()
    };
    agent.add_output("invoices");
    let requests = read("/api/requests/shop");
    assert!(
        requests.contains("invoices") && !requests.contains(CLIENT),
        "{requests}"
    );
    for (result, expected) in [
        (
            "fails its health check: cmd:curl -H 'Key: hunter2",
            "check: cmd:curl …",
        ),
        (
            "is not ready: its health check fails: http:/up?key=hunter2: status 500",
            "http:/up …: status 500",
        ),
        ("fails its health check: http:/up?key=hunter2", "http:/up …"),
    ] {
        let (mut release, cause) = (release(1), format!("shop-web-1 {result}"));
        release["failed_deploys"] =
            json!([{"failed_at": 1, "node": "0.1", "cause": cause, "services": []}]);
        *agent.shared.releases.lock().unwrap() = vec![release];
        let releases = read("/api/releases/shop");
        assert!(
            releases.contains(expected) && !releases.contains(SECRET),
            "{releases}"
        );
    }
}

#[test]
fn a_long_log_keeps_its_end_and_counts_the_other_lines() {
    let agent = SimulatedAgent::start(1);
    let line = |number| json!({"line": {"replica": "web", "node": "0.1", "stream": "stdout", "text": format!("{number}{}", "é".repeat(2000))}});
    agent.respond_to(
        "/v1/projects/shop/logs",
        &Vec::from_iter((0..1003).map(line)),
    );
    let get = request(&agent, Method::GET, "/api/service-logs/shop");
    let response = send(&agent, get.bearer_auth(token(&agent)));
    let log: serde_json::Value = agent.runtime.block_on(response.json()).unwrap();
    assert_eq!(log["omitted"], 3);
    assert_eq!(log["lines"][0]["text"], format!("3{}…", "é".repeat(1999)));
}

#[test]
fn each_response_has_the_security_policy() {
    let agent = SimulatedAgent::start(1);
    for path in [
        "/",
        "/containers/0.1/web",
        "/page/main.js",
        "/api/feed",
        "/unknown",
    ] {
        let response = send(&agent, request(&agent, Method::GET, path));
        let policy = response.headers()["content-security-policy"]
            .to_str()
            .unwrap();
        assert!(
            policy.starts_with("default-src 'none';") && !policy.contains("unsafe"),
            "{path}: {policy}"
        );
    }
}
