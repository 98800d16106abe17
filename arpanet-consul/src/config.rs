//! Settings of the connection to Consul.

use std::path::{Path, PathBuf};
use std::time::Duration;

use arpanet_core::Result;
use derive_setters::Setters;
use secrecy::{ExposeSecret, SecretString};
use serde::{Deserialize, Serialize, Serializer};

use crate::error::invalid_input;

/// Consul's maximum for the wait of a blocking query
/// (<https://developer.hashicorp.com/consul/api-docs/features/blocking>).
const MAX_WAIT_MS: u32 = 600_000;

/// Consistency mode of reads (<https://developer.hashicorp.com/consul/api-docs/features/consistency>).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Consistency {
    /// The leader responds while its lease is valid. An isolated leader can return old data for a moment.
    #[default]
    Default,
    /// The leader first confirms its leadership with a quorum. Data is never stale, at the cost of one round trip.
    Consistent,
    /// Any server responds, with or without a leader.
    Stale,
}

/// An ACL token. It is hidden in `Debug` output, and erased when dropped.
#[derive(derive_more::Debug, Clone, Deserialize)]
#[debug("AclToken(secret)")]
#[serde(transparent)]
pub struct AclToken(SecretString);

impl AclToken {
    /// Creates a token from its text, Consul's SecretID.
    #[must_use]
    pub fn new(text: impl Into<String>) -> Self {
        Self(SecretString::from(text.into()))
    }

    /// Returns the token's text. Never log or print it.
    #[must_use]
    pub fn expose(&self) -> &str {
        self.0.expose_secret()
    }
}

impl PartialEq for AclToken {
    fn eq(&self, other: &Self) -> bool {
        self.expose() == other.expose()
    }
}

impl Eq for AclToken {}

/// Writes the token as plain text, so the configuration file must be kept secret.
impl Serialize for AclToken {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.expose())
    }
}

/// TLS settings for `https` addresses. Files are in PEM format.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, Setters)]
#[setters(generate = false, strip_option)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct TlsConfig {
    /// Trusted authorities for Consul's certificate. Required, because system authorities are not trusted.
    pub ca: Option<PathBuf>,
    /// This node's certificate, if Consul requires one (`verify_incoming`). Needs `key`.
    pub certificate: Option<PathBuf>,
    /// Private key of the certificate.
    pub key: Option<PathBuf>,
    /// DNS name in Consul's certificate if it differs from the address, for example `server.dc1.consul`.
    #[setters(generate, into)]
    pub server_name: Option<String>,
}

impl TlsConfig {
    /// Sets the trusted authorities.
    #[must_use]
    pub fn ca(mut self, file: impl AsRef<Path>) -> Self {
        self.ca = Some(file.as_ref().to_owned());
        self
    }

    /// Sets this node's certificate and its private key.
    #[must_use]
    pub fn certificate(mut self, file: impl AsRef<Path>, key: impl AsRef<Path>) -> Self {
        self.certificate = Some(file.as_ref().to_owned());
        self.key = Some(key.as_ref().to_owned());
        self
    }
}

/// Connection to a Consul agent. Durations are in milliseconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Setters)]
#[setters(generate = false, strip_option)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct ConsulConfig {
    /// Address of this node's agent: `http://IP:PORT`, `https://IP:PORT` or `unix:/PATH`.
    #[setters(generate, into)]
    pub address: String,
    /// Expected datacenter of the agent. `None` accepts any.
    #[setters(generate, into)]
    pub datacenter: Option<String>,
    /// ACL token. `None` uses Consul's anonymous token.
    #[setters(generate)]
    pub token: Option<AclToken>,
    /// TLS settings for `https` addresses.
    #[setters(generate)]
    pub tls: TlsConfig,
    /// Consistency of lookups, services, members and watches. While there is no leader, reads with `default` fall back
    /// to `stale`, and reads with `consistent` fail.
    pub consistency: Consistency,
    /// Whether Serf's health check (`serfHealth`) suspends a node's instances and marks the member as down. Disable it
    /// if another backend detects failures: Consul can take a minute to accept a node again after a partition.
    pub node_health: bool,
    /// Whether lists and watches of all services include the service `consul`, with Consul's own servers.
    pub lists_servers: bool,
    /// Consistency of the key-value store. `stale` is rejected, because it violates the store's contract.
    pub kv_consistency: Consistency,
    /// Time limit of a request. It should exceed Consul's `rpc_hold_timeout` (7 s), the time that Consul waits for a
    /// new leader.
    pub request_timeout_ms: u32,
    /// Maximum wait of a blocking query, up to 10 minutes.
    pub wait_ms: u32,
    /// Services that are watched by a blocking query each. Further services are polled once per second. Consul
    /// accepts 200 connections per address (`limits.http_max_conns_per_client`).
    pub watch_connections: u32,
    /// Time limit until the catalog shows a change: a start, a registration or its removal.
    pub sync_timeout_ms: u32,
    /// TTL of the node's heartbeat. Without one for this time, Consul removes the node's instances from lookups and
    /// DNS. Heartbeats are sent three times per TTL to the local agent, and are not written to the Raft log.
    pub heartbeat_ttl_ms: u32,
    /// Time for which registrations of an earlier process stay, so that they can be registered again.
    pub cleanup_delay_ms: u32,
    /// Time before others can acquire a lock whose holder's session has ended. 0 is safe with fencing tokens. Consul's
    /// default of 15,000 is for holders without them.
    pub lock_delay_ms: u32,
    /// Whether a session ends early when Consul considers its node failed.
    pub sessions_follow_node: bool,
}

impl Default for ConsulConfig {
    fn default() -> Self {
        Self {
            address: "http://127.0.0.1:8500".to_owned(),
            datacenter: None,
            token: None,
            tls: TlsConfig::default(),
            consistency: Consistency::Default,
            node_health: true,
            lists_servers: false,
            kv_consistency: Consistency::Consistent,
            request_timeout_ms: 10_000,
            wait_ms: 60_000,
            watch_connections: 64,
            sync_timeout_ms: 10_000,
            heartbeat_ttl_ms: 10_000,
            cleanup_delay_ms: 2_000,
            lock_delay_ms: 0,
            sessions_follow_node: true,
        }
    }
}

impl ConsulConfig {
    /// Sets the consistency of catalog reads.
    #[must_use]
    pub const fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = consistency;
        self
    }

    /// Sets whether Serf's health check affects instances and members.
    #[must_use]
    pub const fn node_health(mut self, node_health: bool) -> Self {
        self.node_health = node_health;
        self
    }

    /// Checks the settings for conflicts.
    ///
    /// # Errors
    /// [`InvalidInput`](arpanet_core::ErrorKind::InvalidInput) names the setting.
    pub fn validate(&self) -> Result<()> {
        let invalid = |message: &str| Err(invalid_input(message));
        if self.kv_consistency == Consistency::Stale {
            return invalid(
                "kv_consistency can't be stale: reads must return all completed writes",
            );
        }
        if self.request_timeout_ms == 0 || self.sync_timeout_ms == 0 {
            return invalid("request_timeout_ms and sync_timeout_ms must be above 0");
        }
        if !(1_000..=MAX_WAIT_MS).contains(&self.wait_ms) {
            return invalid("wait_ms must be from 1,000 to 600,000");
        }
        if self.heartbeat_ttl_ms < 1_000 {
            return invalid("heartbeat_ttl_ms must be at least 1,000");
        }
        if self.tls.certificate.is_some() != self.tls.key.is_some() {
            return invalid("tls.certificate and tls.key must be set together");
        }
        Ok(())
    }
}

pub(crate) const fn ms(setting: u32) -> Duration {
    Duration::from_millis(setting as u64)
}

#[cfg(test)]
mod tests {
    use arpanet_core::ErrorKind;

    use super::*;

    #[test]
    fn redacts_the_token() {
        let config = ConsulConfig::default().token(AclToken::new("b1gs33cr3t"));
        assert!(!format!("{config:?}").contains("b1gs33cr3t"));
        assert_eq!(config.token.as_ref().unwrap().expose(), "b1gs33cr3t");
    }

    #[test]
    fn rejects_unknown_settings_and_modes() {
        let read = serde_json::from_str::<ConsulConfig>;
        let config = read(r#"{"consistency":"stale","token":"t","tls":{"ca":"/ca.pem"}}"#).unwrap();
        assert_eq!(config.consistency, Consistency::Stale);
        assert_eq!(config.tls.ca.as_deref(), Some(Path::new("/ca.pem")));
        assert!(read(r#"{"adress":"http://127.0.0.1:8500"}"#).is_err());
        assert!(read(r#"{"consistency":"eventual"}"#).is_err());
    }

    #[test]
    fn names_invalid_settings() {
        assert!(ConsulConfig::default().validate().is_ok());
        for (config, named) in [
            (r#"{"kv_consistency":"stale"}"#, "kv_consistency"),
            (r#"{"wait_ms":900000}"#, "wait_ms"),
            (r#"{"heartbeat_ttl_ms":10}"#, "heartbeat_ttl_ms"),
            (r#"{"tls":{"key":"/key.pem"}}"#, "tls.key"),
        ] {
            let config: ConsulConfig = serde_json::from_str(config).unwrap();
            let error = config.validate().unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidInput);
            assert!(error.to_string().contains(named), "{error}");
        }
    }
}
