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
use crate::error::Result;

const HEADER_BYTES: usize = 8;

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
pub(crate) struct LogReader<'a> {
    engine: &'a Engine,
    body: Body,
    buffer: BytesMut,
}

impl Engine {
    /// With `follow`, the output ends with the container's current run.
    pub(crate) async fn logs(&self, id: &str, options: &LogOptions) -> Result<LogReader<'_>> {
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
            engine: self,
            body: self.call(request).await?.into_body(),
            buffer: BytesMut::new(),
        })
    }
}

impl LogReader<'_> {
    /// Returns `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<LogEntry>> {
        loop {
            if let Some(entry) = take_entry(&mut self.buffer) {
                return Ok(Some(entry));
            }
            let Some(frame) = self.body.frame().await else {
                // The last line of a terminal can lack its line break.
                let rest = self.buffer.split();
                return Ok((!rest.is_empty()).then(|| parse(OutputStream::Stdout, &rest)));
            };
            let frame = frame.map_err(|error| self.engine.unreachable(&error))?;
            (self.buffer).extend_from_slice(&frame.into_data().unwrap_or_default());
        }
    }
}

/// Without a terminal, each line has a header with its stream and its length. With one, a line begins with the digits of its time.
fn take_entry(buffer: &mut BytesMut) -> Option<LogEntry> {
    let kind = *buffer.first()?;
    let length = match kind {
        0..=2 => {
            let length = buffer.get(4..HEADER_BYTES)?.get_u32() as usize;
            buffer.get(..HEADER_BYTES + length)?;
            buffer.advance(HEADER_BYTES);
            length
        }
        _ => buffer.iter().position(|byte| *byte == b'\n')? + 1,
    };
    let stream = match kind {
        2 => OutputStream::Stderr,
        _ => OutputStream::Stdout,
    };
    Some(parse(stream, &buffer.split_to(length)))
}

fn parse(stream: OutputStream, line: &[u8]) -> LogEntry {
    let line = String::from_utf8_lossy(line);
    let (time, text) = line.split_once(' ').unwrap_or(("", &line));
    LogEntry {
        stream,
        time: Value::from(time).time().map(SystemTime::from),
        text: text.trim_end_matches(['\r', '\n']).to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn takes_only_whole_lines_with_and_without_a_terminal() {
        let line = b"2026-01-02T03:04:05.000000006Z a b\r\n";
        let framed = [&[2, 0, 0, 0, 0, 0, 0, line.len() as u8], &line[..]].concat();
        for (bytes, stream) in [
            (&framed[..], OutputStream::Stderr),
            (line, OutputStream::Stdout),
        ] {
            for length in 0..bytes.len() {
                assert!(take_entry(&mut bytes[..length].into()).is_none());
            }
            let mut buffer = BytesMut::from(bytes);
            let entry = take_entry(&mut buffer).unwrap();
            assert_eq!((entry.stream, &*entry.text), (stream, "a b"));
            assert!(entry.time.is_some() && buffer.is_empty());
        }
    }
}
