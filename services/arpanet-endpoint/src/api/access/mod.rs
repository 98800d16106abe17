//! Decides what each kind of client may request. Restricted kinds get only listed routes, parameters and [fields](view).

pub(crate) mod view;

use arpanet_core::label;
use hyper::header::UPGRADE;

use self::view::View;
use crate::docker::is_name;
use crate::error::{Error, Fault, Result};
use crate::model::Access;
use crate::transport::{PEER_PREFIX, Request};

/// The route of `arpanet2 push`.
pub(crate) const PUSH_PATH: &str = "/arpanet2/images/push";

/// The parameters that a restricted client can pass on. `details` would add variables to logs, and `size` lets each engine walk its disk.
const PARAMETERS: [&str; 13] = [
    "all",
    "follow",
    "limit",
    "one-shot",
    "scope",
    "since",
    "stderr",
    "stdout",
    "stream",
    "tail",
    "timestamps",
    "until",
    "verbose",
];

/// The filters that test only visible fields, separated by spaces. `volume` is not among them.
const FILTERS: &str = "ancestor before container daemon dangling driver event exited expose health id image is-task label name network publish \
    reference scope since status type until";

/// How a request is served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Grant {
    Peer,
    Docker,
    /// By Docker's API, after [`reduce`], and with only this part of the response.
    Restricted(View),
}

/// The one rule for all routes.
///
/// # Errors
/// The status 403, with the label that would allow the request.
pub(crate) fn decide(access: Access, request: &Request) -> Result<Grant> {
    let (method, path) = (&request.method, &request.path);
    let filter = revealing_filter(request);
    let view = view_of(request).filter(|_| filter.is_none());
    let needed = match view {
        _ if path == PUSH_PATH => Access::Host,
        _ if path.starts_with(PEER_PREFIX) => Access::Node,
        Some(View::Logs) => Access::Logs,
        Some(_) => Access::ReadOnly,
        None => Access::Container,
    };
    if access >= needed {
        return Ok(match view.filter(|_| access.is_restricted()) {
            Some(view) => Grant::Restricted(view),
            None if needed > Access::Container => Grant::Peer,
            None => Grant::Docker,
        });
    }
    let name = label::SOCKET;
    let forbidden = |message: String| Error::new(Fault::Other(403), message);
    if !access.is_restricted() {
        return Err(forbidden(format!(
            "{method} {path} is not part of Docker's API, and this socket does not serve it"
        )));
    }
    let filter = filter.map_or_else(String::new, |name| format!(" with a filter by {name:?}"));
    let error = forbidden(format!(
        "the label {name}={access} of this container does not allow {method} {path}{filter}"
    ));
    Err(match needed {
        Access::Logs => error.with_hint(format!("{name}=logs allows that")),
        Access::Container => error.with_hint(format!(
            "{name}=cluster allows everything, and makes the container root on all hosts"
        )),
        _ => error,
    })
}

/// Returns the name of a filter or label with which the request would confirm a guess of a hidden value.
fn revealing_filter(request: &Request) -> Option<String> {
    let filters = request.query.filters();
    let mut names = filters.0.keys().map(String::as_str);
    let mut labels =
        (filters.0.values().flatten()).filter_map(|value| Some(value.split_once('=')?.0));
    names
        .find(|name| !FILTERS.split_whitespace().any(|own| own == *name))
        .or_else(|| labels.find(|name| !view::shows_label(name)))
        .map(str::to_owned)
}

/// Returns `None` unless a restricted kind can have the request. Many other routes use `GET`, too, and return files or secrets.
fn view_of(request: &Request) -> Option<View> {
    if request.headers.contains_key(UPGRADE) {
        return None;
    }
    let parts = Vec::from_iter(request.path.strip_prefix('/')?.split('/'));
    Some(match (request.method.as_str(), &parts[..]) {
        ("GET" | "HEAD", ["_ping"]) => View::Ping,
        ("GET", ["version"]) => View::Version,
        ("GET", ["info"]) => View::Info,
        ("GET", ["events"]) => View::Events,
        ("GET", ["images", "json"]) => View::Images,
        ("GET", ["networks"] | ["networks", ""]) => View::Networks,
        ("GET", ["networks", name]) if is_name(name) => View::Networks,
        ("GET", ["containers", "json"]) => View::Containers,
        ("GET", ["containers", name, "json"]) if is_name(name) => View::Inspection,
        ("GET", ["containers", name, "stats"]) if is_name(name) => View::Stats,
        ("GET", ["containers", name, "logs"]) if is_name(name) => View::Logs,
        _ => return None,
    })
}

/// Returns a restricted request without its body, its headers and its other parameters. With the headers of Compose, it could undo a deploy.
pub(crate) fn reduce(request: &Request) -> Request {
    let mut reduced = Request::new(request.method.clone(), request.path.clone());
    reduced.version = request.version;
    for name in PARAMETERS {
        if let Some(value) = request.query.all(name).next() {
            reduced.query.set(name, value);
        }
    }
    // An engine could read the client's own text differently, for example with a key that appears twice.
    if !request.query.get("filters").is_empty() {
        reduced.query.set_filters(&request.query.filters());
    }
    reduced
}
