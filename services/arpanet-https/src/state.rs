//! What HTTPS keeps among the cluster's secrets, and which certificate a host name gets.

use std::collections::BTreeMap;
use std::time::SystemTime;

use arpanet_client::https::{HttpsError, HttpsSettings};
use arpanet_secrets::Secrets;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::certificate::Certificate;
use crate::schedule::Attempts;
use crate::settings;

pub(crate) const SETTINGS: &str = "https/settings";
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
/// Followed by their id.
pub(crate) const DIRECTIVES: &str = "https/directives/";
/// Followed by the node whose replicas lack their configuration, or by [`SERVICE_ERROR`].
pub(crate) const ERRORS: &str = "https/errors/";
pub(crate) const SERVICE_ERROR: &str = "service";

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

/// Valid directives in Caddy's JSON.
#[derive(derive_more::Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[debug("Directives")]
pub(crate) struct Directives {
    pub(crate) routes: Vec<Value>,
    /// The routes of `handle_errors`, or `null`.
    pub(crate) errors: Value,
    /// The last time at which a URL had them, to within a day.
    pub(crate) used_at: u64,
}

impl Directives {
    pub(crate) fn used_now(&self) -> Self {
        Self {
            used_at: now(),
            ..self.clone()
        }
    }
}

/// All values at one moment.
#[derive(derive_more::Debug, Default)]
pub(crate) struct State {
    pub(crate) settings: HttpsSettings,
    #[debug(skip)]
    pub(crate) account_key: Option<String>,
    pub(crate) expected_since: Option<u64>,
    pub(crate) issued: BTreeMap<String, Certificate>,
    pub(crate) attempts: BTreeMap<String, Attempts>,
    pub(crate) advice: BTreeMap<String, Advice>,
    pub(crate) own: BTreeMap<String, Certificate>,
    pub(crate) directives: BTreeMap<String, Directives>,
    pub(crate) errors: BTreeMap<String, HttpsError>,
}

impl State {
    pub(crate) fn read(secrets: &Secrets) -> Self {
        Self {
            settings: secrets.get(SETTINGS).unwrap_or_default(),
            account_key: secrets.get(ACCOUNT_KEY),
            expected_since: secrets.get(EXPECTED_SINCE),
            issued: secrets.list(ISSUED),
            attempts: secrets.list(ATTEMPTS),
            advice: secrets.list(ADVICE),
            own: secrets.list(OWN),
            directives: secrets.list(DIRECTIVES),
            errors: secrets.list(ERRORS),
        }
    }

    /// Returns the certificate that the proxy presents: a valid one before an expired one, and then a user's before an issued one.
    pub(crate) fn certificate(&self, host: &str, now: u64) -> Option<&Certificate> {
        let own = self
            .own
            .values()
            .filter(|certificate| certificate.covers(host));
        own.chain(self.issued.get(host)).max_by_key(|certificate| {
            let is_valid = now <= certificate.not_after;
            (
                is_valid,
                is_valid && certificate.issuer.is_none(),
                certificate.not_after,
            )
        })
    }

    /// Returns the advice for the present certificate of a host name.
    pub(crate) fn advice(&self, host: &str) -> Option<Advice> {
        let (advice, certificate) = self.advice.get(host).zip(self.issued.get(host))?;
        (advice.not_after == certificate.not_after).then_some(*advice)
    }

    /// Whether the cluster must order a certificate for a host name.
    pub(crate) fn needs_order(&self, host: &str, now: u64) -> bool {
        let Some(certificate) = self.certificate(host, now) else {
            return true;
        };
        let Some(issuer) = &certificate.issuer else {
            return now > certificate.not_after;
        };
        let advised = self.advice(host).and_then(|advice| advice.renewal_time);
        let planned = certificate.renewal_time();
        issuer != settings::issuer(&self.settings)
            || now >= advised.map_or(planned, |time| time.min(planned))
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
