//! Ports of the host that lead to a container.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::ingress::PublicPort;
use super::{PortParts, is_udp, parse_number};
use crate::{Error, ErrorKind, Result};

/// A port of the host that is forwarded to a container, written as `[IP:]HOST_PORT:CONTAINER_PORT[/udp]`.
///
/// Without an IP address, the port is open on all addresses of the host.
///
/// ```
/// use arpanet_core::runtime::PublishedPort;
/// let port: PublishedPort = "8080:80".parse()?;
/// assert_eq!((port.host_port(), port.container_port()), (8080, 80));
/// assert!("127.0.0.1:5353:53/udp".parse::<PublishedPort>()?.is_udp());
/// # Ok::<(), arpanet_core::Error>(())
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PublishedPort {
    host_ip: Option<IpAddr>,
    host_port: u16,
    container_port: u16,
    is_udp: bool,
}

impl PublishedPort {
    /// Returns the address of the host, or `None` for all its addresses.
    #[must_use]
    pub const fn host_ip(&self) -> Option<IpAddr> {
        self.host_ip
    }

    /// Returns the port of the host.
    #[must_use]
    pub const fn host_port(&self) -> u16 {
        self.host_port
    }

    /// Returns the port in the container.
    #[must_use]
    pub const fn container_port(&self) -> u16 {
        self.container_port
    }

    /// Whether the protocol is UDP, and not TCP.
    #[must_use]
    pub const fn is_udp(&self) -> bool {
        self.is_udp
    }

    /// Returns the port of the host with its protocol.
    #[must_use]
    pub const fn public(&self) -> PublicPort {
        match self.is_udp {
            true => PublicPort::udp(self.host_port),
            false => PublicPort::tcp(self.host_port),
        }
    }

    /// Whether both need the same port of a host.
    #[must_use]
    pub fn conflicts_with(&self, other: &Self) -> bool {
        let shares_an_address = match (self.host_ip, other.host_ip) {
            (Some(a), Some(b)) if a.is_ipv4() != b.is_ipv4() => false,
            (Some(a), Some(b)) => a == b || a.is_unspecified() || b.is_unspecified(),
            _ => true,
        };
        shares_an_address && (self.host_port, self.is_udp) == (other.host_port, other.is_udp)
    }
}

impl FromStr for PublishedPort {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let invalid = |reason: &str| {
            let message = format!("{text:?} is not a published port: {reason}");
            Error::new(ErrorKind::InvalidInput, message).with_hint(
                "write [IP:]HOST_PORT:CONTAINER_PORT[/udp], as in 8080:80 or 127.0.0.1:5353:53/udp",
            )
        };
        let parts = PortParts::split(text);
        let is_udp = is_udp(parts.protocol).map_err(invalid)?;
        let host_port = parts
            .host_port
            .ok_or_else(|| invalid("it needs a port of the host and a port of the container"))?;
        let host_ip = parts.host_ip.map(|ip| ip.trim_matches(['[', ']']).parse());
        Ok(Self {
            host_ip: host_ip
                .transpose()
                .map_err(|_| invalid("its first part is not an IP address"))?,
            host_port: parse_number(host_port).map_err(invalid)?,
            container_port: parse_number(parts.container_port).map_err(invalid)?,
            is_udp,
        })
    }
}

impl fmt::Display for PublishedPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host_ip {
            Some(ip) => write!(f, "{}", SocketAddr::new(ip, self.host_port))?,
            None => write!(f, "{}", self.host_port)?,
        }
        let protocol = if self.is_udp { "/udp" } else { "" };
        write!(f, ":{}{protocol}", self.container_port)
    }
}

impl TryFrom<String> for PublishedPort {
    type Error = Error;

    fn try_from(text: String) -> Result<Self> {
        text.parse()
    }
}

impl From<PublishedPort> for String {
    fn from(port: PublishedPort) -> Self {
        port.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port(text: &str) -> PublishedPort {
        text.parse().unwrap()
    }

    #[test]
    fn parses_the_syntax_of_docker() {
        for text in ["8080:80", "127.0.0.1:53:5353/udp", "[::1]:8080:80"] {
            assert_eq!(serde_json::to_value(port(text)).unwrap(), text);
        }
        assert_eq!(port("8080:80/TCP"), port("8080:80"));
        for (text, reason) in [
            ("80", "a port of the host"),
            ("0:80", "from 1 to 65535"),
            ("80:65536", "from 1 to 65535"),
            ("80-81:80-81", "one number"),
            ("127.0.0.1::80", "one number"),
            ("localhost:80:80", "IP address"),
            ("80:80/sctp", "tcp or udp"),
        ] {
            let error = text.parse::<PublishedPort>().unwrap_err();
            assert!(error.to_string().contains(reason), "{error}");
        }
    }

    #[test]
    fn conflicts_on_the_same_address_port_and_protocol() {
        for (other, expected) in [
            ("80:2", true),
            ("0.0.0.0:80:1", true),
            ("127.0.0.1:80:1", true),
            ("127.0.0.2:80:1", false),
            ("[::]:80:1", false),
            ("80:1/udp", false),
            ("81:1", false),
        ] {
            let conflicts = port("127.0.0.1:80:1").conflicts_with(&port(other));
            assert_eq!(conflicts, expected, "{other}");
        }
    }
}
