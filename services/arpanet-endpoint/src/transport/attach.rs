//! Connects to the standard streams of a container.

use arpanet_core::runtime::{ExecInput, ExecOutput, Output, OutputStream};
use bytes::BytesMut;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;

use super::{Engine, Request, response};
use crate::error::Result;

const CHUNK_BYTES: usize = 32 << 10;

impl Engine {
    /// Returns the connection. A call before the container's start loses none of its output.
    pub(crate) async fn attach(&self, id: &str) -> Result<TokioIo<Upgraded>> {
        let mut request = Request::post(format!("/containers/{id}/attach"));
        for name in ["stream", "stdin", "stdout", "stderr"] {
            request.query.set(name, true);
        }
        response::add_upgrade(&mut request.headers);
        let upgraded = hyper::upgrade::on(self.call(request).await?).await;
        Ok(TokioIo::new(
            upgraded.map_err(|error| self.unreachable(&error))?,
        ))
    }

    /// Sets the size of a container's terminal. That fails only if it has none, or has ended.
    pub(crate) async fn resize(&self, id: &str, (columns, rows): (u16, u16)) {
        let request = Request::post(format!("/containers/{id}/resize"));
        let _ = self
            .json(request.param("w", columns).param("h", rows))
            .await;
    }

    /// Passes input to an attached container until the channel is closed, and then closes its standard input.
    pub(crate) async fn forward_input(
        &self,
        id: &str,
        mut input: mpsc::Receiver<ExecInput>,
        mut container: impl AsyncWrite + Unpin,
    ) {
        while let Some(message) = input.recv().await {
            match message {
                // A command that has closed its input can still write output.
                ExecInput::Data(bytes) if container.write_all(&bytes).await.is_ok() => {
                    drop(container.flush().await)
                }
                ExecInput::Resize(columns, rows) => self.resize(id, (columns, rows)).await,
                _ => {}
            }
        }
        let _ = container.shutdown().await;
    }
}

/// Passes the output of an attached container on until it ends, also if the channel has no receiver.
pub(crate) async fn forward_output(
    mut container: impl AsyncRead + Unpin,
    has_terminal: bool,
    output: &mpsc::Sender<ExecOutput>,
) -> std::io::Result<()> {
    loop {
        // Without a terminal, each part has a header with its stream and its length.
        let (kind, length) = match has_terminal {
            true => (1, u64::MAX),
            false => (
                container.read_u32_le().await?,
                container.read_u32().await?.into(),
            ),
        };
        let stream = if kind == 2 {
            OutputStream::Stderr
        } else {
            OutputStream::Stdout
        };
        let mut part = (&mut container).take(length);
        while part.limit() > 0 {
            let mut bytes = BytesMut::with_capacity(CHUNK_BYTES);
            if part.read_buf(&mut bytes).await? == 0 {
                return Ok(());
            }
            let _ = output
                .send(ExecOutput::Output(Output::new(stream, bytes.freeze())))
                .await;
        }
    }
}
