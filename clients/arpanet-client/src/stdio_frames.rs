//! The frame format of container logs and of exec connections.
//!
//! A frame consists of its [`StdioFrameKind`] (1 byte), the length of the payload (4 bytes, big endian), and the payload.

use arpanet_core::{Error, ErrorKind, Result, frame};
use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt};

use crate::client::connection_lost;

/// The limit for payloads of received frames.
const MAX_PAYLOAD_BYTES: usize = 1 << 20;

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
