//! Tests without a password whether a cluster still has a server. The answers are not authenticated, and only choose a
//! hint.

use std::net::SocketAddr;
use std::time::Duration;

use arpanet_core::NodeAddr;
use tokio::io::AsyncWriteExt;
use tokio::time::timeout;

use crate::client::connect;
use crate::error::JoinError;
use crate::wire::{
    HelloResponse, JoinHello, MAX_CLEAR_FRAME_BYTES, PROTOCOL_VERSION, decode, encode,
    encode_preamble, read_frame, read_preamble, write_frame,
};

/// Time limit for each node.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the address of the member at `endpoint` if it is a client, and none of its servers responds.
pub(crate) async fn client_without_server(
    local_node: NodeAddr,
    endpoint: SocketAddr,
) -> Option<NodeAddr> {
    let hello = |seed, endpoint| async move {
        let response = timeout(PROBE_TIMEOUT, send_hello(local_node, seed, endpoint));
        response.await.ok()?.ok()
    };
    let HelloResponse::WrongNode { node } = hello(local_node, endpoint).await? else {
        return None;
    };
    let HelloResponse::NotAdmitting {
        servers,
        needs_password: false,
        ..
    } = hello(node, endpoint).await?
    else {
        return None;
    };
    for (server, endpoint) in servers
        .into_iter()
        .take(crate::server::MAX_SUGGESTED_SERVERS)
    {
        if hello(server, endpoint).await.is_some() {
            return None;
        }
    }
    Some(node)
}

async fn send_hello(
    node: NodeAddr,
    seed: NodeAddr,
    endpoint: SocketAddr,
) -> Result<HelloResponse, JoinError> {
    let mut stream = connect(endpoint).await?;
    stream.write_all(&encode_preamble(PROTOCOL_VERSION)).await?;
    read_preamble(&mut stream).await?;
    write_frame(&mut stream, &encode(&JoinHello { node, seed })?).await?;
    decode(&read_frame(&mut stream, MAX_CLEAR_FRAME_BYTES).await?)
}
