//! The receivers of alerts.

use arpanet_core::Result;

use super::{NodeClient, encode_segment};
use crate::alerts::{Delivery, NewReceiver, Receiver};

/// The receivers of alerts, which all nodes share. A cancelled call can still take effect.
///
/// # Errors
/// See [`NodeClient`]. An unknown name is [`NotFound`](arpanet_core::ErrorKind::NotFound).
impl NodeClient {
    /// Returns the receivers, sorted by name.
    pub async fn alerts(&self) -> Result<Vec<Receiver>> {
        self.get("/v1/alerts").await
    }

    /// Adds a receiver. It changes one with the same name, or without a name one with the same URL,
    /// which keeps its format and its scope unless the request has others.
    pub async fn add_alert(&self, receiver: &NewReceiver) -> Result<Receiver> {
        self.post("/v1/alerts", receiver).await
    }

    /// Removes a receiver. A second call fails.
    pub async fn remove_alert(&self, name: &str) -> Result<()> {
        self.delete(&format!("/v1/alerts/{}", encode_segment(name)))
            .await
    }

    /// Sends one message from this node, without a retry.
    pub async fn test_alert(&self, name: &str) -> Result<Delivery> {
        self.post(&format!("/v1/alerts/{}/test", encode_segment(name)), &())
            .await
    }
}
