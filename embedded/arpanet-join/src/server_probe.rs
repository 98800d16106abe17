//! Questions that need no password: the address of a node, and whether its cluster still has a server. The answers are not
//! authenticated.

use std::net::SocketAddr;
use std::time::Duration;

use arpanet_core::admission::Seed;
use arpanet_core::{ErrorKind, NodeAddr};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::JoinConfig;
use crate::client::connect;
use crate::error::{self, JoinError};
use crate::wire::{
    HelloResponse, JoinHello, MAX_CLEAR_FRAME_BYTES, PROTOCOL_VERSION, decode, encode,
    encode_preamble, read_frame, read_preamble, write_frame,
};

/// Time limit for each node.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Asks the node at `endpoint` for its address, so that the node `local` can join through it. The join verifies the answer.
///
/// The call changes nothing on either side, and can be cancelled.
///
/// # Errors
/// - [`Unavailable`](ErrorKind::Unavailable), or [`Timeout`](ErrorKind::Timeout) after at most 8 s, if no node responds
/// - [`Incompatible`](ErrorKind::Incompatible) for another service or protocol version
/// - [`AlreadyExists`](ErrorKind::AlreadyExists) if that node has the address `local`
pub async fn find_seed(local: NodeAddr, endpoint: SocketAddr) -> arpanet_core::Result<Seed> {
    // Every other node responds to a hello for this address with its own one.
    let seed = Seed::new(local, endpoint);
    let limit = JoinConfig::default().connect_timeout;
    let response = async {
        let stream = timeout(limit, connect(endpoint))
            .await
            .map_err(|_| error::connect_timeout(seed, limit))?
            .map_err(|source| error::connect_failed(seed, source))?;
        timeout(limit, send_hello(stream, local, local))
            .await
            .map_err(|_| error::no_response(seed, limit))?
            .map_err(|error| error::to_error(seed, error))
    };
    match response.await {
        Ok(HelloResponse::WrongNode { node }) => Ok(Seed::new(node, endpoint)),
        Ok(_) => {
            let endpoint = error::tcp_endpoint(endpoint);
            let message = format!("the address {local} is held by the seed at {endpoint}");
            Err(error::join_error(ErrorKind::AlreadyExists, message)
                .with_hint("choose another address"))
        }
        // The usual hints name the address of the seed, which is unknown here.
        Err(error) if error.is_retryable() => Err(error.with_hint(format!(
            "check that a node runs on that host, and that no firewall blocks the port; {}",
            error::connectivity_hint(endpoint)
        ))),
        Err(error) => Err(error),
    }
}

/// Returns the address of the member at `endpoint` if it is a client, and none of its servers responds.
pub(crate) async fn client_without_server(
    local_node: NodeAddr,
    endpoint: SocketAddr,
) -> Option<NodeAddr> {
    let hello = |seed, endpoint| async move {
        let response = async { send_hello(connect(endpoint).await?, local_node, seed).await };
        timeout(PROBE_TIMEOUT, response).await.ok()?.ok()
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
    mut stream: TcpStream,
    node: NodeAddr,
    seed: NodeAddr,
) -> Result<HelloResponse, JoinError> {
    stream.write_all(&encode_preamble(PROTOCOL_VERSION)).await?;
    let version = read_preamble(&mut stream).await?;
    if !PROTOCOL_VERSION.is_compatible_with(version) {
        return Err(JoinError::IncompatibleVersion(version));
    }
    let token = None;
    write_frame(&mut stream, &encode(&JoinHello { node, seed, token })?).await?;
    decode(&read_frame(&mut stream, MAX_CLEAR_FRAME_BYTES).await?)
}
