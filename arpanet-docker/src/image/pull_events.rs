//! Decodes the engine's messages during a pull, a stream of JSON objects. Without I/O.

use arpanet_core::runtime::{PullPhase, PullProgress};
use bollard::models::{ErrorDetail, ProgressDetail};
use serde::Deserialize;

/// Maximum length of a message.
const MAX_MESSAGE_BYTES: usize = 1 << 20;

/// A message of the engine that matters to the caller.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum PullStreamEvent {
    /// Progress of a layer.
    Layer(PullProgress),
    /// The pull failed, with the engine's error message.
    Failed(String),
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PullMessage {
    status: Option<String>,
    id: Option<String>,
    progress_detail: Option<ProgressDetail>,
    error: Option<String>,
    error_detail: Option<ErrorDetail>,
}

impl PullMessage {
    /// Converts a message. Returns `None` for messages about the whole image and for unknown ones.
    fn into_event(self) -> Option<PullStreamEvent> {
        let detailed_error = self.error_detail.and_then(|detail| detail.message);
        if let Some(text) = detailed_error.or(self.error) {
            return Some(PullStreamEvent::Failed(text));
        }
        let phase = parse_phase(self.status.as_deref()?)?;
        let progress = PullProgress::new(self.id.filter(|id| !id.is_empty())?, phase);
        let detail = self.progress_detail.unwrap_or_default();
        let count = |bytes: Option<i64>| bytes.and_then(|bytes| u64::try_from(bytes).ok());
        let total = count(detail.total).filter(|total| *total > 0);
        // Some engines count transferred bytes, which can exceed the total.
        let current = count(detail.current).unwrap_or(0);
        let current = total.map_or(current, |total| current.min(total));
        Some(PullStreamEvent::Layer(progress.bytes(current, total)))
    }
}

fn parse_phase(status: &str) -> Option<PullPhase> {
    Some(match status {
        "Pulling fs layer" | "Waiting" => PullPhase::Waiting,
        "Downloading" => PullPhase::Downloading,
        "Verifying Checksum" => PullPhase::Verifying,
        "Download complete" => PullPhase::Downloaded,
        "Extracting" => PullPhase::Extracting,
        "Pull complete" => PullPhase::Done,
        "Already exists" => PullPhase::Present,
        _ if status.starts_with("Retrying in ") => PullPhase::Waiting,
        _ => return None,
    })
}

/// Splits the stream into messages.
#[derive(Debug, Default)]
pub(super) struct JsonStreamDecoder(Vec<u8>);

impl JsonStreamDecoder {
    /// Returns the messages that the next chunk completes.
    ///
    /// # Errors
    /// If a message is invalid or too long.
    pub(super) fn decode(
        &mut self,
        chunk: &[u8],
    ) -> Result<Vec<PullStreamEvent>, serde_json::Error> {
        self.0.extend_from_slice(chunk);
        let mut events = Vec::new();
        let mut read = 0;
        // Some engines do not end an object with a newline.
        let mut decoder = serde_json::Deserializer::from_slice(&self.0).into_iter::<PullMessage>();
        while let Some(message) = decoder.next() {
            match message {
                Ok(message) => events.extend(message.into_event()),
                Err(error) if error.is_eof() && self.0.len() - read < MAX_MESSAGE_BYTES => break,
                Err(error) => return Err(error),
            }
            read = decoder.byte_offset();
        }
        self.0.drain(..read);
        Ok(events)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Messages of Docker 20.10, shortened.
    const STREAM: &str = concat!(
        "{\"status\":\"Pulling from team/web\",\"id\":\"1\"}\r\n",
        "{\"status\":\"Pulling fs layer\",\"progressDetail\":{},\"id\":\"83ec\"}\r\n",
        "{\"status\":\"Downloading\",\"progressDetail\":{\"current\":32303,\"total\":3145728},\"progress\":\"[> ]\",\"id\":\"83ec\"}\r\n",
        "{\"status\":\"Already exists\",\"progressDetail\":{},\"id\":\"00aa\"}\r\n",
        "{\"status\":\"Pull complete\",\"progressDetail\":{},\"id\":\"83ec\"}\r\n",
        "{\"status\":\"Digest: sha256:0011\"}\r\n",
        "{\"status\":\"Status: Downloaded newer image for 127.0.0.1:5000/team/web:1\"}\r\n",
    );

    fn decode(bytes: &[u8]) -> serde_json::Result<Vec<PullStreamEvent>> {
        JsonStreamDecoder::default().decode(bytes)
    }

    fn expected_events() -> Vec<PullStreamEvent> {
        [
            PullProgress::new("83ec", PullPhase::Waiting),
            PullProgress::new("83ec", PullPhase::Downloading).bytes(32_303, Some(3_145_728)),
            PullProgress::new("00aa", PullPhase::Present),
            PullProgress::new("83ec", PullPhase::Done),
        ]
        .map(PullStreamEvent::Layer)
        .into()
    }

    #[test]
    fn decodes_messages_that_are_split_anywhere() {
        for size in [1, 7, 100, STREAM.len()] {
            let mut decoder = JsonStreamDecoder::default();
            let chunks = STREAM.as_bytes().chunks(size);
            let events: Vec<PullStreamEvent> = chunks
                .flat_map(|chunk| decoder.decode(chunk).unwrap())
                .collect();
            assert_eq!(events, expected_events(), "{size} bytes at a time");
        }
    }

    #[test]
    fn prefers_the_detailed_error_message() {
        for (line, text) in [
            (
                r#"{"errorDetail":{"message":"no space"},"error":"no space left"}"#,
                "no space",
            ),
            (r#"{"error":"manifest unknown"}"#, "manifest unknown"),
        ] {
            let events = decode(line.as_bytes()).unwrap();
            assert_eq!(events, [PullStreamEvent::Failed(text.to_owned())]);
        }
    }

    #[test]
    fn ignores_invalid_byte_counts() {
        let line = r#"{"status":"Downloading","progressDetail":{"current":9,"total":-1},"id":"a"}
            {"status":"Downloading","progressDetail":{"current":12,"total":9},"id":"a"}"#;
        let events = decode(line.as_bytes()).unwrap();
        let layer = |current, total| {
            PullStreamEvent::Layer(
                PullProgress::new("a", PullPhase::Downloading).bytes(current, total),
            )
        };
        assert_eq!(events, [layer(9, None), layer(9, Some(9))]);
    }

    #[test]
    fn rejects_invalid_and_oversized_messages() {
        assert!(decode(b"<html>").is_err());
        assert!(decode(&[b' '; 10]).unwrap().is_empty());
        let long = [b"{\"status\":\"".to_vec(), vec![b'a'; MAX_MESSAGE_BYTES]].concat();
        assert!(decode(&long).is_err());
    }
}
