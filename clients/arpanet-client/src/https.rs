//! The URLs of services, their certificates, and the settings of HTTPS. Times are seconds since 1970.

use std::collections::BTreeMap;

use arpanet_core::application::ServiceUrl;
use serde::{Deserialize, Serialize};

/// The state of HTTPS in a cluster. It has no secrets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct HttpsStatus {
    /// The settings, with their defaults.
    pub settings: HttpsSettings,
    /// All URLs, sorted by host name and path.
    pub urls: Vec<UrlStatus>,
    /// The certificates that users have added, also unused ones.
    pub own_certificates: Vec<CertificateStatus>,
    /// Why the proxy does not run as it should, or lacks its current configuration.
    pub proxy_errors: Vec<HttpsError>,
}

/// The settings of HTTPS. In a change, a missing field keeps its value, and an empty one restores its default.
#[derive(derive_more::Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct HttpsSettings {
    /// The address at which the issuer can contact the operator. Let's Encrypt sends no mail about certificates that expire.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub email: Option<String>,
    /// The URL of the issuer's ACME directory. The default is that of Let's Encrypt.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub issuer: Option<String>,
    /// Root certificates in PEM for the connection to the issuer, in addition to those of the host.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub issuer_root: Option<String>,
    /// The image of the proxy. It needs the program `caddy` of version 2.11.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// The load balancers whose `X-Forwarded-*` headers the proxy passes on, as addresses or subnets with commas between them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trusted_proxies: Option<String>,
    /// lego's code of the DNS provider for the challenge DNS-01, such as `cloudflare`. By default, the cluster uses only HTTP-01.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dns: Option<String>,
    /// The variables that lego needs for the DNS provider. A change replaces all. No response and no `Debug` output has them.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[debug(skip)]
    pub dns_variables: Option<BTreeMap<String, String>>,
    /// The image for the challenge DNS-01. It needs `sh`, and the program `lego` of version 4.35.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dns_image: Option<String>,
}

/// A URL with its certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct UrlStatus {
    /// The URL and its service.
    #[serde(flatten)]
    pub route: ServiceUrl,
    /// The certificate that the proxy presents. `None` for `http`, and until the first order has succeeded.
    pub certificate: Option<CertificateStatus>,
    /// Why the last order of its certificate has failed, or why none is possible. A successful order clears it.
    pub order_error: Option<HttpsError>,
    /// The time of the next order after an error. A change of the host name's addresses can bring it forward.
    pub next_order: Option<u64>,
    /// Whether the proxy refuses its requests, because this node lacks its directives for Caddy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_directives: bool,
    /// Whether its responses have mostly had a status from 500 to 599 for a minute, although its service runs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_server_errors: bool,
}

impl From<ServiceUrl> for UrlStatus {
    fn from(route: ServiceUrl) -> Self {
        Self {
            route,
            certificate: None,
            order_error: None,
            next_order: None,
            lacks_directives: false,
            has_server_errors: false,
        }
    }
}

/// A certificate without its key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Constructor)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct CertificateStatus {
    /// Its host names. One can be a wildcard, such as `*.example.com`.
    pub names: Vec<String>,
    /// The end of its validity, in seconds since 1970.
    pub expires: u64,
    /// Whether it is valid.
    pub validity: Validity,
    /// Whether a user has added it. The cluster does not renew such a certificate.
    pub is_own: bool,
}

/// How close a certificate is to its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Validity {
    /// It has less than a sixth of its lifetime left, and at most 21 days.
    Expiring,
    /// Clients reject it.
    Expired,
    /// It needs no attention.
    #[serde(other)]
    Valid,
}

/// A failure that the cluster keeps retrying.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Constructor)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct HttpsError {
    /// One sentence, without a capital letter and a period.
    pub message: String,
    /// The next step.
    pub hint: String,
}

/// A certificate that a user adds. `Debug` output hides its key.
#[derive(
    derive_more::Debug, Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Constructor,
)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct OwnCertificate {
    /// The certificate in PEM, followed by its intermediate certificates.
    #[debug(skip)]
    pub chain: String,
    /// Its private key in PEM, without a password.
    #[debug(skip)]
    pub key: String,
}
