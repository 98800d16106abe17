//! The URLs in the label `arpanet.url`, in a normal form.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use ::url::Host;
use arpanet_core::ingress::UrlBinding;
use arpanet_core::label;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::{Deserialize, Serialize};

use crate::docker::Labels;
use crate::error::{Error, Result};

/// The URLs of one container fit into a record.
const MAX_LIST_BYTES: usize = 4_000;
const MAX_HOST_BYTES: usize = 253;
const MAX_HOST_LABEL_BYTES: usize = 63;
/// The characters that the normal form of a path encodes.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~')
    .remove(b'@');
const EXAMPLE: &str =
    "write a URL such as https://shop.example.com or https://shop.example.com/api";

/// A URL in ASCII, with the host name in lower case, and without a slash at its end. Two spellings of one URL are equal.
#[derive(
    Debug, Clone, PartialEq, Eq, PartialOrd, Ord, derive_more::Display, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct Url(String);

impl Url {
    fn parts(&self) -> (&str, &str) {
        let rest = self.0.split_once("://").unwrap_or_default().1;
        rest.split_at(rest.find('/').unwrap_or(rest.len()))
    }

    pub fn host(&self) -> &str {
        self.parts().0
    }

    /// Returns its directory without percent-encoding, or an empty text.
    pub fn path(&self) -> Cow<'_, str> {
        percent_decode_str(self.parts().1).decode_utf8_lossy()
    }

    /// Whether it uses HTTPS.
    pub fn is_secure(&self) -> bool {
        self.0.starts_with("https://")
    }

    /// Whether its host name begins with `*.`.
    pub fn is_wildcard(&self) -> bool {
        self.host().starts_with('*')
    }

    /// Same as [`with_ports`](Self::with_ports), without the ports.
    pub(crate) fn all_of(labels: Labels<'_>) -> Result<BTreeSet<Self>> {
        Ok(Self::with_ports(labels)?.into_keys().collect())
    }

    /// Reads the label [`label::URL`], and those with a port in their name.
    ///
    /// # Errors
    /// [`Fault::Invalid`](crate::error::Fault::Invalid) for an invalid URL, and for too many.
    pub(crate) fn with_ports(labels: Labels<'_>) -> Result<BTreeMap<Self, Option<u16>>> {
        // In YAML's braces, a comma outside of quotes ends the value, and the next URL becomes a label.
        let mut names = labels.0.as_object().into_iter().flat_map(|all| all.keys());
        let is_url = |name: &String| name.starts_with("https://") || name.starts_with("http://");
        if labels.requests_url() && names.any(is_url) {
            let message = format!(
                "a URL after a comma has become a label of its own, beside {}",
                label::URL
            );
            return Err(Error::invalid(message).with_hint("put the whole list in quotes"));
        }
        let is_separator = |letter: char| letter == ',' || letter.is_whitespace();
        let mut urls = BTreeMap::<Self, _>::new();
        let mut bytes = 0;
        for (name, port) in labels.by_port(label::URL) {
            // A list of YAML or JSON in a text has brackets and quotes.
            let items = labels.get(name).split(is_separator);
            let items = items.map(|item| item.trim_matches(['"', '\'', '[', ']']));
            for item in items.filter(|item| !item.is_empty()) {
                let url: Self = item.parse()?;
                match urls.insert(url.clone(), port) {
                    None => bytes += url.0.len(),
                    Some(other) if other == port => {}
                    Some(_) => {
                        let message = format!("the URL {url} is listed for two ports");
                        return Err(Error::invalid(message)
                            .with_hint("give each port a host name or a path of its own"));
                    }
                }
                if urls.len() > UrlBinding::MAX_URLS || bytes > MAX_LIST_BYTES {
                    let limit = UrlBinding::MAX_URLS;
                    let message = format!(
                        "a service can have at most {limit} URLs, with {MAX_LIST_BYTES} characters in all"
                    );
                    return Err(Error::invalid(message)
                        .with_hint("use a wildcard, or divide them among several services"));
                }
            }
        }
        Ok(urls)
    }
}

impl FromStr for Url {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        normalize(text).map(Self).map_err(|(cause, hint)| {
            let shown = String::from_iter(text.chars().take(100));
            // The text before an @ can be a password.
            let shown = shown.rsplit('@').next().unwrap_or_default();
            Error::invalid(format!(
                "{shown:?} is not a valid URL of a service: {cause}"
            ))
            .with_hint(hint)
        })
    }
}

/// Returns the normal form of a URL, or why it is invalid and a hint.
fn normalize(text: &str) -> Result<String, (&'static str, &'static str)> {
    let scheme = text.split_once("://").unwrap_or_default().0.to_lowercase();
    if !["http", "https"].contains(&&*scheme) {
        return Err(("it must begin with https:// or http://", EXAMPLE));
    } else if text.replacen("://*.", "", 1).contains('*') {
        let hint = "write a wildcard as in https://*.example.com; a path such as /api already covers all below it";
        return Err(("a star can only be the first part of its host name", hint));
    }
    let parsed =
        ::url::Url::parse(text).map_err(|_| ("its host name or port is invalid", EXAMPLE))?;
    if !parsed.username().is_empty() || parsed.password().is_some() {
        let hint = "for a password, use basic_auth in the label arpanet.caddy";
        return Err(("it has a user name", hint));
    } else if parsed.port().is_some() {
        let hint = "remove the port; a label such as arpanet.url.8000 names that of the container";
        return Err(("the proxy serves only the ports 80 and 443", hint));
    } else if parsed.query().is_some() || parsed.fragment().is_some() {
        return Err((
            "it has a query or a fragment",
            "remove ? or # and all after it",
        ));
    }
    let host = match parsed.host() {
        Some(Host::Domain(name)) => name.strip_suffix('.').unwrap_or(name).to_owned(),
        Some(Host::Ipv4(ip)) if scheme == "http" => ip.to_string(),
        _ => {
            let hint = "use a host name, or http:// with an IPv4 address";
            return Err(("its host is an IP address", hint));
        }
    };
    let is_label = |part: &str| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        (1..=MAX_HOST_LABEL_BYTES).contains(&part.len())
            && part.bytes().all(is_allowed)
            && part.trim_matches('-') == part
    };
    let parent = host.strip_prefix("*.").unwrap_or(&host);
    if host.len() > MAX_HOST_BYTES || !parent.split('.').all(is_label) {
        return Err(("its host name is invalid", EXAMPLE));
    }
    // Caddy compares decoded paths, and reads braces as placeholders.
    let path = percent_decode_str(parsed.path()).decode_utf8();
    let is_plain = |path: &Cow<'_, str>| {
        !path.contains(|letter: char| letter.is_control() || "{}\\".contains(letter))
            && !path.split('/').any(|part| [".", ".."].contains(&part))
    };
    let path = path.ok().filter(is_plain);
    let path = path.ok_or(("its path has a brace or another special character", EXAMPLE))?;
    let segments = path.split('/').filter(|segment| !segment.is_empty());
    let path = String::from_iter(segments.map(|segment| format!("/{segment}")));
    Ok(format!(
        "{scheme}://{host}{}",
        utf8_percent_encode(&path, ENCODED)
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(value: &str) -> Result<String> {
        let urls = Url::all_of(Labels(&json!({label::URL: value})))?;
        Ok(Vec::from_iter(urls.iter().map(Url::to_string)).join(" "))
    }

    #[test]
    fn reads_urls_as_people_type_them() {
        for (value, expected) in [
            (" HTTPS://Shop.Example.COM./ ", "https://shop.example.com"),
            ("https://a.test:443//Api//v1/", "https://a.test/Api/v1"),
            (
                "https://BÜCHER.example/über",
                "https://xn--bcher-kva.example/%C3%BCber",
            ),
            (
                "https://xn--bcher-kva.example/%c3%bcber",
                "https://xn--bcher-kva.example/%C3%BCber",
            ),
            ("http://192.168.8.120", "http://192.168.8.120"),
            (
                "https://b.test,\r\n  http://a.test https://B.test/\n",
                "http://a.test https://b.test",
            ),
            (
                r#"["https://a.test", 'https://b.test']"#,
                "https://a.test https://b.test",
            ),
            ("https://*.Bücher.test/", "https://*.xn--bcher-kva.test"),
            ("", ""),
        ] {
            assert_eq!(read(value).unwrap(), expected, "{value}");
        }
        let url: Url = "https://a.test/%C3%BCber/x".parse().unwrap();
        assert_eq!((url.host(), &*url.path()), ("a.test", "/über/x"));
    }

    #[test]
    fn refuses_a_list_that_yaml_has_split() {
        let split = json!({label::URL: "https://a.test", "https://b.test": ""});
        assert!(
            Url::all_of(Labels(&split))
                .unwrap_err()
                .message
                .contains("label of its own")
        );
    }

    #[test]
    fn refuses_what_the_proxy_cannot_serve_or_would_interpret() {
        let many = String::from_iter((0..101).map(|number| format!("https://a{number}.test ")));
        let long = format!("https://a.test/{}", "a".repeat(MAX_LIST_BYTES));
        for (value, cause) in [
            ("shop.example.com", "must begin with"),
            ("ftp://a.test", "must begin with"),
            ("https://", "host name or port"),
            ("https://*a.test", "a star can only"),
            ("https://a.*.test", "a star can only"),
            ("https://*.*.test", "a star can only"),
            ("https://a.test/api/*", "a star can only"),
            ("https://*.", "host name is invalid"),
            ("https://a.test:8443", "80 and 443"),
            ("https://bob:Apples@a.test", "user name"),
            ("https://a.test/?x=1", "query"),
            ("https://192.168.8.120", "IP address"),
            ("https://a..test", "host name is invalid"),
            ("https://{env.HOME}", "host name is invalid"),
            ("https://a.test/{file./etc/passwd}", "brace"),
            ("https://a.test/%7Benv.HOME%7D", "brace"),
            ("https://a.test/a%2F..%2Fb", "special character"),
            (&many, "at most 100"),
            (&long, "4000 characters"),
        ] {
            let message = read(value).unwrap_err().message;
            assert!(
                message.contains(cause) && !message.contains("Apples"),
                "{value}: {message}"
            );
        }
    }
}
