//! Typed client of Consul's HTTP API.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use arpanet_core::{ErrorKind, Result};
use bytes::Bytes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, PercentEncode, utf8_percent_encode};
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};

use crate::config::ConsulConfig;
use crate::error::{invalid_response, no_leader_error};
use crate::query::{QueryOptions, QueryResult};
use crate::translate::{CONSUL_SERVICE, is_reserved, is_serf_check};
use crate::transport::{ApiRequest, HttpTransport};
use crate::wire::{
    AgentSelf, CatalogService, ConsulCheckStatus, ConsulSession, KvPair, NewService, SerfMember,
    ServiceEntry,
};

/// Characters that are percent-encoded in a path segment (RFC 3986, 2.3).
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

fn encode_segment(text: &str) -> PercentEncode<'_> {
    utf8_percent_encode(text, RESERVED)
}

fn key_path(key: &str) -> String {
    const RESERVED_IN_KEYS: &AsciiSet = &RESERVED.remove(b'/');
    format!("/v1/kv/{}", utf8_percent_encode(key, RESERVED_IN_KEYS))
}

/// Client of a Consul agent. Transactions are in [`transaction`](crate::transaction).
#[derive(Debug, Clone)]
pub(crate) struct ConsulClient {
    pub(crate) http: HttpTransport,
    /// Whether Serf's health check of a node affects its instances.
    pub(crate) node_health: bool,
    lists_servers: bool,
}

impl ConsulClient {
    pub(crate) fn new(config: &ConsulConfig) -> Result<Self> {
        Ok(Self {
            http: HttpTransport::new(config)?,
            node_health: config.node_health,
            lists_servers: config.lists_servers,
        })
    }

    // === local agent ===

    pub(crate) async fn agent_self(&self) -> Result<AgentSelf> {
        Ok(self.http.get("/v1/agent/self").fetch().await?.value)
    }

    /// Whether the agent knows a leader. A server responds from its own state, without delay.
    pub(crate) async fn has_leader(&self) -> Result<bool> {
        let request = self.http.get("/v1/status/leader").bypass_limit();
        Ok(!request.fetch::<String>().await?.value.is_empty())
    }

    /// Counts the servers that vote in Raft. Works without a leader.
    pub(crate) async fn voters(&self) -> Result<usize> {
        let request = self
            .http
            .get("/v1/operator/raft/configuration")
            .param("stale", "");
        let raft: serde_json::Value = request.fetch().await?.value;
        Ok(raft["Servers"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(|server| server["Voter"] == true)
            .count())
    }

    pub(crate) async fn serf_members(&self) -> Result<Vec<SerfMember>> {
        Ok(self.http.get("/v1/agent/members").fetch().await?.value)
    }

    pub(crate) async fn local_services(&self) -> Result<BTreeMap<String, CatalogService>> {
        Ok(self.http.get("/v1/agent/services").fetch().await?.value)
    }

    pub(crate) async fn local_service(&self, id: &str) -> Result<Option<CatalogService>> {
        let path = format!("/v1/agent/service/{}", encode_segment(id));
        match self.http.get(&path).fetch().await {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            result => Ok(Some(result?.value)),
        }
    }

    pub(crate) async fn register_service(&self, service: &NewService) -> Result<()> {
        let request = self.http.put("/v1/agent/service/register");
        // Removes checks that the service no longer has.
        let request = request.param("replace-existing-checks", true);
        request.json(json!(service)).send().await
    }

    /// Does nothing for an unknown service.
    pub(crate) async fn deregister_service(&self, id: &str) -> Result<()> {
        let path = format!("/v1/agent/service/deregister/{}", encode_segment(id));
        ignore_not_found(self.http.put(&path).send().await)
    }

    pub(crate) async fn register_check(&self, check: Value) -> Result<()> {
        let request = self.http.put("/v1/agent/check/register");
        request.json(check).send().await
    }

    /// Does nothing for an unknown check.
    pub(crate) async fn deregister_check(&self, id: &str) -> Result<()> {
        let path = format!("/v1/agent/check/deregister/{}", encode_segment(id));
        ignore_not_found(self.http.put(&path).send().await)
    }

    /// Returns `NotFound` for an unknown check, or for one without a TTL.
    pub(crate) async fn update_check(&self, id: &str, status: ConsulCheckStatus) -> Result<()> {
        let path = format!("/v1/agent/check/update/{}", encode_segment(id));
        // Heartbeats must not wait for other requests.
        let request = self.http.put(&path).bypass_limit();
        request.json(json!({ "Status": status })).send().await
    }

    /// Makes the agent join the cluster of another one.
    pub(crate) async fn join(&self, other: Ipv4Addr) -> Result<()> {
        let path = format!("/v1/agent/join/{other}");
        self.http.put(&path).send().await
    }

    /// Makes the agent leave its cluster and exit.
    pub(crate) async fn leave(&self) -> Result<()> {
        self.http.put("/v1/agent/leave").send().await
    }

    /// Installs a gossip key on all reachable agents, and then makes them encrypt with it.
    pub(crate) async fn use_key(&self, key: &str) -> Result<()> {
        self.change_keyring(Method::POST, key).await?;
        self.change_keyring(Method::PUT, key).await
    }

    /// Removes a key from all agents. Fails if an agent encrypts with it, and does nothing for an unknown key.
    pub(crate) async fn remove_key(&self, key: &str) -> Result<()> {
        self.change_keyring(Method::DELETE, key).await
    }

    async fn change_keyring(&self, method: Method, key: &str) -> Result<()> {
        let request = self.http.request(method, "/v1/operator/keyring");
        request.json(json!({ "Key": key })).send().await
    }

    // === catalog ===

    pub(crate) async fn health_service(
        &self,
        name: &str,
        options: QueryOptions,
    ) -> Result<QueryResult<Vec<ServiceEntry>>> {
        let path = format!("/v1/health/service/{}", encode_segment(name));
        let mut result = self.http.query(&path, options).fetch().await?;
        // Consul 1.10 and later stream blocking queries of this endpoint.
        if result.is_streamed {
            // After an error, a watch sends a query that does not block, and whose response reports the leader.
            if !self.has_leader().await? {
                return Err(no_leader_error(&self.http.address));
            }
            result.has_leader = true;
        }
        let entries: &mut Vec<ServiceEntry> = &mut result.value;
        // Consul ignores the case of the name.
        entries.retain(|entry| entry.service.service.eq_ignore_ascii_case(name));
        if !self.node_health {
            for entry in entries {
                entry.checks.retain(|check| !is_serf_check(check));
            }
        }
        Ok(result)
    }

    /// Returns the names of all services that are not reserved.
    pub(crate) async fn service_names(
        &self,
        options: QueryOptions,
    ) -> Result<QueryResult<Vec<String>>> {
        let request = self.http.query("/v1/catalog/services", options);
        let tags: QueryResult<BTreeMap<String, Vec<String>>> = request.fetch().await?;
        Ok(tags.map(|tags| {
            tags.into_keys()
                .filter(|name| !is_reserved(name) || (self.lists_servers && name == CONSUL_SERVICE))
                .collect()
        }))
    }

    /// Removes a failed node from Serf, and from the catalog with its services and checks.
    pub(crate) async fn remove_node(&self, node: &str) -> Result<()> {
        let path = format!("/v1/agent/force-leave/{}", encode_segment(node));
        ignore_not_found(self.http.put(&path).param("prune", "").send().await)?;
        let request = self.http.put("/v1/catalog/deregister");
        request.json(json!({ "Node": node })).send().await
    }

    // === key-value store ===

    fn query_key(&self, key: &str, options: QueryOptions) -> ApiRequest<'_> {
        let request = self.http.query(&key_path(key), options);
        request.accept(StatusCode::NOT_FOUND)
    }

    pub(crate) async fn key_value(
        &self,
        key: &str,
        options: QueryOptions,
    ) -> Result<QueryResult<Option<KvPair>>> {
        let pairs: QueryResult<Option<Vec<KvPair>>> = self.query_key(key, options).fetch().await?;
        Ok(pairs.map(|pairs| pairs?.into_iter().find(|pair| pair.key == key)))
    }

    pub(crate) async fn key_values(
        &self,
        prefix: &str,
        options: QueryOptions,
    ) -> Result<QueryResult<Vec<KvPair>>> {
        let request = self.query_key(prefix, options).param("recurse", "");
        let mut pairs: QueryResult<Vec<KvPair>> =
            request.fetch().await?.map(Option::unwrap_or_default);
        pairs.value.retain(|pair| pair.key.starts_with(prefix));
        Ok(pairs)
    }

    pub(crate) async fn keys(&self, prefix: &str, options: QueryOptions) -> Result<Vec<String>> {
        let request = self.query_key(prefix, options).param("keys", "");
        let keys: Option<Vec<String>> = request.fetch().await?.value;
        let keys = keys.into_iter().flatten();
        Ok(keys.filter(|key| key.starts_with(prefix)).collect())
    }

    /// Writes a value without a transaction, which allows larger values. Returns false if `cas` does not match.
    pub(crate) async fn put_key_value(
        &self,
        key: &str,
        flags: u64,
        cas: Option<u64>,
        value: Bytes,
    ) -> Result<bool> {
        let mut request = self.http.put(&key_path(key)).param("flags", flags);
        if let Some(index) = cas {
            request = request.param("cas", index);
        }
        Ok(request.body(value).fetch().await?.value)
    }

    pub(crate) async fn delete_key(&self, key: &str) -> Result<()> {
        let path = key_path(key);
        self.http.request(Method::DELETE, &path).send().await
    }

    // === sessions ===

    pub(crate) async fn create_session(&self, settings: Value) -> Result<String> {
        // A duplicate session from a retry expires.
        let request = self.http.put("/v1/session/create").json(settings).retry();
        let session: ConsulSession = request.fetch().await?.value;
        if session.id.is_empty() {
            let cause = "the session has no id";
            return Err(invalid_response(&self.http.address, cause));
        }
        Ok(session.id)
    }

    /// Returns `NotFound` for an ended session.
    pub(crate) async fn renew_session(&self, id: &str) -> Result<()> {
        let path = format!("/v1/session/renew/{}", encode_segment(id));
        self.http.put(&path).retry().send().await
    }

    pub(crate) async fn destroy_session(&self, id: &str) -> Result<()> {
        let path = format!("/v1/session/destroy/{}", encode_segment(id));
        ignore_not_found(self.http.put(&path).retry().send().await)
    }

    /// Whether a session exists.
    pub(crate) async fn has_session(
        &self,
        id: &str,
        options: QueryOptions,
    ) -> Result<QueryResult<bool>> {
        let path = format!("/v1/session/info/{}", encode_segment(id));
        let request = self.http.query(&path, options);
        let sessions: QueryResult<Option<Vec<ConsulSession>>> = request.fetch().await?;
        Ok(sessions.map(|sessions| !sessions.unwrap_or_default().is_empty()))
    }
}

/// Makes the removal of a missing item succeed.
fn ignore_not_found(result: Result<()>) -> Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodes_each_path_segment() {
        let segment = encode_segment("0.2:w1?#%/");
        assert_eq!(segment.to_string(), "0.2%3Aw1%3F%23%25%2F");
        assert_eq!(key_path("a/b c/"), "/v1/kv/a/b%20c/");
    }
}
