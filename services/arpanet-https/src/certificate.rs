//! A certificate with its key, and when it must be renewed. Times are seconds since 1970. Without I/O.

use std::sync::Arc;

use arpanet_client::https::{CertificateStatus, Validity};
use arpanet_core::Result;
use arpanet_util::http::tls_provider;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::sign::CertifiedKey;
use tokio_rustls::rustls::{self, InconsistentKeys};
use x509_parser::extensions::GeneralName;

use crate::error::invalid;

const MAX_PEM_BYTES: usize = 64 << 10;
/// An operator needs no earlier warning, however long a certificate lives.
const MAX_WARNING_SECONDS: u64 = 21 * 24 * 60 * 60;

#[derive(derive_more::Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Certificate {
    /// In lower case, and sorted.
    pub(crate) names: Vec<String>,
    pub(crate) not_before: u64,
    pub(crate) not_after: u64,
    /// In PEM.
    #[debug(skip)]
    pub(crate) chain: Arc<str>,
    /// In PEM.
    #[debug(skip)]
    pub(crate) key: Arc<str>,
    /// The directory from which the cluster has ordered it. `None` if a user has added it.
    pub(crate) issuer: Option<String>,
    /// The cause for which Caddy has refused it. The cluster stores that under a [key of its own](crate::state::REFUSALS).
    #[serde(skip)]
    pub(crate) refusal: Option<String>,
}

pub(crate) fn fingerprint(chain: &str) -> String {
    hex::encode(Sha256::digest(chain))
}

pub(crate) fn to_pem(label: &str, der: &[u8]) -> String {
    let lines = der
        .chunks(48)
        .map(|line| BASE64_STANDARD.encode(line) + "\n");
    format!(
        "-----BEGIN {label}-----\n{}-----END {label}-----\n",
        String::from_iter(lines)
    )
}

/// Returns a text without what editors and terminals add to PEM: a byte order mark, indentation and other line breaks.
fn clean(text: &str) -> String {
    let lines = text.split(['\r', '\n', '\u{feff}']);
    String::from_iter(lines.map(|line| format!("{}\n", line.trim())))
}

/// Returns the certificates in a text as plain PEM, and in DER. `subject` starts the message of an error.
pub(crate) fn read_chain(
    text: &str,
    subject: &str,
) -> Result<(String, Vec<CertificateDer<'static>>)> {
    if text.len() > MAX_PEM_BYTES {
        return Err(invalid(
            format!("{subject} exceeds 64 KiB"),
            "use a file with only the certificates that you need",
        ));
    }
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(clean(text).as_bytes()).collect();
    match chain {
        Ok(chain) if !chain.is_empty() => Ok((
            chain.iter().map(|der| to_pem("CERTIFICATE", der)).collect(),
            chain,
        )),
        _ => Err(invalid(
            format!("{subject} is not in PEM"),
            match text.contains("PRIVATE KEY") {
                true => {
                    "that is a key; name the certificate's file first, and then that of its key"
                }
                false => "use a file with the line -----BEGIN CERTIFICATE-----",
            },
        )),
    }
}

impl Certificate {
    /// Reads a chain and its key in PEM. It accepts only certificates that can sign.
    ///
    /// # Errors
    /// [`InvalidInput`](arpanet_core::ErrorKind::InvalidInput) if one of them is invalid, or they do not belong together.
    pub(crate) fn parse(chain: &str, key: &str, issuer: Option<&str>) -> Result<Self> {
        let (chain, certificates) = read_chain(chain, "the certificate")?;
        let key = PrivateKeyDer::from_pem_slice(clean(key).as_bytes()).map_err(|_| {
            if key.contains("ENCRYPTED") {
                return invalid("the key has a password", "remove it with openssl pkey -in KEY -out NEW_KEY");
            }
            let hint = "after the certificate, name a PEM file with a line such as -----BEGIN PRIVATE KEY-----";
            invalid("the certificate's key is missing", hint)
        })?;
        let damaged = || invalid("the certificate is damaged", "download it again");
        let parsed = certificates
            .iter()
            .map(|der| x509_parser::parse_x509_certificate(der).ok());
        let parsed = parsed.collect::<Option<Vec<_>>>().ok_or_else(damaged)?;
        let leaf = &parsed[0].1;
        let alternatives = leaf.subject_alternative_name().map_err(|_| damaged())?;
        let names = alternatives.iter().flat_map(|all| &all.value.general_names);
        let mut names = Vec::from_iter(names.filter_map(|name| match name {
            GeneralName::DNSName(name) => Some(name.to_lowercase()),
            _ => None,
        }));
        names.sort();
        names.dedup();
        if names.is_empty() {
            let hint = "put the server's certificate before those of its issuers; clients need its names in subjectAltName";
            return Err(invalid("the first certificate has no host name", hint));
        }
        match CertifiedKey::from_der(certificates.clone(), key.clone_key(), &tls_provider()) {
            Ok(_) => {}
            Err(rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch)) => {
                return Err(invalid(
                    "the key does not belong to the certificate",
                    "use the key with which you have requested it",
                ));
            }
            Err(error) => {
                let hint = "use RSA with 2048 to 4096 bits, P-256, P-384 or Ed25519";
                return Err(invalid(
                    format!("the certificate or its key is not supported: {error}"),
                    hint,
                ));
            }
        }
        let label = match key {
            PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
            PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
            _ => "PRIVATE KEY",
        };
        let validity = leaf.validity();
        let [not_before, not_after] = [validity.not_before, validity.not_after]
            .map(|time| time.timestamp().try_into().unwrap_or_default());
        Ok(Self {
            names,
            not_before,
            not_after,
            chain: chain.into(),
            key: to_pem(label, key.secret_der()).into(),
            issuer: issuer.map(str::to_owned),
            refusal: None,
        })
    }

    /// A wildcard stands for exactly one label.
    pub(crate) fn covers(&self, host: &str) -> bool {
        let parent = host.split_once('.').map(|(_, parent)| parent);
        let matches =
            |name: &String| name == host || (parent.is_some() && name.strip_prefix("*.") == parent);
        self.names.iter().any(matches)
    }

    const fn lifetime(&self) -> u64 {
        self.not_after.saturating_sub(self.not_before)
    }

    /// Returns the time after two thirds of its lifetime. Lifetimes shrink, so a fixed number of days would not do.
    pub(crate) const fn renewal_time(&self) -> u64 {
        self.not_after - self.lifetime() / 3
    }

    /// Returns the time before which no advice of the issuer causes a renewal.
    pub(crate) const fn earliest_renewal(&self) -> u64 {
        self.not_before + self.lifetime() / 200
    }

    pub(crate) fn validity(&self, now: u64) -> Validity {
        match self.not_after.checked_sub(now) {
            None => Validity::Expired,
            Some(remaining) if remaining < MAX_WARNING_SECONDS.min(self.lifetime() / 6) => {
                Validity::Expiring
            }
            Some(_) => Validity::Valid,
        }
    }

    pub(crate) fn status(&self, now: u64) -> CertificateStatus {
        CertificateStatus::new(
            self.names.clone(),
            self.not_after,
            self.validity(now),
            self.issuer.is_none(),
        )
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use rcgen::{CertificateParams, KeyPair};
    use time::OffsetDateTime;

    use super::*;

    pub(crate) const DAY: u64 = 24 * 60 * 60;

    /// Returns a chain and its key, which are valid from the first until the last of these days since 1970.
    fn generate(names: &[&str], days: [u64; 2]) -> (String, String) {
        let names = Vec::from_iter(names.iter().map(ToString::to_string));
        let mut params = CertificateParams::new(names).unwrap();
        let key = KeyPair::generate().unwrap();
        [params.not_before, params.not_after] =
            days.map(|day| OffsetDateTime::from_unix_timestamp((day * DAY) as i64).unwrap());
        params.use_authority_key_identifier_extension = true;
        (params.self_signed(&key).unwrap().pem(), key.serialize_pem())
    }

    pub(crate) fn certificate(names: &[&str], days: [u64; 2], issuer: Option<&str>) -> Certificate {
        let (chain, key) = generate(names, days);
        Certificate::parse(&chain, &key, issuer).unwrap()
    }

    #[test]
    fn reads_files_as_people_save_them() {
        let (chain, key) = generate(&["B.test", "*.a.test"], [10, 100]);
        let plain = Certificate::parse(&chain, &key, None).unwrap();
        assert_eq!(plain.names, ["*.a.test", "b.test"]);
        let combined = format!("\u{feff}{key}subject=a\n{chain}").replace('\n', "\r\n  ");
        assert_eq!(
            Certificate::parse(&combined, &combined, None).unwrap(),
            plain
        );
        assert!(!plain.chain.contains("KEY") && !format!("{plain:?}").contains("KEY"));
        let covered = [
            "b.test",
            "x.a.test",
            "a.test",
            "x.y.a.test",
            "xa.test",
            "test",
        ]
        .map(|host| plain.covers(host));
        assert_eq!(covered, [true, true, false, false, false, false]);
    }

    #[test]
    fn refuses_what_caddy_could_not_load() {
        let [(chain, key), (nameless, other_key)] =
            [&["a.test"][..], &[]].map(|names| generate(names, [10, 100]));
        for (chain, key, cause) in [
            (&key, &chain, "certificate is not in PEM"),
            (&chain, &chain, "key is missing"),
            (&chain, &other_key, "does not belong"),
            (&nameless, &other_key, "no host name"),
            (&to_pem("CERTIFICATE", b"text"), &key, "damaged"),
        ] {
            let error = Certificate::parse(chain, key, None).unwrap_err();
            assert!(error.to_string().contains(cause), "{error}");
        }
    }

    #[test]
    fn renewal_and_warning_follow_the_lifetime() {
        for (lifetime, renewal, last_valid) in [(90, 60, 75), (6, 4, 5), (390, 260, 369)] {
            let certificate = certificate(&["a.test"], [0, lifetime], None);
            assert_eq!(certificate.renewal_time(), renewal * DAY);
            let states = [last_valid * DAY, last_valid * DAY + 1, lifetime * DAY + 1]
                .map(|now| certificate.validity(now));
            assert_eq!(
                states,
                [Validity::Valid, Validity::Expiring, Validity::Expired]
            );
        }
    }
}
