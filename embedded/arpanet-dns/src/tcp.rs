//! Serves DNS over TCP, for responses that do not fit into a datagram.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::task::JoinSetExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::encoding::DnsTransport;
use crate::fast_path::ResponseBuffer;
use crate::gate::GatePass;
use crate::handler::HandledQuery;
use crate::listener::DnsListener;

/// Timeout for receiving a query and for sending a response.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves a socket until the future is dropped, which also closes its connections.
pub(crate) async fn serve(socket: TcpListener, listener: Arc<DnsListener>) {
    let mut connections = JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        let gate = &listener.handler.gate;
        gate.wait_for_paused(false).await;
        let accepted = tokio::select! {
            biased;
            () = gate.wait_for_paused(true) => continue,
            accepted = socket.accept() => accepted,
        };
        match accepted {
            Ok((stream, peer)) => {
                let client_ip = listener.with_client(peer.ip(), |client| client.ip());
                // Closes excess connections of a client immediately. In the kernel's queue, they would delay those of other
                // clients.
                let Some(permit) = listener.limits.connections.try_acquire(client_ip) else {
                    tracing::debug!(%peer, "rejecting a DNS connection: the client has too many");
                    continue;
                };
                let (listener, pass) = (Arc::clone(&listener), gate.pass());
                connections.spawn_boxed(async move {
                    let _slot = permit;
                    if let Err(error) = handle_connection(stream, peer.ip(), &listener, pass).await
                    {
                        tracing::trace!(%error, %peer, "a DNS connection was closed");
                    }
                });
            }
            Err(error) => {
                tracing::warn!(%error, "can't accept a DNS connection");
                sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// Keeps `pass` until the first response. Clients must expect that a server closes a connection after that (RFC 7766).
async fn handle_connection(
    mut stream: TcpStream,
    source: IpAddr,
    listener: &DnsListener,
    pass: GatePass,
) -> std::io::Result<()> {
    let (handler, limits) = (&listener.handler, &listener.limits);
    listener.wait_for_inspection().await;
    let mut pass = Some(pass);
    let mut message = Vec::new();
    let mut buffer = ResponseBuffer::default();
    loop {
        let read = async {
            let length = stream.read_u16().await?;
            message.resize(usize::from(length), 0);
            stream.read_exact(&mut message).await
        };
        timeout(IDLE_TIMEOUT, read).await??;
        let handled = listener.with_client(source, |client| {
            handler.handle(&message, client, DnsTransport::Tcp, &mut buffer)
        });
        let response = match handled {
            HandledQuery::Responded => std::mem::take(&mut buffer.response),
            HandledQuery::Ignored => return Ok(()),
            HandledQuery::Forward(query) => match limits.forwarding.try_acquire(query.client_ip) {
                Some(permit) => handler.forward(*query, permit, listener.engine()).await,
                None => handler.server_failure(&query),
            },
        };
        let length = u16::try_from(response.len()).map_err(std::io::Error::other)?;
        let frame = [&length.to_be_bytes()[..], &response[..]].concat();
        timeout(IDLE_TIMEOUT, stream.write_all(&frame)).await??;
        pass.take();
    }
}
