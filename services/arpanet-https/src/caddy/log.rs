//! What Caddy logs, and how a line of its access log becomes a request of a service. Without I/O.

use std::borrow::Cow;
use std::collections::HashMap;
use std::net::SocketAddrV4;
use std::sync::LazyLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use arpanet_core::NodeAddr;
use arpanet_core::application::ServiceUrl;
use arpanet_core::deployment::HttpRequest;
use percent_encoding::{CONTROLS, percent_encode};
use regex::{Captures, Regex};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::shared_memory::DIRECTORY;

/// The file to which Caddy appends. It gives a full one a name that begins with [`FULL_FILE_PREFIX`], and sorts by time.
pub(super) const FILE: &str = "requests.log";
pub(super) const FULL_FILE_PREFIX: &str = "requests-";
/// Without an agent, the files take 36 of the directory's 64 MiB. Sticky URLs need the other part.
const FILE_MEBIBYTES: u8 = 4;
pub(super) const FULL_FILES: u8 = 8;
const ACCESS_LOGGER: &str = "http.log.access";
/// Matches the address of a URL or an upstream, with the zone that selects a pool of connections.
const ADDRESS: &str = r"\b(24[0-7](?:\.\d+){3})(?:%\d+)?(?::\d+)?";
const MAX_PATH_BYTES: usize = 1024;
const MAX_TEXT_BYTES: usize = 256;

/// Returns Caddy's two logs. Its filters remove queries and headers, so they reach no file.
pub(super) fn config() -> Value {
    let replace = |pattern, value| json!({"filter": "regexp", "regexp": pattern, "value": value});
    let without = |names: &str| {
        let deletion = |name: &str| (name.to_owned(), json!({"filter": "delete"}));
        Value::from(Map::from_iter(names.split(' ').map(deletion)))
    };
    // Caddy encodes these for each request, also without a warning. `env` has the variables of FastCGI.
    let mut general = without("request headers env upstream");
    general["error"] = replace(ADDRESS, "service");
    let mut access = without(
        "request>headers request>tls request>remote_ip request>remote_port request>proto resp_headers user_id bytes_read size",
    );
    // A client can send a whole URL with a password. Some servers put the id of a session after a semicolon.
    access["request>uri"] = replace("^[A-Za-z][^/?]*://[^/?]*|[?#;].*", "");
    access["arpanet_error"] = replace(r"\?\S*", "");
    let short = json!({"format": "json", "message_key": "", "level_key": "", "name_key": "", "time_format": "unix_nano", "duration_format": "nano"});
    let file = json!({"output": "file", "filename": format!("{DIRECTORY}/{FILE}"), "roll_size_mb": FILE_MEBIBYTES, "roll_keep": FULL_FILES, "roll_gzip": false});
    json!({"logs": {
        "default": {"exclude": [ACCESS_LOGGER], "encoder": {"format": "filter", "fields": general}},
        "requests": {"include": [ACCESS_LOGGER], "writer": file, "encoder": {"format": "filter", "wrap": short, "fields": access}},
    }})
}

/// Returns the handler that marks the requests of a URL. The address depends on the project, so no later owner of the URL gets them.
pub(super) fn mark(url: &ServiceUrl) -> Value {
    // A late field would be missing if the response is aborted.
    json!({"handler": "log_append", "key": "arpanet_url", "value": url.address, "early": true})
}

/// Returns the handler that explains the proxy's own redirect, so that it counts as no success of the service.
pub(super) fn mark_redirect() -> Value {
    json!({"handler": "log_append", "key": "arpanet_error", "value": "redirect to HTTPS"})
}

/// Returns the routes that put an error into the line of its request, instead of the container's log. They do not change the response.
pub(super) fn error_routes() -> Value {
    json!({"routes": [{"handle": [{"handler": "log_append", "key": "arpanet_error", "value": "{http.error.message}"}]}]})
}

#[derive(Deserialize)]
struct Line<'a> {
    ts: u64,
    #[serde(borrow)]
    request: Request<'a>,
    duration: u64,
    status: u16,
    arpanet_url: SocketAddrV4,
    arpanet_error: Option<String>,
}

#[derive(Deserialize)]
struct Request<'a> {
    #[serde(borrow)]
    client_ip: Cow<'a, str>,
    #[serde(borrow)]
    method: Cow<'a, str>,
    #[serde(borrow)]
    host: Cow<'a, str>,
    #[serde(borrow)]
    uri: Cow<'a, str>,
}

/// Returns the requests in these lines, and whether some are for an unknown URL. Skips damaged lines, and requests that no URL has matched.
pub(super) fn parse(lines: &[u8], urls: &[ServiceUrl], node: NodeAddr) -> (Vec<HttpRequest>, bool) {
    let urls: HashMap<_, _> = urls.iter().map(|url| (url.address, url)).collect();
    let (mut requests, mut has_unknown_url) = (Vec::new(), false);
    let lines = lines.split(|byte| *byte == b'\n');
    for line in lines.filter_map(|line| serde_json::from_slice::<Line<'_>>(line).ok()) {
        match urls.get(&line.arpanet_url) {
            Some(url) => requests.push(line.into_request(url, node)),
            None => has_unknown_url = true,
        }
    }
    (requests, has_unknown_url)
}

/// Returns the time at the start of a line.
pub(super) fn time_of(line: &[u8]) -> Option<SystemTime> {
    let (digits, _) = str::from_utf8(line)
        .ok()?
        .strip_prefix(r#"{"ts":"#)?
        .split_once(',')?;
    Some(UNIX_EPOCH + Duration::from_nanos(digits.parse().ok()?))
}

impl Line<'_> {
    fn into_request(self, url: &ServiceUrl, node: NodeAddr) -> HttpRequest {
        let time = UNIX_EPOCH + Duration::from_nanos(self.ts);
        let mut request = HttpRequest::new(time, node, url.service.clone(), url.url.clone());
        request.client = printable(&self.request.client_ip, MAX_TEXT_BYTES);
        request.method = printable(&self.request.method, MAX_TEXT_BYTES);
        request.host = printable(&self.request.host, MAX_TEXT_BYTES);
        request.path = printable(&self.request.uri, MAX_PATH_BYTES);
        // Caddy 2.11.2 writes no final status if the client has left.
        let has_status = self.status >= 200 || self.status == 101;
        request.status = if has_status { self.status } else { 499 };
        request.duration_ms = self.duration.div_ceil(1000) as f64 / 1000.0;
        request.error = match self.arpanet_error {
            Some(error) => Some(printable(&name_services(&error, url), MAX_TEXT_BYTES)),
            // Caddy aborts a response by a panic, which skips its measurement.
            None => (self.duration == 0).then(|| "the response was cut off".to_owned()),
        };
        request.was_stopped = url.is_paused || url.running == 0;
        request
    }
}

/// Returns the start of a text, with percent-encoding for all but printable ASCII.
fn printable(text: &str, max_bytes: usize) -> String {
    let start = &text.as_bytes()[..text.len().min(max_bytes)];
    let mut text = Cow::from(percent_encode(start, CONTROLS)).into_owned();
    text.truncate(max_bytes);
    text
}

/// Replaces the addresses in an error by the services to which they lead.
fn name_services(error: &str, url: &ServiceUrl) -> String {
    static PATTERN: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(ADDRESS).expect("the pattern is valid"));
    let service = |found: &Captures<'_>| {
        let mut upstreams = url.upstreams.iter();
        let named = upstreams.find(|upstream| found[1].parse() == Ok(*upstream.address.ip()));
        named.map_or(&url.service, |upstream| &upstream.service)
    };
    PATTERN.replace_all(error, service).into_owned()
}

#[cfg(test)]
mod tests {
    use arpanet_core::ingress::Upstream;

    use super::*;
    use crate::caddy::routes::tests::url;

    fn read(address: &str, uri: &str, error: Option<&str>) -> (Vec<String>, bool) {
        let mut url = url("shop", "https://a.test");
        let login = "240.0.0.12:7".parse().unwrap();
        (url.upstreams).push(Upstream::new("shop/login".to_owned(), 80, login));
        let request =
            json!({"client_ip": "192.0.2.7", "method": "GET", "host": "a.test", "uri": uri});
        let line = json!({"ts": 1, "request": request, "duration": 1_500_000, "status": 502, "arpanet_url": address, "arpanet_error": error});
        let lines = format!("{{\"ts\":\n{line}\n");
        let (requests, has_unknown_url) = parse(lines.as_bytes(), &[url], "0.1".parse().unwrap());
        let texts = requests.iter().map(ToString::to_string);
        (texts.collect(), has_unknown_url)
    }

    #[test]
    fn errors_name_services_and_paths_stay_text() {
        let error = "dial tcp 240.0.0.1%123:1: refused; read 10.0.0.2:5->240.0.0.12:7: reset";
        let expected = "192.0.2.7 GET a.test/%1B[2J%0A%E2%80%AE%2F 502 1.5ms (dial tcp shop/web: refused; read 10.0.0.2:5->shop/login: reset)";
        let found = read("240.0.0.1:1", "/\u{1b}[2J\n\u{202e}%2F", Some(error));
        assert_eq!(found, (vec![expected.to_owned()], false));
        let (long, _) = read("240.0.0.1:1", &"/ä".repeat(9000), None);
        assert!(long[0].len() < MAX_PATH_BYTES + 50);
    }

    #[test]
    fn the_next_owner_of_a_url_gets_no_earlier_request() {
        assert_eq!(read("240.0.0.2:1", "/", None), (Vec::new(), true));
    }
}
