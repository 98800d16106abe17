//! The frame format of container logs and of exec connections.
//!
//! A frame consists of its [`StdioFrameKind`] (1 byte), the length of the payload (4 bytes, big endian), and the payload.

use arpanet_core::runtime::{Exec, ExecInput, ExecOutput, Output, OutputStream};
use arpanet_core::{Error, ErrorKind, Result, frame};
use bytes::Bytes;
use futures_util::FutureExt;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;

use crate::client::connection_lost;

/// The limit for payloads of received frames.
const MAX_PAYLOAD_BYTES: usize = 1 << 20;
/// The frames that wait for a slow command or caller.
const QUEUED_FRAMES: usize = 16;

/// The meaning of the payload of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StdioFrameKind {
    /// Standard input. An empty payload closes it.
    Stdin,
    /// Standard output.
    Stdout,
    /// Standard error.
    Stderr,
    /// The exit code as an `i32`, big endian. It is the last frame.
    Exit,
    /// The new size of the terminal: columns and rows, each as a `u16`, big endian.
    Resize,
}

impl StdioFrameKind {
    const ALL: [Self; 5] = [
        Self::Stdin,
        Self::Stdout,
        Self::Stderr,
        Self::Exit,
        Self::Resize,
    ];
}

/// Encodes a frame.
#[must_use]
pub fn encode(kind: StdioFrameKind, payload: &[u8]) -> Bytes {
    frame::encode(kind as u8, payload).into()
}

/// Reads a frame. Returns `None` at the end of the stream. Cancelling it can lose data.
///
/// # Errors
/// [`ErrorKind::Unavailable`] if the connection is lost, [`ErrorKind::Incompatible`] for an invalid frame.
pub async fn read(
    stream: &mut (impl AsyncRead + Unpin),
) -> Result<Option<(StdioFrameKind, Bytes)>> {
    let kind = match stream.read_u8().await {
        Ok(kind) => kind,
        Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(None),
        Err(error) => return Err(connection_lost(error)),
    };
    let invalid = || {
        Error::new(
            ErrorKind::Incompatible,
            "the stream contains an invalid frame",
        )
    };
    let kind = StdioFrameKind::ALL
        .get(usize::from(kind))
        .copied()
        .ok_or_else(invalid)?;
    let payload = frame::read_payload(stream, MAX_PAYLOAD_BYTES).await;
    let payload = payload.map_err(connection_lost)?.ok_or_else(invalid)?;
    Ok(Some((kind, payload)))
}

/// Turns a connection with frames into the channels of a command. Dropping both closes the connection, which kills the command.
pub(crate) fn into_exec(connection: impl AsyncRead + AsyncWrite + Send + 'static) -> Exec {
    let (mut reader, mut writer) = tokio::io::split(connection);
    let ((to_command, mut input), (output, from_command)) =
        (mpsc::channel(QUEUED_FRAMES), mpsc::channel(QUEUED_FRAMES));
    tokio::spawn(async move {
        let send = async {
            while let Some(message) = input.recv().await {
                match message {
                    ExecInput::Data(bytes) => {
                        for part in bytes.chunks(MAX_PAYLOAD_BYTES) {
                            writer
                                .write_all(&encode(StdioFrameKind::Stdin, part))
                                .await?;
                        }
                    }
                    ExecInput::Resize(columns, rows) => {
                        let size = [columns.to_be_bytes(), rows.to_be_bytes()].concat();
                        writer
                            .write_all(&encode(StdioFrameKind::Resize, &size))
                            .await?;
                    }
                    _ => {}
                }
            }
            writer.write_all(&encode(StdioFrameKind::Stdin, &[])).await
        };
        let receive = async {
            while let Ok(Some((kind, payload))) = read(&mut reader).await {
                let message = match (kind, &payload[..]) {
                    (StdioFrameKind::Exit, &[a, b, c, d]) => {
                        ExecOutput::Exited(i32::from_be_bytes([a, b, c, d]))
                    }
                    (StdioFrameKind::Stderr, _) => {
                        ExecOutput::Output(Output::new(OutputStream::Stderr, payload))
                    }
                    _ => ExecOutput::Output(Output::new(OutputStream::Stdout, payload)),
                };
                // The caller can still send input.
                let _ = output.send(message).await;
            }
        };
        tokio::select! {
        () = receive => {}
        () = send.then(|_| output.closed()) => {}
        }
    });
    Exec::new(to_command, from_command)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn decodes_encoded_frames_and_rejects_other_data() {
        let mut bytes = encode(StdioFrameKind::Stdout, b"hello").to_vec();
        bytes.extend_from_slice(&encode(StdioFrameKind::Exit, &7i32.to_be_bytes()));
        let mut stream = bytes.as_slice();
        assert_eq!(
            read(&mut stream).await.unwrap(),
            Some((StdioFrameKind::Stdout, Bytes::from_static(b"hello")))
        );
        assert_eq!(
            read(&mut stream).await.unwrap().unwrap().0,
            StdioFrameKind::Exit
        );
        assert_eq!(read(&mut stream).await.unwrap(), None);
        let error = read(&mut &b"HTTP/1.1 400"[..]).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Incompatible);
    }
}
