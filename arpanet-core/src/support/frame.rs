//! The frames of calls, shims and logs: a kind (1 byte), a length (4 bytes, big endian) and a payload.
//!
//! Each protocol has its own kinds and its own limit. This module is internal: its API can change in every version.

use std::io;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncReadExt};

/// Encodes a frame. A payload of 4 GiB or more gets a length that every receiver rejects.
#[must_use]
pub fn encode(kind: u8, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap_or(u32::MAX);
    [&[kind][..], &length.to_be_bytes(), payload].concat()
}

/// Reads the part of a frame after its kind. Returns `None` if the length exceeds `max_bytes`. Cancelling it can lose data.
///
/// # Errors
/// If the stream fails or ends.
pub async fn read_payload(
    stream: &mut (impl AsyncRead + Unpin),
    max_bytes: usize,
) -> io::Result<Option<Bytes>> {
    let length = stream.read_u32().await? as usize;
    if length > max_bytes {
        return Ok(None);
    }
    let mut payload = vec![0; length];
    stream.read_exact(&mut payload).await?;
    Ok(Some(payload.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn accepts_payloads_up_to_the_limit() {
        let frame = encode(7, b"ab");
        assert_eq!(frame, b"\x07\0\0\0\x02ab");
        let read = async |max_bytes| read_payload(&mut &frame[1..], max_bytes).await.unwrap();
        assert_eq!(read(2).await.unwrap(), "ab");
        assert_eq!(read(1).await, None);
    }
}
