//! Builds the handlers by which Caddy sends requests to containers. Without I/O.
//!
//! If a reused connection fails, Go repeats a GET on the next idle one of its pool, and no setting prevents that. One request that crashes
//! a program would then crash all replicas. So a connection by HTTP/1.1 is reused only where its pool has no second one.

use std::fmt::Display;
use std::net::Ipv4Addr;

use arpanet_core::application::{ServiceUrl, UrlProtocol};
use arpanet_core::ingress::Upstream;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::shared_memory::DIRECTORY;
use super::sticky;

/// The interval of TCP's probes, which end the requests to a dead host.
const PROBE_INTERVAL: &str = "5s";

/// Returns the handler for a URL. The node chooses a replica for each new connection to the URL's address.
pub(super) fn to_service(url: &ServiceUrl) -> Value {
    let mut routes = Vec::new();
    if url.is_sticky {
        // A host name can have several sticky services, and the URLs of a service share their replica.
        let hash = hex::encode(&Sha256::digest(&url.service)[..4]);
        let name = format!("arpanet-{hash}");
        routes.extend([to_own_replica(url, &name), to_new_replica(url, &name)]);
    } else if url.protocol != UrlProtocol::H2c {
        routes.push(with_reuse(url));
    }
    routes.push(json!({"handle": [reverse_proxy(url, [url.address.port()])]}));
    json!({"handler": "subroute", "routes": routes})
}

/// Returns the route for a client with HTTP/1.1. It sends one request at a time, so a pool of its own needs only one connection.
fn with_reuse(url: &ServiceUrl) -> Value {
    // Go can keep memory for each pool for ever. So only three digits of the client's port, and one of the time, select the pool.
    let choose_pool = json!({
        "handler": "map",
        "source": "{http.request.remote.port} {time.now.unix}",
        "destinations": ["{arpanet.pool}"],
        "mappings": [{"input_regexp": r"(\d{1,3}) \d*(\d)$", "outputs": ["${1}${2}"]}],
    });
    let (ip, port) = (*url.address.ip(), url.address.port());
    let mut handler = reverse_proxy(url, [port]);
    handler["upstreams"][0]["dial"] = pooled_address(ip, "{arpanet.pool}", port).into();
    // An idle connection occupies a worker of some servers.
    handler["transport"]["keep_alive"] = json!({"idle_timeout": "200ms", "max_idle_conns_per_host": 1, "max_idle_conns": 1024, "probe_interval": PROBE_INTERVAL});
    json!({"match": [{"protocol": "http/1.1"}], "handle": [choose_pool, handler]})
}

/// Returns the route for a request whose cookie has the number of a replica that still serves.
fn to_own_replica(url: &ServiceUrl, cookie_name: &str) -> Value {
    let cookie = format!("{{http.request.cookie.{cookie_name}}}");
    let has_file = |name: String| json!({"vars_regexp": {&cookie: {"pattern": "^[0-9]+$"}}, "file": {"root": DIRECTORY, "try_files": [name]}});
    // A replica that leaves serves the scripts of its last pages, but no further page.
    let mut is_leaving = has_file(sticky::leaving_file(url.address, &cookie));
    is_leaving["not"] = json!([{"header": {"Accept": ["text/html*"]}}]);
    // The host is that of the last attempt. If the replica has accepted no connection for 4 s, any other one gets the request.
    // The restart of an agent is usually shorter.
    let has_waited = format!(r"(^|:){}(%\d+)? ([4-9]\d{{3}}|\d{{5,}})", url.address.ip());
    let choose_port = json!({
        "handler": "map",
        "source": "{http.reverse_proxy.upstream.host} {http.request.duration_ms}",
        "destinations": ["{arpanet.port}"],
        "mappings": [{"input_regexp": has_waited, "outputs": [url.address.port().to_string()]}],
        "defaults": [cookie],
    });
    json!({
        "match": [has_file(sticky::serving_file(url.address, &cookie)), is_leaving],
        "handle": [choose_port, reverse_proxy(url, ["{arpanet.port}"])],
    })
}

/// Returns the route that chooses a replica, and sets the cookie. A proxy that has restarted lacks the files for a moment.
fn to_new_replica(url: &ServiceUrl, cookie_name: &str) -> Value {
    let files = Vec::from_iter((0..sticky::SLOTS).map(|slot| sticky::slot_file(url.address, slot)));
    let ports = files
        .iter()
        .map(|name| format!("{{file.{DIRECTORY}/{name}}}"));
    let mut handler = reverse_proxy(url, ports);
    // The page that opens a session can be on another site.
    let scope = if url.is_secure() {
        "; Secure; SameSite=None"
    } else {
        ""
    };
    let cookie =
        format!("{cookie_name}={{http.reverse_proxy.upstream.port}}; Path=/; HttpOnly{scope}");
    handler["headers"]["response"] = json!({"add": {"Set-Cookie": [cookie]}});
    json!({"match": [{"file": {"root": DIRECTORY, "try_files": [files.last()]}}], "handle": [handler]})
}

/// Returns the handler that connects to one of these ports at the IP address of a URL.
fn reverse_proxy(url: &ServiceUrl, ports: impl IntoIterator<Item = impl Display>) -> Value {
    let (ip, is_h2c) = (*url.address.ip(), url.protocol == UrlProtocol::H2c);
    let dial = |port| {
        if is_h2c {
            json!({"dial": pooled_address(ip, "{time.now.unix}", port)})
        } else {
            json!({"dial": format!("{ip}:{port}")})
        }
    };
    let mut handler = json!({"handler": "reverse_proxy", "upstreams": Vec::from_iter(ports.into_iter().map(dial))});
    if url.protocol == UrlProtocol::Https {
        // The overlay has authenticated the container, whose certificate is usually self-signed.
        handler["transport"]["tls"] =
            json!({"insecure_skip_verify": true, "server_name": "{http.request.host}"});
        handler["headers"] = json!({"request": {"set": {"Host": ["{http.request.hostport}"]}}});
    }
    add_defaults(&mut handler);
    if is_h2c {
        // Go does not repeat the requests of a failed connection by HTTP/2. The limit makes it forget the pools of earlier seconds.
        handler["transport"]["versions"] = json!(["h2c", "2"]);
        handler["transport"]["keep_alive"] =
            json!({"idle_timeout": "1s", "max_idle_conns": 64, "probe_interval": PROBE_INTERVAL});
    }
    handler
}

/// Caddy has one pool of connections for each spelling of an address, and ignores the zone when it connects.
///
/// `pool` changes each second. So a connection gets new requests for at most that time, and does not keep a replaced container busy.
fn pooled_address(ip: Ipv4Addr, pool: &str, port: impl Display) -> String {
    format!("[::ffff:{ip}%{pool}]:{port}")
}

/// Completes a `reverse_proxy` whose upstreams are containers. It reuses no connection.
fn add_defaults(handler: &mut Value) {
    let set_default = |field: &mut Value, value: Value| {
        if field.is_null() {
            *field = value;
        }
    };
    let balancing = &mut handler["load_balancing"];
    if balancing["retries"].is_null() && balancing["try_duration"].is_null() {
        // A request waits 5 s for a service that refuses it, and 15 s for a node whose agent restarts.
        (balancing["retries"], balancing["try_duration"]) = (20.into(), "15s".into());
        set_default(&mut balancing["try_interval"], "250ms".into());
    }
    // The condition never holds, so Caddy repeats a request only if it has made no connection.
    set_default(&mut balancing["retry_match"], json!([{"not": [{}]}]));
    // A reload would close all WebSockets. Each open one keeps its configuration in memory, so the delay has a limit.
    set_default(&mut handler["stream_close_delay"], "24h".into());
    let transport = &mut handler["transport"];
    set_default(&mut transport["protocol"], "http".into());
    set_default(&mut transport["dial_timeout"], "2s".into());
    if transport["protocol"] == "http" {
        set_default(&mut transport["compression"], false.into());
        // Without keep-alive, Go sends `Connection: close`. A server can then respond and close before it has the body, which breaks the response.
        // So only HTTP/2, which ignores the size of the pool, has it turned off.
        let can_use_http_2 = transport.get("tls").is_some() || transport.get("versions").is_some();
        transport["keep_alive"] = json!({"enabled": !can_use_http_2, "max_idle_conns_per_host": -1, "probe_interval": PROBE_INTERVAL});
    }
}

/// Replaces the names of services in adapted directives by their addresses.
pub(super) fn connect_upstreams(directives: &mut Value, upstreams: &[Upstream]) {
    if directives
        .get("handler")
        .is_some_and(|it| it == "reverse_proxy")
    {
        connect_handler(directives, upstreams);
    }
    match directives {
        Value::Array(items) => items
            .iter_mut()
            .for_each(|it| connect_upstreams(it, upstreams)),
        Value::Object(fields) => fields
            .values_mut()
            .for_each(|it| connect_upstreams(it, upstreams)),
        _ => {}
    }
}

fn connect_handler(handler: &mut Value, upstreams: &[Upstream]) {
    let mut last_name = None;
    let targets = handler.get_mut("upstreams").and_then(Value::as_array_mut);
    for target in targets.into_iter().flatten() {
        let dial = target["dial"].as_str().unwrap_or_default().to_lowercase();
        for upstream in upstreams {
            let name = upstream.service.rsplit('/').next().unwrap_or_default();
            if dial == format!("{name}:{}", upstream.port) {
                target["dial"] = upstream.address.to_string().into();
                last_name = Some((name, dial.clone()));
            }
        }
    }
    let Some((name, address)) = last_name else {
        return;
    };
    add_defaults(handler);
    // Caddy would take these from the replaced address.
    let has_tls = handler["transport"].get("tls").is_some();
    if let Some(Value::Object(tls)) = handler["transport"].get_mut("tls") {
        tls.entry("server_name").or_insert(name.into());
    }
    let host = handler.pointer("/headers/request/set/Host/0");
    if host.map_or(has_tls, |it| it == "{http.reverse_proxy.upstream.hostport}") {
        handler["headers"]["request"]["set"]["Host"] = json!([address]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directives_get_the_addresses_of_their_own_upstreams_only() {
        let handler =
            |dial: &str| json!({"handler": "reverse_proxy", "upstreams": [{"dial": dial}]});
        let mut routes = json!([{"handle": [handler("Login:4180"), handler("login:80"), handler("a.test:4180")]}]);
        let login = Upstream::new(
            "shop/login".to_owned(),
            4180,
            "240.0.0.1:7".parse().unwrap(),
        );
        connect_upstreams(&mut routes, &[login]);
        let handlers = &routes[0]["handle"];
        assert_eq!(handlers[0]["upstreams"][0]["dial"], "240.0.0.1:7");
        assert_eq!(
            [&handlers[1], &handlers[2]],
            [&handler("login:80"), &handler("a.test:4180")]
        );
    }
}
