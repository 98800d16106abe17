//! Serves DNS over UDP.

use std::net::SocketAddr;
use std::sync::Arc;

use arpanet_core::task::spawn_boxed;
use tokio::net::UdpSocket;

use crate::batch::DatagramBatch;
use crate::encoding::DnsTransport;
use crate::fast_path::ResponseBuffer;
use crate::gate::GatePass;
use crate::handler::HandledQuery;
use crate::listener::DnsListener;

/// Serves a socket until the future is dropped.
pub(crate) async fn serve(socket: Arc<UdpSocket>, listener: Arc<DnsListener>) {
    let mut batch = DatagramBatch::new();
    let mut buffer = ResponseBuffer::default();
    loop {
        if let Err(error) = socket.readable().await {
            tracing::error!(%error, "a DNS socket failed");
            return;
        }
        listener.wait_for_inspection().await;
        let pass = listener.handler.gate.enter().await;
        match batch.receive(&socket) {
            Ok(()) => handle_batch(&socket, &listener, &mut batch, &mut buffer, pass),
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => continue,
            // The kernel reports that an earlier response could not be delivered.
            Err(error) => tracing::trace!(%error, "can't receive DNS queries"),
        }
        // `readable` never yields during a flood, which would starve all other tasks.
        tokio::task::yield_now().await;
    }
}

fn handle_batch(
    socket: &Arc<UdpSocket>,
    listener: &Arc<DnsListener>,
    batch: &mut DatagramBatch,
    buffer: &mut ResponseBuffer,
    pass: GatePass,
) {
    let handler = &listener.handler;
    for number in 0..batch.len() {
        let (message, source) = batch.query(number);
        let handled = listener.with_client(source.ip(), |client| {
            handler.handle(message, client, DnsTransport::Udp, buffer)
        });
        match handled {
            HandledQuery::Responded => batch.push_response(&mut buffer.response, source),
            HandledQuery::Ignored => {}
            HandledQuery::Forward(query) => {
                let Some(permit) = listener.limits.forwarding.try_acquire(query.client_ip) else {
                    batch.push_response(&mut handler.server_failure(&query), source);
                    continue;
                };
                // A pending query must not keep the port in use after the server has stopped.
                let (socket, listener) = (Arc::downgrade(socket), Arc::clone(listener));
                let pass = pass.clone();
                spawn_boxed(async move {
                    let _pass = pass;
                    let response = listener
                        .handler
                        .forward(*query, permit, listener.engine())
                        .await;
                    if let Some(socket) = socket.upgrade() {
                        send_response(&socket, &response, source);
                    }
                });
            }
        }
    }
    batch.send(socket);
}

/// Sends a response without waiting. If the socket's buffer is full, the response is lost, and the client repeats its query.
fn send_response(socket: &UdpSocket, bytes: &[u8], to: SocketAddr) {
    if let Err(error) = socket.try_send_to(bytes, to) {
        tracing::trace!(%error, %to, "can't send a DNS response");
    }
}
