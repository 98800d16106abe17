//! Reads the output of a container from its engine.

use std::time::SystemTime;

use arpanet_core::NodeAddr;
use arpanet_core::deployment::LogLine;
use arpanet_core::runtime::{LogOptions, OutputStream};
use bytes::{Buf, BytesMut};
use http_body_util::BodyExt;
use serde_json::Value;

use super::{Body, Engine, Request, history};
use crate::docker::Json;
use crate::error::{Error, Result};

const HEADER_BYTES: usize = 8;
/// Engines split a line after 16 KiB. Its pieces are joined up to this size.
const MAX_LINE_BYTES: usize = 64 << 10;
/// Such a piece with its time. With a terminal, only the time of the next piece shows its end.
const TERMINAL_PIECE_BYTES: usize = "2027-01-04T12:00:00.000000000Z ".len() + (16 << 10);
/// The stream in which an engine reports that it cannot read a log any further.
const ENGINE_ERRORS: u8 = 3;

/// A line of output, without its line break.
#[derive(Debug)]
pub(crate) struct LogEntry {
    pub(crate) stream: OutputStream,
    /// When the engine has received it, by the clock of its host.
    pub(crate) time: Option<SystemTime>,
    pub(crate) text: String,
}

impl LogEntry {
    pub(crate) fn into_line(self, replica: &str, node: NodeAddr) -> LogLine {
        let mut line = LogLine::new(replica.to_owned(), node, self.stream, self.text);
        line.time = self.time;
        line
    }
}

#[derive(Debug)]
pub(crate) struct LogReader {
    engine: Engine,
    body: Body,
    parser: Parser,
    has_ended: bool,
}

impl Engine {
    /// With `follow`, the output ends with the container's current run.
    pub(crate) async fn logs(&self, id: &str, options: &LogOptions) -> Result<LogReader> {
        let mut request = Request::get(format!("/containers/{id}/logs"));
        for name in ["stdout", "stderr", "timestamps"] {
            request.query.set(name, true);
        }
        request.query.set("follow", options.follow);
        if let Some(lines) = options.tail {
            request.query.set("tail", lines);
        }
        if let Some(time) = options.since
            && let Ok(since) = time.duration_since(SystemTime::UNIX_EPOCH)
        {
            request.query.set("since", history::timestamp(since));
        }
        Ok(LogReader {
            engine: self.clone(),
            body: self.call(request).await?.into_body(),
            parser: Parser::default(),
            has_ended: false,
        })
    }
}

impl LogReader {
    /// Returns `None` at the end. Cancellation loses nothing.
    pub(crate) async fn next(&mut self) -> Result<Option<LogEntry>> {
        loop {
            let entry = self.parser.take_entry(self.has_ended)?;
            if entry.is_some() || self.has_ended {
                return Ok(entry);
            }
            match self.body.frame().await {
                Some(Ok(frame)) => {
                    (self.parser.buffer).extend_from_slice(&frame.into_data().unwrap_or_default())
                }
                Some(Err(error)) => return Err(self.engine.unreachable(&error)),
                None => self.has_ended = true,
            }
        }
    }
}

/// Without a terminal, each piece of a line has a header with its stream and its length. With one, a line begins with the digits of its time.
#[derive(Debug, Default)]
struct Parser {
    buffer: BytesMut,
    has_terminal: Option<bool>,
    /// The time and the text of the line whose next piece is due, for stdout and stderr.
    begun: [Option<(Option<SystemTime>, Vec<u8>)>; 2],
}

impl Parser {
    /// At the end, it also returns the lines that lack their line break.
    fn take_entry(&mut self, has_ended: bool) -> Result<Option<LogEntry>> {
        loop {
            let is_whole =
                |(_, text): &(_, Vec<u8>)| text.ends_with(b"\n") || text.len() >= MAX_LINE_BYTES;
            if let Some(index) = self
                .begun
                .iter()
                .position(|line| line.as_ref().is_some_and(is_whole))
            {
                return Ok(self.take_line(index));
            }
            let Some((kind, piece)) = self.take_piece(has_ended) else {
                break;
            };
            if kind == ENGINE_ERRORS {
                return Err(Error::internal(String::from_utf8_lossy(&piece).trim_end()));
            }
            let (index, (time, text)) = (usize::from(kind == 2), split_time(&piece));
            // All pieces of a line have the same time. A run can end without a line break.
            let is_other_line = time.is_some()
                && self.begun[index]
                    .as_ref()
                    .is_some_and(|(begun, _)| *begun != time);
            let earlier = is_other_line.then(|| self.take_line(index)).flatten();
            let (_, line) = self.begun[index].get_or_insert((time, Vec::new()));
            line.extend_from_slice(text);
            if earlier.is_some() {
                return Ok(earlier);
            }
        }
        Ok(has_ended
            .then(|| self.take_line(0).or_else(|| self.take_line(1)))
            .flatten())
    }

    /// Returns the number of a stream, and the next piece of it.
    fn take_piece(&mut self, has_ended: bool) -> Option<(u8, BytesMut)> {
        let (kind, buffer) = (*self.buffer.first()?, &mut self.buffer);
        if *self.has_terminal.get_or_insert(kind > ENGINE_ERRORS) {
            let start = &buffer[..buffer.len().min(MAX_LINE_BYTES)];
            let is_whole = has_ended || start.len() == MAX_LINE_BYTES;
            let length = memchr::memchr(b'\n', start).map(|end| end + 1);
            let has_next_piece = length.is_none_or(|length| length > TERMINAL_PIECE_BYTES)
                && (start.get(TERMINAL_PIECE_BYTES..))
                    .is_some_and(|rest| split_time(rest).0.is_some());
            let length = has_next_piece.then_some(TERMINAL_PIECE_BYTES).or(length);
            let length = length.or(is_whole.then_some(start.len()))?;
            return Some((1, buffer.split_to(length)));
        }
        let length = buffer.get(4..HEADER_BYTES)?.get_u32() as usize;
        buffer.get(..HEADER_BYTES + length)?;
        buffer.advance(HEADER_BYTES);
        Some((kind, buffer.split_to(length)))
    }

    fn take_line(&mut self, index: usize) -> Option<LogEntry> {
        let (time, text) = self.begun[index].take()?;
        Some(LogEntry {
            stream: [OutputStream::Stdout, OutputStream::Stderr][index],
            time,
            text: String::from_utf8_lossy(&text)
                .trim_end_matches(['\r', '\n'])
                .to_owned(),
        })
    }
}

fn split_time(piece: &[u8]) -> (Option<SystemTime>, &[u8]) {
    let split = || {
        let end = memchr::memchr(b' ', piece)?;
        let time = Value::from(str::from_utf8(&piece[..end]).ok()?).time()?;
        Some((Some(time.into()), &piece[end + 1..]))
    };
    split().unwrap_or((None, piece))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIME: &str = "2026-01-02T03:04:05.000000006Z";

    fn frame(kind: u8, text: &[u8]) -> Vec<u8> {
        let piece = [TIME.as_bytes(), b" ", text].concat();
        [&[kind, 0, 0, 0, 0, 0, 0, piece.len() as u8], &piece[..]].concat()
    }

    fn parse(bytes: &[u8], has_ended: bool) -> Result<Vec<(OutputStream, String)>> {
        let mut parser = Parser::default();
        parser.buffer.extend_from_slice(bytes);
        let entries = std::iter::from_fn(|| parser.take_entry(has_ended).transpose());
        entries
            .map(|entry| entry.map(|entry| (entry.stream, entry.text)))
            .collect()
    }

    #[test]
    fn takes_only_whole_lines_with_and_without_a_terminal() {
        for (bytes, stream) in [
            (frame(2, b"a b\r\n"), OutputStream::Stderr),
            (format!("{TIME} a b\r\n").into_bytes(), OutputStream::Stdout),
        ] {
            for length in 0..bytes.len() {
                assert_eq!(parse(&bytes[..length], false).unwrap(), []);
            }
            assert_eq!(parse(&bytes, false).unwrap(), [(stream, "a b".to_owned())]);
        }
    }

    #[test]
    fn joins_the_pieces_of_each_stream_and_fails_with_the_engine() {
        let bytes = [frame(1, b"a\xc3"), frame(2, b"end"), frame(1, b"\xa4\n")].concat();
        let texts = parse(&bytes, true)
            .unwrap()
            .into_iter()
            .map(|(_, text)| text);
        assert_eq!(Vec::from_iter(texts), ["aä", "end"]);
        parse(&[bytes, frame(3, b"damaged\n")].concat(), true).unwrap_err();
        assert_eq!(
            parse(&[b'x'; 2 * MAX_LINE_BYTES + 1], false).unwrap().len(),
            2
        );
    }

    #[test]
    fn only_pieces_with_the_same_time_are_one_line() {
        let mut next_run = frame(1, b"started\n");
        next_run[HEADER_BYTES + 3] = b'7';
        let lines = parse(&[frame(1, b"fatal"), next_run].concat(), false).unwrap();
        assert_eq!(
            Vec::from_iter(lines.iter().map(|(_, text)| text)),
            ["fatal", "started"]
        );
        let piece = "x".repeat(16 << 10);
        let lines = parse(
            format!("{TIME} {piece}{TIME} {piece}{TIME} end\r\n").as_bytes(),
            false,
        );
        assert!(lines.unwrap() == [(OutputStream::Stdout, format!("{piece}{piece}end"))]);
    }
}
