//! Describes the URLs and their certificates for users. Without I/O.

use std::collections::BTreeSet;

use arpanet_client::https::{HttpsError, HttpsStatus, UrlStatus};
use arpanet_core::application::ServiceUrl;
use arpanet_core::{Error, NodeAddr};

use crate::certificate::Certificate;
use crate::settings;
use crate::state::State;
use crate::wildcards::{is_wildcard, name_to_order};

pub(crate) const NO_PROVIDER: &str = "a wildcard needs a DNS challenge, and no DNS provider is set";
pub(crate) const PROVIDER_HINT: &str = "run `arpanet2 https set --dns PROVIDER --env-file FILE`, or add your own certificate with `arpanet2 https add`";

/// Returns the way out for a stored certificate that Caddy refuses.
pub(crate) fn refusal_hint(certificate: &Certificate) -> String {
    match (&certificate.issuer, certificate.names.first()) {
        (None, Some(name)) => {
            let name = Error::sanitize(name);
            format!("remove it with `arpanet2 https rm '{name}'`, and get a new one")
        }
        _ => "choose another issuer or another image with `arpanet2 https set`".to_owned(),
    }
}

fn describe_refusal(certificate: &Certificate) -> Option<HttpsError> {
    let cause = certificate.refusal.as_ref()?;
    let names = Error::sanitize(&certificate.names.join(", "));
    let message = format!(
        "the proxy does not use the certificate for {names}, because Caddy refuses it: {cause}"
    );
    Some(HttpsError::new(message, refusal_hint(certificate)))
}

/// Iterates over the URLs that wait for their first certificate, and whose order has not failed.
pub(crate) fn awaiting_certificates<'a>(
    state: &'a State,
    urls: &'a [ServiceUrl],
    now: u64,
) -> impl Iterator<Item = &'a ServiceUrl> {
    let secure = urls.iter().filter(|url| url.is_secure());
    let hosts = BTreeSet::from_iter(secure.clone().map(|url| url.host.as_str()));
    secure.filter(move |url| {
        let attempts = || (state.attempts).get(&name_to_order(state, &hosts, &url.host, now));
        state.certificate(&url.host, now).is_none()
            && state.needs_order(&url.host, now)
            && (state.dns.provider.is_some() || !is_wildcard(&url.host))
            && attempts().is_none_or(|it| it.error.is_none())
    })
}

pub(crate) fn describe(
    state: &State,
    urls: &[ServiceUrl],
    live_nodes: &[NodeAddr],
    now: u64,
) -> HttpsStatus {
    let secure = urls.iter().filter(|url| url.is_secure());
    let hosts = BTreeSet::from_iter(secure.map(|url| url.host.as_str()));
    // A node that is down cannot clear its error.
    let is_current = |source: &str| {
        !urls.is_empty()
            && source
                .parse()
                .map_or(true, |node| live_nodes.contains(&node))
    };
    let failing = state
        .failing_urls
        .iter()
        .filter(|(node, _)| is_current(node));
    let failing = BTreeSet::from_iter(failing.flat_map(|(_, urls)| urls));
    let describe_url = |url: &ServiceUrl| {
        let mut status = UrlStatus::from(url.clone());
        // A service that does not run has its own problem, unless a command has stopped it.
        status.has_server_errors = failing.contains(&url.url) && url.running > 0 && !url.is_paused;
        status.lacks_directives =
            (url.directives.iter()).any(|id| !state.directives.contains_key(id));
        if url.is_secure() {
            status.certificate = state.certificate(&url.host, now).map(|it| it.status(now));
        }
        if !url.is_secure() || !state.needs_order(&url.host, now) {
            return status;
        }
        let attempts = (state.attempts).get(&name_to_order(state, &hosts, &url.host, now));
        if is_wildcard(&url.host) && state.dns.provider.is_none() {
            status.order_error = Some(HttpsError::new(NO_PROVIDER.into(), PROVIDER_HINT.into()));
        } else if let Some(failed) = attempts.filter(|it| it.error.is_some()) {
            status.order_error.clone_from(&failed.error);
            status.next_order = Some(failed.next_order().max(now));
        }
        status
    };
    let errors = state.errors.iter().filter(|(source, _)| is_current(source));
    let mut status = HttpsStatus::default();
    status.settings = settings::with_defaults(&state.settings, &state.dns);
    status.urls = urls.iter().map(describe_url).collect();
    status.own_certificates = state.own.values().map(|it| it.status(now)).collect();
    status.proxy_errors = errors.map(|(_, error)| error.clone()).collect();
    let is_needed = |it: &&Certificate| hosts.iter().any(|host| it.covers(host));
    let refused = state.all_certificates().filter(|it| it.refusal.is_some());
    (status.proxy_errors).extend(refused.filter(is_needed).filter_map(describe_refusal));
    status
}
