//! What Caddy's configuration depends on. A comparison of two inputs costs far less than building a configuration. Without I/O.

use std::collections::BTreeMap;
use std::sync::Arc;

use arpanet_core::Result;
use arpanet_core::application::ServiceUrl;

use super::config;
use super::listener_ids::ListenerIds;
use crate::state::State;

#[derive(Debug)]
pub(super) struct Input {
    state: Arc<State>,
    /// Without the fields that a deploy changes.
    urls: Vec<ServiceUrl>,
    now: u64,
}

impl Input {
    pub(super) fn new(state: Arc<State>, urls: &[ServiceUrl], now: u64) -> Self {
        let mut urls = urls.to_vec();
        for url in &mut urls {
            (url.port, url.running, url.rivals, url.missing_upstreams) = Default::default();
        }
        Self { state, urls, now }
    }

    pub(super) fn build(&self, ids: &mut ListenerIds) -> Result<String> {
        config::build(&self.state, &self.urls, self.now, ids)
    }

    /// Whether both inputs give the same configuration.
    pub(super) fn is_same_as(&self, earlier: &Self) -> bool {
        let directives =
            |input: &Self| Vec::from_iter(input.state.directives.values().map(Arc::as_ptr));
        self.has_same_base(earlier)
            && self.urls == earlier.urls
            && self.state.issued == earlier.state.issued
            && directives(self) == directives(earlier)
    }

    /// Whether it keeps all earlier URLs and settings, so that only new URLs and issued certificates wait for its load.
    pub(super) fn only_adds_to(&self, earlier: &Self) -> bool {
        let present = BTreeMap::from_iter(self.urls.iter().map(|url| (&url.url, url)));
        self.has_same_base(earlier)
            && (earlier.urls.iter()).all(|url| present.get(&url.url) == Some(&url))
    }

    fn has_same_base(&self, earlier: &Self) -> bool {
        let (state, other) = (&self.state, &earlier.state);
        let mut ends = state.all_certificates().map(|it| it.not_after);
        state.settings == other.settings
            && state.account_key == other.account_key
            && state.own == other.own
            && ends.all(|end| (self.now <= end) == (earlier.now <= end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::caddy::routes::tests::url;
    use crate::certificate::tests::{DAY, certificate};

    #[test]
    fn distinguishes_deploys_and_orders_from_additions_and_from_changes_that_cannot_wait() {
        let issued = |host: &str| (host.to_owned(), certificate(&[host], [0, 90], Some("")));
        let mut state = State::default();
        state.issued.extend([issued("a.test")]);
        let urls = vec![url("shop", "https://a.test")];
        let earlier = Input::new(Arc::new(state.clone()), &urls, 0);
        let compare = |now, change: &dyn Fn(&mut State, &mut Vec<ServiceUrl>)| {
            let (mut state, mut urls) = (state.clone(), urls.clone());
            change(&mut state, &mut urls);
            let input = Input::new(Arc::new(state), &urls, now);
            (input.is_same_as(&earlier), input.only_adds_to(&earlier))
        };
        let same = [
            compare(DAY, &|_, urls| urls[0].running = 3),
            compare(0, &|state, _| state.attempts.extend([Default::default()])),
        ];
        assert_eq!(same, [(true, true); 2]);
        let directives = || (String::new(), serde_json::from_str("{}").unwrap());
        let added = [
            compare(0, &|_, urls| urls.push(url("blog", "https://b.test"))),
            compare(0, &|state, _| state.issued.extend([issued("b.test")])),
            compare(0, &|state, _| state.directives.extend([directives()])),
        ];
        assert_eq!(added, [(false, true); 3]);
        let changed = [
            compare(91 * DAY, &|_, _| {}),
            compare(0, &|_, urls| urls.clear()),
            compare(0, &|_, urls| urls[0].is_paused = true),
            compare(0, &|_, urls| urls[0].directives = Some(String::new())),
            compare(0, &|state, _| state.account_key = Some(String::new())),
            compare(0, &|state, _| state.own.extend([issued("a.test")])),
            compare(0, &|state, _| {
                state.settings.trusted_proxies = Some(String::new())
            }),
        ];
        assert_eq!(changed, [(false, false); 7]);
    }
}
