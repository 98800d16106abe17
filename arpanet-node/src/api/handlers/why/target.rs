//! The receiver of a connection, as users type it.

use std::net::Ipv6Addr;

use arpanet_core::{Error, ErrorKind, Result};

/// The ports of URLs without one.
const DEFAULT_PORTS: [(&[&str], u16); 9] = [
    (&["http", "ws"], 80),
    (&["https", "wss"], 443),
    (&["ssh"], 22),
    (&["mysql", "mariadb"], 3306),
    (&["nats"], 4222),
    (&["postgres", "postgresql"], 5432),
    (&["amqp"], 5672),
    (&["redis", "rediss"], 6379),
    (&["mongodb"], 27017),
];
const FORMS_HINT: &str = "valid forms are web, web:80, dns:53/udp, 10.1.0.5:80 and http://web/";

#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub(super) enum Port {
    #[display("TCP port {_0}")]
    Tcp(u16),
    #[display("UDP port {_0}")]
    Udp(u16),
}

/// A name or an address, and a port.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Target<'a> {
    pub(super) host: &'a str,
    pub(super) port: Option<Port>,
}

impl<'a> Target<'a> {
    /// Parses `[SCHEME://][USER@]HOST[:PORT][/PATH]`. Without a scheme, the path `udp` selects UDP, as in Docker.
    pub(super) fn parse(text: &'a str) -> Result<Self> {
        let invalid =
            |message: String| Error::new(ErrorKind::InvalidInput, message).with_hint(FORMS_HINT);
        let (scheme, location) = match text.trim().split_once("://") {
            Some((scheme, location)) => (Some(scheme.to_ascii_lowercase()), location),
            None => (None, text.trim()),
        };
        let (authority, path) = location
            .split_once(['/', '?', '#'])
            .unwrap_or((location, ""));
        let endpoint = authority.rsplit('@').next().unwrap_or(authority);
        reject_ipv6(endpoint)?;
        let (host, number) = match (endpoint.split_once(':'), scheme.as_deref()) {
            (Some((host, port)), _) => {
                let number = port.parse().ok().filter(|number| *number != 0);
                let error = || invalid(format!("{port:?} is not a port from 1 to 65535"));
                (host, Some(number.ok_or_else(error)?))
            }
            (None, Some(scheme)) => {
                let known = DEFAULT_PORTS.iter().find(|(all, _)| all.contains(&scheme));
                let error = || invalid(format!("a URL with the scheme {scheme:?} needs a port"));
                (endpoint, Some(known.ok_or_else(error)?.1))
            }
            (None, None) => (endpoint, None),
        };
        let is_valid = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        if host.is_empty() || host.len() > 254 || !host.chars().all(is_valid) {
            return Err(invalid(format!("{host:?} is not a name or an address")));
        }
        let is_udp = scheme
            .as_deref()
            .unwrap_or(path)
            .eq_ignore_ascii_case("udp");
        let port = number.map(if is_udp { Port::Udp } else { Port::Tcp });
        Ok(Self { host, port })
    }
}

pub(super) fn reject_ipv6(text: &str) -> Result<()> {
    if text.parse::<Ipv6Addr>().is_err() && !text.starts_with('[') {
        return Ok(());
    }
    let message = format!("{text} is an IPv6 address, and the overlay has only IPv4 addresses");
    Err(Error::new(ErrorKind::InvalidInput, message)
        .with_hint("to check the connection to a host, use the address of its node, such as 0.2"))
}

#[cfg(test)]
mod tests {
    use super::Port::{Tcp, Udp};
    use super::*;

    #[test]
    fn parses_ports_and_urls() {
        for (text, host, port) in [
            ("web", "web", None),
            ("10.1.0.5/16", "10.1.0.5", None),
            ("0.2:22", "0.2", Some(Tcp(22))),
            ("my_db:5432/tcp", "my_db", Some(Tcp(5432))),
            ("dns:53/UDP", "dns", Some(Udp(53))),
            ("udp://dns:53", "dns", Some(Udp(53))),
            ("web:81/index.html", "web", Some(Tcp(81))),
            ("HTTP://web/udp", "web", Some(Tcp(80))),
            ("https://example.com?to=a:1", "example.com", Some(Tcp(443))),
            ("postgres://app:se@cret@db/shop", "db", Some(Tcp(5432))),
        ] {
            assert_eq!(Target::parse(text).unwrap(), Target { host, port });
        }
    }

    #[test]
    fn names_the_invalid_part() {
        for (text, expected) in [
            ("web:0", "\"0\" is not a port"),
            ("web:65536", "\"65536\" is not a port"),
            ("web:http", "\"http\" is not a port"),
            (":80", "\"\" is not a name"),
            ("a b", "\"a b\" is not a name"),
            ("grpc://web", "needs a port"),
            ("http://[::1]:80/", "IPv6"),
        ] {
            let error = Target::parse(text).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidInput);
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
