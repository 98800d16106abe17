//! Transactions with one operation (<https://developer.hashicorp.com/consul/api-docs/txn>). Unlike plain writes, they
//! return the revision of the written entry.

use arpanet_core::{Error, ErrorKind, Result};
use reqwest::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::client::ConsulClient;
use crate::error::{consul_error, response_error};
use crate::wire::KvPair;

/// Result of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TransactionOutcome {
    /// The written entry, without its value.
    Committed(KvPair),
    /// Consul's message.
    RolledBack(String),
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TransactionResponse {
    results: Option<Vec<TransactionResult>>,
    errors: Option<Vec<TransactionError>>,
}

#[derive(Debug, Deserialize)]
struct TransactionResult {
    #[serde(rename = "KV")]
    kv: KvPair,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TransactionError {
    what: String,
}

impl ConsulClient {
    /// Runs an operation on one key.
    pub(crate) async fn transact(&self, operation: Value) -> Result<TransactionOutcome> {
        let request = self.http.put("/v1/txn").json(json!([{ "KV": operation }]));
        let request = request.accept(StatusCode::CONFLICT);
        let response: TransactionResponse = request.fetch().await?.value;
        if let Some(committed) = response.results.into_iter().flatten().next() {
            return Ok(TransactionOutcome::Committed(committed.kv));
        }
        let errors = response.errors.unwrap_or_default();
        let messages: Vec<String> = errors.into_iter().map(|error| error.what).collect();
        Ok(TransactionOutcome::RolledBack(messages.join("; ")))
    }

    /// Creates the error for a rollback with an unexpected message.
    pub(crate) fn rollback_error(&self, message: &str) -> Error {
        let (address, message) = (&self.http.address, Error::sanitize(message));
        if message.contains("Permission denied") {
            return response_error(address, StatusCode::FORBIDDEN, &message);
        }
        let message = format!("Consul at {address} rejected the transaction: {message}");
        consul_error(ErrorKind::Internal, message)
    }
}

/// Whether the session does not exist.
pub(crate) fn is_invalid_session(message: &str) -> bool {
    message.contains("invalid session") || message.contains("session lookup")
}

/// Whether another session holds the lock, or the lock delay has not passed.
pub(crate) fn is_lock_held(message: &str) -> bool {
    message.contains("is already held")
        || message.contains("lock delay")
        || message.contains("lock-delay")
}

/// Whether the entry has another revision.
pub(crate) fn is_stale_index(message: &str) -> bool {
    message.contains("index is stale")
}
