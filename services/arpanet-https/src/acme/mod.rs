//! Orders a certificate by ACME (RFC 8555), and reads the issuer's advice on its renewal (RFC 9773).
//!
//! The proxy answers each HTTP-01 challenge from the [thumbprint](AccountKey::thumbprint) alone, so an order needs no step there.

mod client;
pub(crate) mod failure;
#[cfg(test)]
mod tests;

use std::time::Duration;

use arpanet_client::https::HttpsSettings;
use arpanet_core::{Error, ErrorKind, Result};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use instant_acme::{
    Account, AuthorizationStatus, CertificateIdentifier, ChallengeType, Identifier, Key, NewOrder,
    Order, OrderStatus, RetryPolicy,
};
use sha2::{Digest, Sha256};
use tokio::sync::Mutex;
use tokio::time::timeout;
use tokio_rustls::rustls::pki_types::PrivatePkcs8KeyDer;

use self::client::{Client, Pool};
use crate::certificate::{Certificate, read_chain, to_pem};
use crate::schedule::{Failure, ORDER_SECONDS};
use crate::settings;
use crate::state::{Advice, now};

/// The default first delay of 250 ms keeps the concurrent orders below the rate limits of Let's Encrypt. It sends no `Retry-After` during a validation.
const POLLING: RetryPolicy = RetryPolicy::new()
    .backoff(1.3)
    .timeout(Duration::from_secs(ORDER_SECONDS));
const HOUR: u64 = 60 * 60;
/// The pause after a request for advice has failed, or the issuer gives none.
const ADVICE_PAUSE: u64 = 6 * HOUR;

/// The key of the cluster's account, which is the same for each issuer.
#[derive(derive_more::Debug, Clone, PartialEq, Eq)]
#[debug("AccountKey")]
pub(crate) struct AccountKey(Vec<u8>);

impl AccountKey {
    /// Returns a new key in the form that the cluster stores.
    pub(crate) fn generate() -> Result<String> {
        let generated = Key::generate_pkcs8().map_err(|source| {
            Error::new(ErrorKind::Internal, "could not create a key").with_source(source)
        });
        Ok(hex::encode(generated?.1.secret_pkcs8_der()))
    }

    pub(crate) fn from_stored(text: &str) -> Option<Self> {
        hex::decode(text).ok().map(Self)
    }

    pub(crate) fn to_pem(&self) -> String {
        to_pem("PRIVATE KEY", &self.0)
    }

    /// Returns the thumbprint of RFC 7638. `instant-acme` provides it only after a request to the issuer.
    pub(crate) fn thumbprint(&self) -> Option<String> {
        let pair = rcgen::KeyPair::try_from(&self.0[..]).ok()?;
        // The public key is one byte for its format, and two coordinates.
        let (x, y) = pair.public_key_raw().get(1..)?.split_at_checked(32)?;
        let [x, y] = [x, y].map(|coordinate| BASE64_URL_SAFE_NO_PAD.encode(coordinate));
        let jwk = format!(r#"{{"crv":"P-256","kty":"EC","x":"{x}","y":"{y}"}}"#);
        Some(BASE64_URL_SAFE_NO_PAD.encode(Sha256::digest(jwk)))
    }
}

/// The cluster's account at an issuer.
#[derive(Debug)]
pub(crate) struct Issuer {
    settings: HttpsSettings,
    key: AccountKey,
    /// The account's URL, once this node has registered or found it.
    account_url: Mutex<Option<String>>,
    pool: Pool,
}

impl Issuer {
    pub(crate) fn new(settings: HttpsSettings, key: AccountKey) -> Self {
        let account_url = Mutex::default();
        Self {
            settings,
            key,
            account_url,
            pool: Pool::default(),
        }
    }

    pub(crate) fn has(&self, settings: &HttpsSettings, key: &AccountKey) -> bool {
        (&self.settings, &self.key) == (settings, key)
    }

    /// Orders a certificate for a host name. `earlier` is the one that it replaces. Cancellation abandons the order.
    pub(crate) async fn order(
        &self,
        host: &str,
        earlier: Option<&Certificate>,
    ) -> Result<Certificate, Failure> {
        let directory = settings::issuer(&self.settings);
        let client = self
            .pool
            .client(&self.settings)
            .await
            .map_err(|error| failure::of_client(&error))?;
        let earlier = earlier.filter(|it| it.issuer.as_deref() == Some(directory));
        let mut has_order = false;
        let steps = async {
            let account = self.account(&client).await?;
            let mut order = begin(&account, host, earlier.and_then(identifier)).await?;
            has_order = true;
            validate(&mut order).await?;
            let key = order.finalize().await?;
            // A certificate that is already signed needs no poll.
            if order.state().status == OrderStatus::Valid
                && let Some(chain) = order.certificate().await?
            {
                return Ok((chain, key));
            }
            Ok((order.poll_certificate(&POLLING).await?, key))
        };
        let result = timeout(Duration::from_secs(ORDER_SECONDS), steps).await;
        match result.unwrap_or(Err(instant_acme::Error::Timeout(None))) {
            Ok((chain, key)) => Certificate::parse(&chain, &key, Some(directory))
                .map_err(|error| failure::of_client(&error)),
            Err(error) => {
                // An issuer that has accepted the order still has the account.
                if !has_order && failure::can_concern_account(&error) {
                    *self.account_url.lock().await = None;
                }
                Err(failure::explain(&error, directory, client.retry_after()))
            }
        }
    }

    /// Returns when the issuer wants a certificate to be renewed. Before it revokes certificates, it advises an earlier time.
    pub(crate) async fn advice(&self, certificate: &Certificate) -> Advice {
        let answer = async {
            let account = self
                .account(&self.pool.client(&self.settings).await.ok()?)
                .await
                .ok()?;
            account.renewal_info(&identifier(certificate)?).await.ok()
        };
        let answer = answer.await;
        let renewal_time = answer.as_ref().and_then(|(info, _)| {
            let window = &info.suggested_window;
            u64::try_from(
                window
                    .start
                    .unix_timestamp()
                    .midpoint(window.end.unix_timestamp()),
            )
            .ok()
        });
        let pause = answer.map_or(ADVICE_PAUSE, |(_, pause)| {
            pause.as_secs().clamp(HOUR, 24 * HOUR)
        });
        Advice {
            not_after: certificate.not_after,
            renewal_time,
            next_check: now() + pause,
        }
    }

    /// Registering a known key returns its account. Concurrent orders take turns, so that the first registration happens once.
    async fn account(&self, client: &Client) -> Result<Account, instant_acme::Error> {
        let builder = Account::builder_with_http(Box::new(client.clone()));
        let directory = settings::issuer(&self.settings).to_owned();
        let der = PrivatePkcs8KeyDer::from(self.key.0.clone());
        let mut known = self.account_url.lock().await;
        if let Some(url) = known.clone() {
            drop(known);
            return builder.from_parts(url, der, directory).await;
        }
        let key = (Key::from_pkcs8_der(der.clone_key())?, der.into());
        let (account, _) = builder.create_from_key(key, directory).await?;
        if let Some(email) = &self.settings.email {
            account
                .update_contacts(&[&format!("mailto:{email}")])
                .await?;
        }
        *known = Some(account.id().to_owned());
        Ok(account)
    }
}

fn identifier(certificate: &Certificate) -> Option<CertificateIdentifier<'static>> {
    let (_, chain) = read_chain(&certificate.chain, "").ok()?;
    Some(
        CertificateIdentifier::try_from(chain.first()?)
            .ok()?
            .into_owned(),
    )
}

/// An order that names its predecessor is exempt from Let's Encrypt's limits. An issuer can lack that feature, or refuse a second such order.
async fn begin(
    account: &Account,
    host: &str,
    earlier: Option<CertificateIdentifier<'static>>,
) -> Result<Order, instant_acme::Error> {
    let names = [Identifier::Dns(host.to_owned())];
    if let Some(earlier) = earlier {
        match account
            .new_order(&NewOrder::new(&names).replaces(earlier))
            .await
        {
            Err(instant_acme::Error::Api(problem)) if failure::is_rate_limit(&problem) => {
                return Err(problem.into());
            }
            Err(_) => {}
            order => return order,
        }
    }
    account.new_order(&NewOrder::new(&names)).await
}

/// Returns when the order is ready, or else the cause that its challenge reports.
async fn validate(order: &mut Order) -> Result<(), instant_acme::Error> {
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization?;
        if authorization.status == AuthorizationStatus::Pending {
            let challenge = authorization.challenge(ChallengeType::Http01);
            challenge
                .ok_or(instant_acme::Error::Unsupported("the challenge HTTP-01"))?
                .set_ready()
                .await?;
        }
    }
    let error = match order.poll_ready(&POLLING).await {
        Ok(OrderStatus::Ready) => return Ok(()),
        Ok(_) => "the issuer has rejected the order without a reason".into(),
        Err(error) => error,
    };
    if let Some(Ok(mut authorization)) = order.authorizations().next().await
        && let Ok(state) = authorization.refresh().await
        && let Some(problem) = state.challenges.iter().find_map(|it| it.error.clone())
    {
        return Err(problem.into());
    }
    Err(error)
}
