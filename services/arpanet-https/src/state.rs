//! What HTTPS keeps among the cluster's secrets, and which certificate a host name gets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::SystemTime;

use arpanet_client::https::{HttpsError, HttpsSettings};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::certificate::{Certificate, fingerprint};
use crate::schedule::Attempts;
use crate::settings::{self, DnsSettings};
use crate::wildcards;

/// The start of all keys.
pub(crate) const PREFIX: &str = "https/";
pub(crate) const SETTINGS: &str = "https/settings";
/// The DNS provider has a key of its own, because a node of 0.1.6 drops unknown fields when it changes the settings.
pub(crate) const DNS: &str = "https/dns";
/// The key of the ACME account, as PKCS #8 in hexadecimal digits. It exists from the first URL on.
pub(crate) const ACCOUNT_KEY: &str = "https/account-key";
/// The time at which a node has started the proxy for a URL that no container has yet.
pub(crate) const EXPECTED_SINCE: &str = "https/expected-since";
/// These prefixes are followed by a host name.
pub(crate) const ISSUED: &str = "https/issued/";
pub(crate) const ATTEMPTS: &str = "https/attempts/";
pub(crate) const ADVICE: &str = "https/advice/";
/// Followed by the names of the certificate, with commas between them.
pub(crate) const OWN: &str = "https/own/";
/// Followed by the [`fingerprint`] of a certificate that the proxy's image does not load.
pub(crate) const REFUSALS: &str = "https/refusals/";
/// Followed by their id.
pub(crate) const DIRECTIVES: &str = "https/directives/";
/// Followed by the node whose replicas lack their configuration, or by [`SERVICE_ERROR`].
pub(crate) const ERRORS: &str = "https/errors/";
pub(crate) const SERVICE_ERROR: &str = "service";
/// Followed by the node that sees these URLs respond mostly with server errors.
pub(crate) const FAILING_URLS: &str = "https/failing-urls/";

/// An issuer would probably repeat a certificate that Caddy has refused, so the next order waits this long.
const PAUSE_AFTER_REFUSAL: u64 = 2 * 24 * 60 * 60;

/// Returns the seconds since 1970.
pub(crate) fn now() -> u64 {
    SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_secs()
}

/// The issuer's renewal information for a certificate (RFC 9773).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Advice {
    /// Identifies the certificate.
    pub(crate) not_after: u64,
    /// `None` if the issuer gives no advice.
    pub(crate) renewal_time: Option<u64>,
    pub(crate) next_check: u64,
}

/// Valid directives in Caddy's JSON. They can take megabytes, so they borrow the text of the secrets.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Directives<'a> {
    /// The last time at which a URL had them, to within a day.
    #[serde(default)]
    pub(crate) used_at: u64,
    #[serde(borrow)]
    pub(crate) routes: Vec<&'a RawValue>,
    /// An object with the routes of `handle_errors`.
    #[serde(default)]
    pub(crate) errors: Value,
}

impl<'a> Directives<'a> {
    pub(crate) fn parse(stored: &'a RawValue) -> Option<Self> {
        serde_json::from_str(stored.get()).ok()
    }
}

/// All values at one moment.
#[derive(derive_more::Debug, Clone, Default)]
pub(crate) struct State {
    pub(crate) settings: HttpsSettings,
    pub(crate) dns: DnsSettings,
    #[debug(skip)]
    pub(crate) account_key: Option<String>,
    pub(crate) expected_since: Option<u64>,
    pub(crate) issued: BTreeMap<String, Certificate>,
    pub(crate) attempts: BTreeMap<String, Attempts>,
    pub(crate) advice: BTreeMap<String, Advice>,
    pub(crate) own: BTreeMap<String, Certificate>,
    pub(crate) refusals: BTreeMap<String, String>,
    /// The text of [`Directives`].
    #[debug(skip)]
    pub(crate) directives: BTreeMap<String, Arc<RawValue>>,
    pub(crate) errors: BTreeMap<String, HttpsError>,
    pub(crate) failing_urls: BTreeMap<String, BTreeSet<String>>,
}

/// Returns `None` for a deleted value, and for one of another type.
fn parse<T: DeserializeOwned>(value: &RawValue) -> Option<T> {
    serde_json::from_str::<Option<T>>(value.get()).ok()?
}

fn set<T>(values: &mut BTreeMap<String, T>, name: &str, value: Option<T>) {
    match value {
        Some(value) => values.insert(name.to_owned(), value),
        None => values.remove(name),
    };
}

impl State {
    /// Applies the new values of some secrets.
    pub(crate) fn update(&mut self, values: Vec<(String, Arc<RawValue>)>) {
        let had_refusals = !self.refusals.is_empty();
        for (key, value) in values {
            let end_of_prefix = key.match_indices('/').nth(1).map(|(index, _)| index + 1);
            let (prefix, name) = key.split_at(end_of_prefix.unwrap_or(key.len()));
            match prefix {
                SETTINGS => self.settings = parse(&value).unwrap_or_default(),
                DNS => self.dns = parse(&value).unwrap_or_default(),
                ACCOUNT_KEY => self.account_key = parse(&value),
                EXPECTED_SINCE => self.expected_since = parse(&value),
                ISSUED => set(&mut self.issued, name, parse(&value)),
                ATTEMPTS => set(&mut self.attempts, name, parse(&value)),
                ADVICE => set(&mut self.advice, name, parse(&value)),
                OWN => set(&mut self.own, name, parse(&value)),
                REFUSALS => set(&mut self.refusals, name, parse(&value)),
                ERRORS => set(&mut self.errors, name, parse(&value)),
                FAILING_URLS => set(&mut self.failing_urls, name, parse(&value)),
                DIRECTIVES => {
                    let exists = value.get() != RawValue::NULL.get();
                    set(&mut self.directives, name, exists.then_some(value));
                }
                _ => {}
            }
        }
        if had_refusals || !self.refusals.is_empty() {
            for certificate in self.own.values_mut().chain(self.issued.values_mut()) {
                certificate.refusal = self.refusals.get(&fingerprint(&certificate.chain)).cloned();
            }
        }
    }

    /// Returns the next time at which a certificate becomes due for its renewal, or for a new advice.
    pub(crate) fn next_deadline(&self, now: u64) -> Option<u64> {
        let ends = self.own.values().map(|it| it.not_after.saturating_add(1));
        let renewals = self.issued.values().map(Certificate::renewal_time);
        let advised = (self.advice.values()).flat_map(|it| [it.renewal_time, Some(it.next_check)]);
        let times = ends.chain(renewals).chain(advised.flatten());
        times.filter(|time| *time > now).min()
    }

    /// Iterates over the added certificates, and then over the issued ones.
    pub(crate) fn all_certificates(&self) -> impl Iterator<Item = &Certificate> {
        self.own.values().chain(self.issued.values())
    }

    /// Iterates over the certificates that the proxy could present for a host name.
    fn candidates(&self, host: &str) -> impl Iterator<Item = &Certificate> {
        let own = self.own.values().filter(move |it| it.covers(host));
        let wildcard = wildcards::above(host).and_then(|name| self.issued.get(&name));
        let all = own.chain(self.issued.get(host)).chain(wildcard);
        all.filter(|it| it.refusal.is_none())
    }

    pub(crate) fn is_of_present_issuer(&self, certificate: &Certificate) -> bool {
        certificate.issuer.as_deref() == Some(settings::issuer(&self.settings))
    }

    /// Returns the certificate that the proxy presents: a valid one before an expired one, and then a user's before an issued one.
    pub(crate) fn certificate(&self, host: &str, now: u64) -> Option<&Certificate> {
        self.candidates(host).max_by_key(|certificate| {
            let is_valid = now <= certificate.not_after;
            (
                is_valid,
                is_valid && certificate.issuer.is_none(),
                self.is_of_present_issuer(certificate),
                certificate.not_after,
            )
        })
    }

    /// Returns the advice for the present certificate of a host name.
    pub(crate) fn advice(&self, host: &str) -> Option<Advice> {
        let (advice, certificate) = self.advice.get(host).zip(self.issued.get(host))?;
        (advice.not_after == certificate.not_after).then_some(*advice)
    }

    /// Whether a host name lacks a certificate, or all of its certificates are due for renewal.
    pub(crate) fn needs_order(&self, host: &str, now: u64) -> bool {
        let is_fresh = |certificate: &Certificate| {
            if certificate.issuer.is_none() {
                return now <= certificate.not_after;
            }
            let advice = (certificate.names.iter()).find_map(|name| self.advice(name));
            self.is_of_present_issuer(certificate)
                && now < certificate.renewal_time()
                && advice
                    .and_then(|it| it.renewal_time)
                    .is_none_or(|time| now < time)
        };
        let was_just_refused = self.issued.get(host).is_some_and(|it| {
            it.refusal.is_some()
                && self.is_of_present_issuer(it)
                && now < it.not_before + PAUSE_AFTER_REFUSAL
        });
        !was_just_refused && !self.candidates(host).any(is_fresh)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificate::tests::{DAY, certificate};

    const HOST: &str = "shop.a.test";

    fn with_issued() -> State {
        let mut state = State::default();
        assert!(state.needs_order(HOST, 0));
        let issued = certificate(&[HOST], [0, 90], Some(settings::issuer(&state.settings)));
        state.issued.insert(HOST.to_owned(), issued);
        state
    }

    #[test]
    fn renews_by_the_lifetime_by_the_issuers_advice_and_for_another_issuer() {
        let mut state = with_issued();
        assert_eq!(
            [59, 60].map(|day| state.needs_order(HOST, day * DAY)),
            [false, true]
        );
        for (not_after, is_due) in [(90 * DAY, true), (80 * DAY, false)] {
            let advice = Advice {
                not_after,
                renewal_time: Some(DAY),
                next_check: 0,
            };
            state.advice.insert(HOST.to_owned(), advice);
            assert_eq!(state.needs_order(HOST, DAY), is_due);
        }
        state.settings.issuer = Some("https://ca.test/".to_owned());
        assert!(state.needs_order(HOST, 0) && state.certificate(HOST, 0).is_some());
    }

    #[test]
    fn an_update_changes_only_its_keys_and_the_refusals_of_certificates() {
        let (mut state, own) = (with_issued(), certificate(&["b.test"], [0, 70], None));
        let update = |state: &mut State, key: String, value: Value| {
            let value = serde_json::value::to_raw_value(&value).unwrap();
            state.update(vec![(key, value.into())]);
            [HOST, "b.test"].map(|host| state.certificate(host, 0).is_some())
        };
        let refusal = format!("{REFUSALS}{}", fingerprint(&own.chain));
        let (own_key, own) = (format!("{OWN}b.test"), serde_json::to_value(own).unwrap());
        update(&mut state, refusal.clone(), "cause".into());
        assert_eq!(update(&mut state, own_key, own), [true, false]);
        assert_eq!(update(&mut state, refusal, Value::Null), [true, true]);
        let deadlines = [0, 60, 71].map(|day| state.next_deadline(day * DAY));
        assert_eq!(deadlines, [Some(60 * DAY), Some(70 * DAY + 1), None]);
        let issued_key = format!("{ISSUED}{HOST}");
        assert_eq!(update(&mut state, issued_key, Value::Null), [false, true]);
    }

    #[test]
    fn a_certificate_that_caddy_has_refused_is_not_used_and_causes_no_flood_of_orders() {
        let mut state = with_issued();
        let mut own = certificate(&[HOST], [0, 70], None);
        own.refusal = Some(String::new());
        state.own.insert(String::new(), own);
        assert!(state.certificate(HOST, 0).unwrap().issuer.is_some());
        state.issued.get_mut(HOST).unwrap().refusal = Some(String::new());
        assert!(state.certificate(HOST, 0).is_none());
        assert_eq!(
            [1, 2].map(|day| state.needs_order(HOST, day * DAY)),
            [false, true]
        );
    }

    #[test]
    fn a_users_certificate_has_priority_until_it_expires() {
        let mut state = with_issued();
        state
            .own
            .insert(String::new(), certificate(&["*.a.test"], [0, 70], None));
        let at = |day| {
            (
                state.certificate(HOST, day * DAY).unwrap().issuer.is_none(),
                state.needs_order(HOST, day * DAY),
            )
        };
        assert_eq!([at(65), at(71)], [(true, false), (false, true)]);
        assert!(state.certificate("a.test", 0).is_none());
    }
}
