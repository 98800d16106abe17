//! Turns the directives of one service into routes, before its container is created.
//!
//! A Caddy of its own checks them. So they are no text in the shared configuration, and a mistake cannot affect other services.

use std::time::Duration;

use arpanet_core::deployment::CommandRequest;
use arpanet_core::runtime::OutputStream;
use arpanet_core::{Error, Result, label};
use arpanet_model::model::directives::named_services;
use serde_json::{Value, json};

use super::error_of;
use crate::context::Context;
use crate::error::invalid;
use crate::proxy;
use crate::state::now;

const FILE: &str = "/Caddyfile";
/// With port 80, Caddy would silently ignore the directive `tls`.
const SITE: &str = ":443";
const MAX_CAUSE_BYTES: usize = 200;
const TIMEOUT: Duration = Duration::from_secs(60);
/// The only fields of the adapted server. The proxy has one server for all sites, so a service cannot set the others.
const FIELDS: [&str; 3] = ["listen", "routes", "errors"];

/// Returns the JSON of [`Directives`](crate::state::Directives).
///
/// # Errors
/// [`InvalidInput`](arpanet_core::ErrorKind::InvalidInput) if Caddy refuses them, and the errors of the service API if it cannot run.
pub(crate) async fn adapt(context: &Context, text: &str) -> Result<Value> {
    let mut spec =
        proxy::base_spec(&context.state().settings).file(FILE, format!("{SITE} {{\n{text}\n}}\n"));
    spec.name.push_str("-check");
    // With `--pretty`, no line of the output reaches the length at which an engine splits it.
    let command = [
        "adapt",
        "--validate",
        "--pretty",
        "--adapter",
        "caddyfile",
        "--config",
        FILE,
    ];
    let request = CommandRequest::new(&spec, command).timeout(TIMEOUT);
    let (mut json, mut log) = (String::new(), String::new());
    let run = async {
        let mut operation = context.services.deployments().run(&request).await?;
        while let Some(line) = operation.next().await {
            match line.stream {
                OutputStream::Stdout => json += &line.text,
                _ => log += &format!("{}\n", line.text),
            }
        }
        operation.finished().await
    };
    match run.await.map_err(|error| proxy::explain(error, &spec))? {
        0 => {
            let config = serde_json::from_str(&json).unwrap_or_default();
            let known = named_services(text).into_iter();
            let known = Vec::from_iter(known.map(|(name, port)| format!("{name}:{port}")));
            check_addresses(&config, &known)?;
            select_routes(config)
        }
        _ => Err(invalid(
            format!(
                "Caddy refuses the directives in {}: {}",
                label::CADDY,
                Error::sanitize(&with_own_lines(innermost(error_of(&log))))
            ),
            "write one directive in each line, as inside a site of a Caddyfile; a compose file needs $$ for each $",
        )),
    }
}

/// Fails if Caddy would connect to a host name without a dot that is not among the `known` addresses of services.
fn check_addresses(config: &Value, known: &[String]) -> Result<()> {
    let address = (config
        .get("dial")
        .or(config.pointer("/dynamic_upstreams/name")))
    .and_then(Value::as_str)
    .unwrap_or_default();
    let host = address.trim_start_matches("tcp/").split(':').next();
    // The loopback address is that of the proxy, and not that of the service.
    let is_short = |host: &str| host == "127.0.0.1" || !host.contains(['.', '/', '[']);
    if !address.is_empty() && host.is_some_and(is_short) && !known.contains(&address.to_lowercase())
    {
        return Err(invalid(
            format!(
                "the proxy cannot reach {:?} in {}",
                Error::sanitize(address),
                label::CADDY
            ),
            "write a service of the project as NAME:PORT, such as login:4180, and another host with its full name",
        ));
    }
    match config {
        Value::Array(items) => items.iter().try_for_each(|it| check_addresses(it, known)),
        Value::Object(fields) => fields
            .values()
            .try_for_each(|it| check_addresses(it, known)),
        _ => Ok(()),
    }
}

/// Removes the outer parts of a long error. Caddy names each module around the cause first.
fn innermost(mut error: &str) -> &str {
    while error.len() > MAX_CAUSE_BYTES
        && let Some((_, rest)) = error.split_once(": ")
    {
        error = rest;
    }
    error
}

/// Replaces Caddy's positions by the lines of the label, which follow the line with the site's address.
fn with_own_lines(error: &str) -> String {
    let marker = format!("{FILE}:");
    let mut parts = error.split(&marker);
    let start = parts.next().unwrap_or_default().to_owned();
    parts.fold(start, |text, part| {
        let rest = part.trim_start_matches(|letter: char| letter.is_ascii_digit());
        let line = part[..part.len() - rest.len()]
            .parse::<usize>()
            .unwrap_or_default();
        format!("{text}line {}{rest}", line.saturating_sub(1))
    })
}

fn select_routes(mut config: Value) -> Result<Value> {
    let has_only = |value: &Value, names: &[&str]| {
        (value.as_object())
            .is_some_and(|fields| fields.keys().all(|name| names.contains(&name.as_str())))
    };
    let http = &config["apps"]["http"];
    let server = &http["servers"]["srv0"];
    let is_one_site = has_only(&config, &["apps"])
        && has_only(&config["apps"], &["http"])
        && has_only(http, &["servers"])
        && has_only(&http["servers"], &["srv0"])
        && has_only(server, &FIELDS)
        && server["listen"] == json!([SITE]);
    if !is_one_site {
        return Err(invalid(
            format!(
                "the directives in {} would change more than the handling of this service's requests",
                label::CADDY
            ),
            "remove tls, bind, log and further sites; arpanet2 https add takes your own certificate",
        ));
    }
    let server = &mut config["apps"]["http"]["servers"]["srv0"];
    let routes = server["routes"].as_array_mut().map(std::mem::take);
    let mut routes = routes.unwrap_or_default();
    // Caddy makes a site with a `host` matcher terminal. Its requests would then never reach the service.
    for route in routes.iter_mut().filter_map(Value::as_object_mut) {
        route.remove("terminal");
    }
    // The macro `json!` would copy the routes.
    let mut directives = json!({"used_at": now(), "errors": server["errors"]});
    directives["routes"] = routes.into();
    Ok(directives)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_only_routes() {
        let site = json!({"apps": {"http": {"servers": {"srv0": {"listen": [SITE], "routes": [{"handle": [], "terminal": true}]}}}}});
        assert_eq!(
            select_routes(site.clone()).unwrap()["routes"],
            json!([{"handle": []}])
        );
        for (path, name) in [
            ("", "logging"),
            ("/apps", "tls"),
            ("/apps/http/servers", "srv1"),
            ("/apps/http/servers/srv0", "listen"),
        ] {
            let mut config = site.clone();
            config.pointer_mut(path).unwrap()[name] = json!({});
            assert!(select_routes(config).is_err(), "{name}");
        }
    }

    #[test]
    fn refuses_a_service_in_a_spelling_that_gets_no_address() {
        let is_accepted = |dial| {
            let config = json!({"routes": [{"upstreams": [{"dial": dial}]}]});
            check_addresses(&config, &["api:80".to_owned()]).is_ok()
        };
        let accepted = ["API:80", "a.test:80", "[::1]:80", "unix//run/a"];
        assert!(accepted.into_iter().all(is_accepted));
        assert!(
            ![
                "localhost:80",
                "127.0.0.1:80",
                ":80",
                "api:81",
                "tcp/api:80",
                "api:{vars.port}"
            ]
            .into_iter()
            .any(is_accepted)
        );
    }

    #[test]
    fn keeps_the_cause_of_a_long_error() {
        let error = "loading module: ".repeat(30) + "illegal base64 data";
        let short = innermost(&error);
        assert!(short.len() <= MAX_CAUSE_BYTES && short.ends_with("module: illegal base64 data"));
    }

    #[test]
    fn reports_the_line_of_the_label() {
        let log = "{\"level\":\"warn\"}\nError: /Caddyfile:3: unrecognized directive: x, at /Caddyfile:12\n";
        assert_eq!(
            with_own_lines(error_of(log)),
            "line 2: unrecognized directive: x, at line 11"
        );
    }
}
