//! Builds the route with the directives of one service, which all its URLs invoke. Without I/O.

use arpanet_core::ingress::Upstream;
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};

use super::forwarding::connect_upstreams;
use crate::state::Directives;

#[derive(Debug, Serialize)]
pub(super) struct NamedRoute {
    handle: [Subroute; 1],
}

#[derive(Debug, Serialize)]
struct Subroute {
    handler: &'static str,
    /// Parsed routes take about twenty times as much memory as their text.
    routes: Vec<Box<RawValue>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    errors: Option<Value>,
}

impl NamedRoute {
    /// Returns `None` unless `stored` has [`Directives`].
    pub(super) fn new(stored: &RawValue, upstreams: &[Upstream]) -> Option<Self> {
        let (directives, mut routes) = (Directives::parse(stored)?, Vec::new());
        // `forward_auth` passes the user on in headers. Some servers would read a client's `X_User` as `X-User`.
        let reads_response = |route: &&RawValue| route.get().contains(r#""handle_response":"#);
        if directives.routes.iter().any(reads_response) {
            let removal =
                json!({"handle": [{"handler": "headers", "request": {"delete": ["*_*"]}}]});
            routes.push(to_raw_value(&removal).ok()?);
        }
        for text in directives.routes {
            let mut route = serde_json::from_str(text.get()).ok()?;
            connect_upstreams(&mut route, upstreams);
            routes.push(to_raw_value(&route).ok()?);
        }
        let errors = directives.errors["routes"].as_array().cloned().map(|mut routes| {
            // Without this route, an error that `handle_errors` does not answer, such as a wrong password, would continue to the service.
            routes.push(json!({"handle": [{"handler": "static_response", "status_code": "{http.error.status_code}"}]}));
            let mut errors = json!({"routes": routes});
            connect_upstreams(&mut errors, upstreams);
            errors
        });
        let handle = [Subroute {
            handler: "subroute",
            routes,
            errors,
        }];
        Some(Self { handle })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build(directives: &Value) -> Option<Value> {
        let login = Upstream::new("shop/login".to_owned(), 80, "240.0.0.1:7".parse().unwrap());
        let route = NamedRoute::new(&to_raw_value(directives).unwrap(), &[login])?;
        Some(serde_json::to_value(route).unwrap()["handle"][0].take())
    }

    #[test]
    fn closes_the_ways_around_forward_auth_and_connects_all_routes() {
        let auth = json!({"handle": [{"handler": "reverse_proxy", "upstreams": [{"dial": "login:80"}], "handle_response": []}]});
        let handler = build(&json!({"routes": [auth], "errors": {"routes": [auth]}})).unwrap();
        let first_handler = |route: &Value| route["handle"][0].clone();
        let (routes, errors) = (&handler["routes"], &handler["errors"]["routes"]);
        assert_eq!(first_handler(&routes[0])["request"]["delete"][0], "*_*");
        for route in [&routes[1], &errors[0]] {
            assert_eq!(first_handler(route)["upstreams"][0]["dial"], "240.0.0.1:7");
        }
        assert_eq!(first_handler(&errors[1])["handler"], "static_response");
    }

    #[test]
    fn damaged_directives_give_no_route() {
        assert_eq!(build(&json!({"used_at": 1})), None);
        let plain = build(&json!({"routes": [], "errors": null}));
        assert_eq!(plain, Some(json!({"handler": "subroute", "routes": []})));
    }
}
