//! Decides which requests get a response.

use std::net::IpAddr;

use axum::http::uri::Authority;
use axum::http::{HeaderMap, header};
use subtle::ConstantTimeEq;

/// The token and the host names of one server.
#[derive(Clone, derive_more::Debug)]
pub(crate) struct Access {
    #[debug(skip)]
    token: String,
    listening_at: IpAddr,
}

impl Access {
    pub(crate) fn new(listening_at: IpAddr) -> Self {
        Self {
            token: hex::encode(rand::random::<[u8; 16]>()),
            listening_at: listening_at.to_canonical(),
        }
    }

    pub(crate) fn token(&self) -> &str {
        &self.token
    }

    /// Whether a request has the token. It is no cookie, because browsers send those to all ports of a host.
    pub(crate) fn has_token(&self, headers: &HeaderMap) -> bool {
        let value = headers.get(header::AUTHORIZATION);
        let token = value.and_then(|value| value.as_bytes().strip_prefix(b"Bearer "));
        token.is_some_and(|token| token.ct_eq(self.token.as_bytes()).into())
    }

    /// Whether a connection comes from this host, as one through `ssh -L` does. No network has then carried its data unencrypted.
    pub(crate) fn is_local(&self, peer: IpAddr) -> bool {
        let peer = peer.to_canonical();
        peer.is_loopback() || peer == self.listening_at
    }

    /// Whether `Host` is `localhost` or an IP address. Another site could point any other name to this server.
    ///
    /// Any port is accepted, because a tunnel can change it. NAT can change an address other than loopback.
    pub(crate) fn accepts_host(&self, headers: &HeaderMap) -> bool {
        let value = headers.get(header::HOST);
        let authority = value.and_then(|value| Authority::try_from(value.as_bytes()).ok());
        authority.is_some_and(|authority| {
            let host = authority.host();
            match host.trim_matches(['[', ']']).parse::<IpAddr>() {
                Ok(ip) => ip.to_canonical().is_loopback() || !self.listening_at.is_loopback(),
                Err(_) => host.eq_ignore_ascii_case("localhost"),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_only_hosts_that_no_other_site_controls() {
        let accepts = |listening_at: &str, host: &str| {
            let headers = HeaderMap::from_iter([(header::HOST, host.parse().unwrap())]);
            Access::new(listening_at.parse().unwrap()).accepts_host(&headers)
        };
        for host in ["127.0.0.1:9521", "127.0.0.1", "LocalHost:8000", "[::1]:1"] {
            assert!(
                accepts("127.0.0.1", host) && accepts("0.0.0.0", host),
                "{host}"
            );
        }
        for host in [
            "",
            "example.com",
            "localhost.example.com",
            "127.0.0.1.example.com:9521",
            "127.0.0.1@example.com",
        ] {
            assert!(
                !accepts("127.0.0.1", host) && !accepts("0.0.0.0", host),
                "{host}"
            );
        }
        assert!(!accepts("::1", "192.0.2.1:9521") && accepts("10.0.5.2", "192.0.2.1:9521"));
    }
}
