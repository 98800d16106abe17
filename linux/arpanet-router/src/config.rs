//! Configuration of the router, independent of the packet transport.

use std::net::IpAddr;
use std::path::PathBuf;

use arpanet_core::AppNet;
use arpanet_core::addr::UNDERLAY_PORT;
use derive_setters::Setters;
use serde::{Deserialize, Serialize};

/// Configuration of a host's router.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Setters)]
#[setters(generate = false)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct RouterConfig {
    /// File that records all changes to the host, so that they can be undone.
    pub undo_log: PathBuf,
    /// Where the router's network namespace is pinned. Default: `/run/arpanet2/router`.
    #[serde(default = "pin")]
    #[setters(generate, into)]
    pub pin: PathBuf,
    /// Port on the underlay for join connections (TCP) and for gossip or the tunnel (UDP). Packets from it never take the
    /// overlay. Default: 51820.
    #[serde(default = "port")]
    pub port: u16,
    /// Another UDP port whose packets never take the overlay, for a tunnel that cannot share `port`.
    #[serde(default)]
    pub tunnel_port: Option<u16>,
    /// Application networks that must not overlap with the host's own addresses and routes. Preflight checks them.
    #[serde(default)]
    #[setters(generate)]
    pub networks: Vec<AppNet>,
    /// DNS servers of the host. Preflight checks them, and the overlay never claims their addresses.
    #[serde(default)]
    #[setters(generate)]
    pub resolvers: Vec<IpAddr>,
    /// Whether all users of the host can reach the cluster's Docker and Consul APIs. By default, only root can.
    #[serde(default)]
    pub unprivileged_api_access: bool,
    /// Whether preflight accepts address conflicts, as it should for a node that resumes. The host's own routes win then.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub accepts_conflicts: bool,
}

/// Under `/run`, because a namespace does not survive a reboot.
fn pin() -> PathBuf {
    PathBuf::from("/run/arpanet2/router")
}

const fn port() -> u16 {
    UNDERLAY_PORT
}

impl RouterConfig {
    /// Creates a configuration with default values. `undo_log` is the file that records changes to the host.
    #[must_use]
    pub fn new(undo_log: impl Into<PathBuf>) -> Self {
        Self {
            undo_log: undo_log.into(),
            pin: pin(),
            port: port(),
            tunnel_port: None,
            networks: Vec::new(),
            resolvers: Vec::new(),
            unprivileged_api_access: false,
            accepts_conflicts: false,
        }
    }

    /// Sets the port on the underlay.
    #[must_use]
    pub const fn port(mut self, port: u16) -> Self {
        self.port = port;
        self
    }

    /// Allows all users of the host to reach the cluster's Docker and Consul APIs.
    #[must_use]
    pub const fn unprivileged_api_access(mut self, allowed: bool) -> Self {
        self.unprivileged_api_access = allowed;
        self
    }

    /// Sets whether preflight accepts address conflicts.
    #[must_use]
    pub const fn accepts_conflicts(mut self, accepts: bool) -> Self {
        self.accepts_conflicts = accepts;
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn applies_defaults_and_rejects_unknown_fields() {
        let read = |text: &str| serde_json::from_str::<RouterConfig>(text);
        assert_eq!(
            read(r#"{"undo_log": "/l"}"#).unwrap(),
            RouterConfig::new("/l")
        );
        assert!(read(r#"{"undo_log": "/l", "prot": 1}"#).is_err());
    }
}
