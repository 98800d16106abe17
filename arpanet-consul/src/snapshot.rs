//! Snapshots of all data in Consul, in the format of `consul snapshot`.

use arpanet_core::Result;
use bytes::Bytes;

use crate::client::ConsulClient;
use crate::config::ConsulConfig;

/// Returns a snapshot of up to 256 MiB. It comes from the leader, or from any server if there is no leader.
///
/// # Errors
/// [`Unavailable`](arpanet_core::ErrorKind::Unavailable) if no server has data to return, and
/// [`Timeout`](arpanet_core::ErrorKind::Timeout) after [`request_timeout_ms`](ConsulConfig::request_timeout_ms).
pub async fn save_snapshot(config: &ConsulConfig) -> Result<Bytes> {
    let client = ConsulClient::new(config)?;
    let mut request = client.http.get("/v1/snapshot");
    if !client.has_leader().await? {
        request = request.param("stale", "");
    }
    Ok(request.fetch_bytes().await?.value.into())
}

/// Replaces all data in Consul with a snapshot. Sessions end. A second call does the same again, and a cancelled one can still
/// take effect.
///
/// # Errors
/// [`Unavailable`](arpanet_core::ErrorKind::Unavailable) without a leader. The data is unchanged if Consul rejects the snapshot.
pub async fn restore_snapshot(config: &ConsulConfig, snapshot: Bytes) -> Result<()> {
    let client = ConsulClient::new(config)?;
    client.http.put("/v1/snapshot").body(snapshot).send().await
}
