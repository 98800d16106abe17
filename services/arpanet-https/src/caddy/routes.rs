//! Builds the routes of one of Caddy's two servers: which URL gets a request, and which directives it passes. Without I/O.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use arpanet_core::application::ServiceUrl;
use serde_json::{Value, json};

use super::named_route::NamedRoute;
use super::{forwarding, log};
use crate::state::State;
use crate::wildcards::{above, is_wildcard};

#[derive(Debug, Default)]
pub(super) struct Routes {
    /// The first matching route wins.
    pub(super) list: Vec<Value>,
    /// The directives of each service, which all its URLs share.
    pub(super) named: BTreeMap<String, NamedRoute>,
}

impl Routes {
    pub(super) fn new(state: &State, urls: &[ServiceUrl], is_secure: bool) -> Self {
        let mut by_host = BTreeMap::<&str, Vec<&ServiceUrl>>::new();
        for url in urls {
            by_host.entry(&url.host).or_default().push(url);
        }
        let (mut routes, mut exact, mut wildcards) = (Self::default(), Vec::new(), Vec::new());
        for (host, urls) in &by_host {
            let mut of_host = routes.of_host(state, urls.clone(), is_secure);
            if is_wildcard(host) {
                wildcards.push((*host, of_host));
                continue;
            }
            // The wildcard of another project gets no request for this name, whatever its path and its scheme.
            let wildcard = above(host).and_then(|name| by_host.get(&*name));
            if wildcard.is_some_and(|other| !other[0].has_same_owner(urls[0])) {
                of_host.push(route(json!({"host": [host]}), vec![not_found()]));
            }
            exact.push((*host, of_host));
        }
        routes.list = nest(exact);
        routes.list.extend(nest(wildcards));
        routes.list.push(json!({"handle": [not_found()]}));
        routes
    }

    fn of_host(
        &mut self,
        state: &State,
        mut urls: Vec<&ServiceUrl>,
        is_secure: bool,
    ) -> Vec<Value> {
        // At port 80, `http://` has priority over the redirect for the same path.
        urls.sort_by_key(|url| (Reverse(url.path.len()), url.is_secure()));
        let mut routes = Vec::new();
        for url in urls {
            if url.is_secure() == is_secure {
                routes.push(route_of(url, matcher(url), self.handlers(state, url)));
            } else if url.is_secure() {
                // A CDN that has ended the client's TLS would follow the redirect for ever.
                if state.settings.trusted_proxies.is_some() {
                    let mut matcher = matcher(url);
                    matcher["vars"] = json!({"trusted_proxy": ["true"]});
                    matcher["header"] = json!({"X-Forwarded-Proto": ["https"]});
                    routes.push(route_of(url, matcher, self.handlers(state, url)));
                }
                let location =
                    json!({"Location": ["https://{http.request.host}{http.request.uri}"]});
                let redirect =
                    json!({"handler": "static_response", "status_code": 308, "headers": location});
                routes.push(route_of(
                    url,
                    matcher(url),
                    vec![log::mark_redirect(), redirect],
                ));
            }
        }
        routes
    }

    fn handlers(&mut self, state: &State, url: &ServiceUrl) -> Vec<Value> {
        if url.is_paused {
            return vec![respond(503, "This service is temporarily unavailable.\n")];
        }
        let Some(id) = &url.directives else {
            return vec![forwarding::to_service(url)];
        };
        // The same text names other services in each project.
        let name = match url.upstreams.first() {
            Some(upstream) => format!("{id} {}", upstream.address),
            None => id.clone(),
        };
        if !self.named.contains_key(&name) {
            let stored = state.directives.get(id);
            let route = stored.and_then(|stored| NamedRoute::new(stored, &url.upstreams));
            // Directives can protect the service, so it must not be served without them.
            let Some(route) = route else {
                let text = "The configuration of this URL is incomplete.\n";
                return vec![respond(503, text)];
            };
            self.named.insert(name.clone(), route);
        }
        vec![
            json!({"handler": "invoke", "name": name}),
            forwarding::to_service(url),
        ]
    }
}

/// Caddy tries routes one after the other, which is slow with hundreds of host names. So many of them become a tree.
fn nest(mut hosts: Vec<(&str, Vec<Value>)>) -> Vec<Value> {
    const MAX_FLAT_HOSTS: usize = 16;
    const BRANCHES: usize = 4;
    if hosts.len() <= MAX_FLAT_HOSTS {
        return Vec::from_iter(hosts.into_iter().flat_map(|(_, routes)| routes));
    }
    let (size, mut routes) = (hosts.len().div_ceil(BRANCHES), Vec::new());
    while !hosts.is_empty() {
        let branch = Vec::from_iter(hosts.drain(..size.min(hosts.len())));
        let names = Vec::from_iter(branch.iter().map(|(name, _)| name));
        let mut route = json!({"match": [{"host": names}], "handle": [{"handler": "subroute"}]});
        route["handle"][0]["routes"] = nest(branch).into();
        routes.push(route);
    }
    routes
}

fn matcher(url: &ServiceUrl) -> Value {
    let mut matcher = json!({"host": [url.host]});
    // The matcher `path` would ignore case.
    if !url.path.is_empty() {
        matcher["path_regexp"] = json!({"pattern": format!("^{}(/|$)", escape(&url.path))});
    }
    matcher
}

fn route(matcher: Value, handlers: Vec<Value>) -> Value {
    let mut route = json!({"terminal": true});
    (route["match"], route["handle"]) = (vec![matcher].into(), handlers.into());
    route
}

/// Returns a route whose requests count for a URL.
fn route_of(url: &ServiceUrl, matcher: Value, mut handlers: Vec<Value>) -> Value {
    handlers.insert(0, log::mark(url));
    route(matcher, handlers)
}

fn not_found() -> Value {
    respond(404, "No service has this URL.\n")
}

pub(super) fn respond(status: u16, text: &str) -> Value {
    json!({"handler": "static_response", "status_code": status, "headers": {"Content-Type": ["text/plain"]}, "body": text})
}

/// Returns a regular expression that matches only this text.
pub(super) fn escape(text: &str) -> String {
    let mut pattern = String::new();
    for letter in text.chars() {
        pattern.extend(letter.is_ascii_punctuation().then_some('\\'));
        pattern.push(letter);
    }
    pattern
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::caddy) fn url(project: &str, text: &str) -> ServiceUrl {
        let rest = text.split_once("://").unwrap().1;
        let (host, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let address = "240.0.0.1:1".parse().unwrap();
        let mut url = ServiceUrl::new(text.to_owned(), host.to_owned(), path.to_owned(), address);
        url.service = format!("{project}/web");
        url
    }

    fn last_handler(route: &Value) -> &Value {
        route["handle"].as_array().unwrap().last().unwrap()
    }

    /// Returns the host name, the pattern and the last handler of each route but the last one.
    fn describe(urls: &[ServiceUrl], is_secure: bool) -> Vec<String> {
        let mut list = Routes::new(&State::default(), urls, is_secure).list;
        list.pop();
        Vec::from_iter(list.iter().map(|route| {
            let (matcher, handler) = (&route["match"][0], last_handler(route));
            let pattern = matcher["path_regexp"]["pattern"].as_str().unwrap_or("*");
            let result = handler
                .get("status_code")
                .cloned()
                .unwrap_or("service".into());
            format!("{} {pattern} {result}", matcher["host"][0]).replace('"', "")
        }))
    }

    #[test]
    fn the_longest_path_wins_and_lost_directives_close_their_url() {
        let mut urls = [
            "https://a.test",
            "http://a.test/v1.0",
            "https://a.test/v1.0/admin",
        ]
        .map(|text| url("shop", text));
        urls[2].directives = Some("lost".to_owned());
        let (admin, version) = (r"a.test ^\/v1\.0\/admin(/|$)", r"a.test ^\/v1\.0(/|$)");
        assert_eq!(
            describe(&urls, false),
            [
                format!("{admin} 308"),
                format!("{version} service"),
                "a.test * 308".to_owned()
            ]
        );
        assert_eq!(
            describe(&urls, true),
            [format!("{admin} 503"), "a.test * service".to_owned()]
        );
    }

    #[test]
    fn a_wildcard_comes_last_and_gets_no_name_of_another_project() {
        let urls = [
            url("shop", "https://*.a.test"),
            url("shop", "https://own.a.test/api"),
            url("blog", "http://other.a.test"),
        ];
        assert_eq!(
            describe(&urls, true),
            [
                "other.a.test * 404",
                r"own.a.test ^\/api(/|$) service",
                "*.a.test * service"
            ]
        );
    }

    #[test]
    fn all_urls_of_a_service_share_its_directives() {
        let mut state = State::default();
        let directives = serde_json::from_str(r#"{"routes": [{"group": "marker"}]}"#).unwrap();
        state.directives.insert("id".to_owned(), directives);
        let mut urls = ["https://a.test", "https://b.test"].map(|text| url("shop", text));
        for url in &mut urls {
            url.directives = Some("id".to_owned());
        }
        let config =
            crate::caddy::config::build(&state, &urls, 0, &mut Default::default()).unwrap();
        let counts = ["marker", "invoke"].map(|text| config.matches(text).count());
        assert_eq!(counts, [1, 2]);
    }

    #[test]
    fn each_of_many_host_names_is_found_in_few_steps() {
        let urls =
            Vec::from_iter((0..500).map(|number| url("shop", &format!("http://a{number}.test"))));
        let server = json!({"routes": Routes::new(&State::default(), &urls, false).list});
        for url in &urls {
            let (mut handler, mut steps) = (&server, 0);
            while let Some(routes) = handler["routes"].as_array()
                && routes
                    .iter()
                    .any(|route| route["match"][0]["host"].is_array())
            {
                let has_host = |route: &Value| {
                    let hosts = route["match"][0]["host"].as_array();
                    hosts.is_some_and(|all| all.contains(&json!(url.host)))
                };
                let index = routes.iter().position(has_host).unwrap();
                (handler, steps) = (last_handler(&routes[index]), steps + index + 1);
            }
            assert!(
                *handler == forwarding::to_service(url) && steps < 30,
                "{steps}"
            );
        }
    }
}
