//! Builds Caddy's configuration in JSON. It depends only on the URLs and the certificates, so a deploy does not change it. Without I/O.
//!
//! Caddy reads braces in most values as placeholders, which can read files. A URL cannot have any, and directives are privileged.

use std::collections::BTreeMap;

use arpanet_core::application::ServiceUrl;
use arpanet_core::ingress::{PROXY_PORTS, RELAY_SOURCE};
use arpanet_core::{Error, ErrorKind, Result};
use serde::Serialize;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::listener_ids::ListenerIds;
use super::named_route::NamedRoute;
use super::routes::{Routes, escape, respond};
use super::{ADMIN_ADDRESS, log};
use crate::acme::AccountKey;
use crate::certificate::Certificate;
use crate::state::State;

pub(crate) const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";

/// The headers in which applications expect a proxy to describe the client.
const CLIENT_HEADERS: [&str; 7] = [
    "*Client-IP",
    "*Forwarded-For",
    "CF-Connecting-IP",
    "CF-Connecting-IPv6",
    "Forwarded",
    "X-Envoy-External-Address",
    "X-Forwarded*",
];
/// Some servers read an underscore or a dot as a hyphen. No proxy sends such spellings, and most pass them on.
const OTHER_SPELLINGS: [&str; 9] = [
    "*Client_IP",
    "*Real_IP",
    "CF_Connecting*",
    "X-Real.IP",
    "*_Client-IP",
    "*Forwarded_*",
    "*_Forwarded*",
    "X.*",
    "X_Real-IP",
];

#[derive(Serialize)]
struct Config {
    admin: Value,
    logging: Value,
    apps: Apps,
}

#[derive(Serialize)]
struct Apps {
    http: Http,
    tls: Value,
}

#[derive(Serialize)]
struct Http {
    shutdown_delay: &'static str,
    servers: BTreeMap<&'static str, Server>,
}

#[derive(Serialize)]
struct Server {
    #[serde(flatten)]
    fields: Value,
    named_routes: BTreeMap<String, NamedRoute>,
}

/// Returns the configuration with the certificates that these URLs need.
pub(super) fn build(
    state: &State,
    urls: &[ServiceUrl],
    now: u64,
    ids: &mut ListenerIds,
) -> Result<String> {
    let secure_urls = urls.iter().filter(|url| url.is_secure());
    let certificates = secure_urls.filter_map(|url| state.certificate(&url.host, now));
    let by_chain =
        BTreeMap::from_iter(certificates.map(|certificate| (&certificate.chain, certificate)));
    with_certificates(state, urls, &Vec::from_iter(by_chain.into_values()), ids)
}

pub(super) fn with_certificates(
    state: &State,
    urls: &[ServiceUrl],
    certificates: &[&Certificate],
    ids: &mut ListenerIds,
) -> Result<String> {
    let pairs =
        (certificates.iter()).map(|pair| json!({"certificate": pair.chain, "key": pair.key}));
    let mut tls = json!({
        "disable_storage_clean": true,
        // Caddy would wait 30 s for each responder that it cannot reach, before it serves any site.
        "disable_ocsp_stapling": true,
    });
    tls["certificates"]["load_pem"] = pairs.collect();
    let servers = [
        ("http", server(state, urls, false)),
        ("https", server(state, urls, true)),
    ];
    let http = Http {
        // The next reload lasts this long. Without URLs, the server has no clients that it must ask to leave.
        shutdown_delay: if urls.is_empty() { "100ms" } else { "1s" },
        servers: servers.into(),
    };
    let mut config = Config {
        admin: json!({"listen": ADMIN_ADDRESS}),
        logging: log::config(),
        apps: Apps { http, tls },
    };
    // Caddy applies `shutdown_delay` in a reload only if a listener ends. So each configuration has an unused one of its own.
    let id = ids.choose(&hex::encode(&Sha256::digest(config.to_json()?)[..8]));
    for (name, server) in &mut config.apps.http.servers {
        push(
            &mut server.fields["listen"],
            format!("unix/@caddy-{name}-{id}").into(),
        );
    }
    config.to_json()
}

impl Config {
    fn to_json(&self) -> Result<String> {
        serde_json::to_string(self).map_err(|source| {
            Error::new(ErrorKind::Internal, "could not write Caddy's configuration")
                .with_source(source)
        })
    }
}

fn push(list: &mut Value, item: Value) {
    if let Value::Array(items) = list {
        items.push(item);
    }
}

fn server(state: &State, urls: &[ServiceUrl], is_secure: bool) -> Server {
    let mut server = json!({
        "listen": [format!(":{}", PROXY_PORTS[usize::from(is_secure)].number())],
        "protocols": ["h1", "h2c"],
        "automatic_https": {"disable": true},
        "logs": {},
        "errors": log::error_routes(),
        "listener_wrappers": [{"wrapper": "proxy_protocol", "allow": [format!("{RELAY_SOURCE}/32")], "fallback_policy": "skip"}],
    });
    if is_secure {
        server["protocols"] = json!(["h1", "h2"]);
        server["tls_connection_policies"] = json!([{}]);
        push(&mut server["listener_wrappers"], json!({"wrapper": "tls"}));
    }
    if let Some(list) = &state.settings.trusted_proxies {
        server["trusted_proxies"] =
            json!({"source": "static", "ranges": Vec::from_iter(list.split(','))});
        // A client can put any address at the start of the list. So the client is the last address that is not trusted.
        server["trusted_proxies_strict"] = 1.into();
    }
    // A server that ends closes its idle connections, and can cut a request that is just arriving. So it first asks busy clients to leave.
    let farewell = json!({
        "match": [{"vars": {"{http.shutting_down}": ["true"]}, "not": [{"header": {"Upgrade": ["*"]}}]}],
        "handle": [{"handler": "headers", "response": {"set": {"Connection": ["close"]}}}],
    });
    let key = state.account_key.as_deref();
    let thumbprint = key.and_then(|key| AccountKey::from_stored(key)?.thumbprint());
    let Routes { list, named } = Routes::new(state, urls, is_secure);
    let mut routes = vec![farewell];
    routes.extend(thumbprint.map(|it| challenge(&it)));
    routes.extend(describe_client());
    routes.extend(list);
    server["routes"] = routes.into();
    Server {
        fields: server,
        named_routes: named,
    }
}

/// Returns the routes that keep a client from giving itself another address.
fn describe_client() -> [Value; 2] {
    // Caddy removes the headers that `Connection` lists.
    let keep_real_ip = json!({"Connection": [{"search_regexp": "(?i)x-real-ip", "replace": ""}]});
    let real_ip = json!({"X-Real-IP": ["{http.vars.client_ip}"]});
    [
        json!({
            "match": [{"vars": {"trusted_proxy": ["false"]}}],
            "handle": [{"handler": "headers", "request": {"delete": CLIENT_HEADERS}}],
        }),
        json!({"handle": [{"handler": "headers", "request": {"set": real_ip, "delete": OTHER_SPELLINGS, "replace": keep_real_ip}}]}),
    ]
}

/// The answer to a challenge is its token, a dot, and the thumbprint of the account. The pattern keeps other text out of the response.
///
/// Both ports answer, because a CDN can redirect the issuer to HTTPS.
fn challenge(thumbprint: &str) -> Value {
    let pattern = format!("^{}([A-Za-z0-9_-]+)$", escape(CHALLENGE_PATH));
    json!({
        "match": [{"path_regexp": {"name": "token", "pattern": pattern}}],
        "handle": [respond(200, &format!("{{http.regexp.token.1}}.{thumbprint}"))],
        "terminal": true,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::caddy::routes::tests::url;
    use crate::certificate::tests::certificate;

    #[test]
    fn has_each_used_certificate_once_and_ignores_the_state_of_services() {
        let mut state = State::default();
        for name in ["*.a.test", "unused.test"] {
            state
                .own
                .insert(name.to_owned(), certificate(&[name], [0, 90], None));
        }
        let mut urls = [
            url("shop", "https://x.a.test"),
            url("shop", "https://y.a.test"),
        ];
        let mut ids = ListenerIds::default();
        let text = build(&state, &urls, 0, &mut ids).unwrap();
        let config = serde_json::from_str::<Value>(&text).unwrap();
        assert_eq!(
            config["apps"]["tls"]["certificates"]["load_pem"]
                .as_array()
                .unwrap()
                .len(),
            1
        );
        (urls[0].service, urls[0].running, urls[0].port) = ("shop/renamed".to_owned(), 3, 8080);
        assert_eq!(build(&state, &urls, 1, &mut ids).unwrap(), text);
    }
}
