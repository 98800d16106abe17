//! The format of logs on disk and between nodes, and the filter for it.
//!
//! A line is `TIME KIND TEXT`, with a time in RFC 3339 of a fixed length. A *block* consists of whole lines.

use std::io::Write;
use std::time::SystemTime;

use arpanet_core::NodeAddr;
use arpanet_core::deployment::{LogLine, LogSearch};
use arpanet_core::runtime::OutputStream;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use memchr::{memchr, memchr_iter, memrchr};
use regex::bytes::{Regex, RegexBuilder};

use crate::error::{Error, Result};
use crate::transport::logs::LogReader;

/// A block ends with the line that reaches this size.
pub(super) const BLOCK_BYTES: usize = 128 << 10;
const TIME_BYTES: usize = "2027-01-04T12:00:00.000000000Z".len();
const TEXT_OFFSET: usize = TIME_BYTES + " o ".len();
const MAX_PATTERN_BYTES: usize = 1_000;
/// Limits the memory of a compiled pattern.
const MAX_AUTOMATON_BYTES: usize = 4 << 20;

pub(crate) type Blocks = BoxStream<'static, Result<Bytes>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Kind {
    Stdout = b'o',
    Stderr = b'e',
    /// The text describes a gap that a limit has caused.
    Limit = b'?',
    /// The text describes any other gap.
    Failure = b'!',
}

/// A line of a block.
#[derive(Debug)]
pub(crate) struct Line {
    pub(crate) time: SystemTime,
    pub(crate) kind: Kind,
    pub(crate) text: String,
}

impl Line {
    /// Removes the first line from a block. Returns `None` at its end.
    pub(crate) fn take(block: &mut Bytes) -> Option<Self> {
        let line = block.split_to(memchr(b'\n', block)? + 1);
        let kinds = [Kind::Stdout, Kind::Stderr, Kind::Limit];
        let is_own = |kind: &Kind| line.get(TIME_BYTES + 1) == Some(&(*kind as u8));
        Some(Self {
            time: time_of(&line).unwrap_or(SystemTime::UNIX_EPOCH),
            kind: kinds.into_iter().find(is_own).unwrap_or(Kind::Failure),
            text: String::from_utf8_lossy(text_of(&line)).into_owned(),
        })
    }

    pub(crate) fn is_gap(&self) -> bool {
        [Kind::Limit, Kind::Failure].contains(&self.kind)
    }

    pub(crate) fn into_output(self, replica: &str, node: NodeAddr) -> LogLine {
        let stream = match self.kind {
            Kind::Stdout => OutputStream::Stdout,
            _ => OutputStream::Stderr,
        };
        let mut line = LogLine::new(replica.to_owned(), node, stream, self.text);
        line.time = Some(self.time);
        line
    }
}

fn time_of(line: &[u8]) -> Option<SystemTime> {
    humantime::parse_rfc3339(str::from_utf8(line.get(..TIME_BYTES)?).ok()?).ok()
}

fn text_of(line: &[u8]) -> &[u8] {
    line.get(TEXT_OFFSET..line.len() - 1).unwrap_or_default()
}

fn push(block: &mut Vec<u8>, time: SystemTime, kind: Kind, text: &str) {
    let time = humantime::format_rfc3339_nanos(time.max(SystemTime::UNIX_EPOCH));
    for line in text.split('\n') {
        let _ = writeln!(block, "{time} {} {line}", char::from(kind as u8));
    }
}

pub(super) fn push_output(block: &mut Vec<u8>, time: SystemTime, stream: OutputStream, text: &str) {
    let kind = match stream {
        OutputStream::Stderr => Kind::Stderr,
        _ => Kind::Stdout,
    };
    push(block, time, kind, text);
}

/// Returns a block that describes a gap.
pub(crate) fn gap(kind: Kind, message: &str) -> Bytes {
    let mut block = Vec::new();
    push(
        &mut block,
        SystemTime::UNIX_EPOCH,
        kind,
        &message.replace('\n', " "),
    );
    block.into()
}

pub(crate) fn count(block: &[u8]) -> usize {
    memchr_iter(b'\n', block).count()
}

/// Returns the earliest and the latest time in a block. Engines can swap the lines of the two streams.
pub(super) fn time_range(block: &[u8]) -> Option<(SystemTime, SystemTime)> {
    let starts = std::iter::once(0).chain(memchr_iter(b'\n', block).map(|end| end + 1));
    let times = starts.filter_map(|start| block.get(start..start + TIME_BYTES));
    let (first, last) = itertools::Itertools::minmax(times).into_option()?;
    time_of(first).zip(time_of(last))
}

/// Returns the output of an engine as blocks. A block also ends if the next line has not arrived yet.
pub(super) fn from_engine(reader: LogReader) -> Blocks {
    let next =
        async |(mut reader, mut time, mut failure): (LogReader, SystemTime, Option<Error>)| {
            if let Some(error) = failure {
                return Err(error);
            }
            let (mut block, mut next) = (Vec::new(), reader.next().await?);
            while let Some(entry) = next.take() {
                time = entry.time.unwrap_or(time);
                push_output(&mut block, time, entry.stream, &entry.text);
                if block.len() < BLOCK_BYTES {
                    match reader.next().now_or_never() {
                        Some(Err(error)) => failure = Some(error),
                        Some(Ok(entry)) => next = entry,
                        None => {}
                    }
                }
            }
            Ok((!block.is_empty()).then(|| (block.into(), (reader, time, failure))))
        };
    stream::try_unfold((reader, SystemTime::UNIX_EPOCH, None), next).boxed()
}

/// Compiles the regular expression of a search.
pub(crate) fn compile(pattern: &str) -> Result<Regex> {
    let invalid = |cause: &str| {
        Error::invalid(format!("the regular expression is invalid: {cause}")).with_hint(
            r"write a backslash before each of \.+*?()|[]{}^$ to search for that character",
        )
    };
    if pattern.len() > MAX_PATTERN_BYTES {
        return Err(invalid(&format!(
            "it has more than {MAX_PATTERN_BYTES} bytes"
        )));
    }
    let compiled = RegexBuilder::new(pattern)
        .size_limit(MAX_AUTOMATON_BYTES)
        .build();
    // The earlier lines of the message repeat the pattern.
    compiled.map_err(|error| {
        if matches!(error, regex::Error::CompiledTooBig(_)) {
            return Error::invalid("the regular expression needs too much memory").with_hint(
                r"repeat less, or begin it with (?-u), so that classes such as \w match only ASCII",
            );
        }
        let message = error.to_string();
        let cause = message.lines().last().unwrap_or_default();
        invalid(cause.trim_start_matches("error: "))
    })
}

/// Selects lines by their time and their text.
#[derive(Debug, Clone)]
pub(crate) struct Filter {
    pub(super) since: Option<SystemTime>,
    pub(super) until: Option<SystemTime>,
    pattern: Option<Regex>,
    /// Whether the pattern has no anchor, so that it finds the same in a whole block as in the text of each line.
    searches_blocks: bool,
}

impl Filter {
    pub(crate) fn new(search: &LogSearch) -> Result<Self> {
        let has_anchor = |text: &str| {
            ["^", "$", r"\A", r"\z"]
                .iter()
                .any(|own| text.contains(own))
        };
        Ok(Self {
            since: search.since,
            until: search.until,
            pattern: search.grep.as_deref().map(compile).transpose()?,
            searches_blocks: !search.grep.as_deref().is_some_and(has_anchor),
        })
    }

    /// Whether it can select a line between two times.
    pub(super) fn overlaps(&self, first: SystemTime, last: SystemTime) -> bool {
        Some(last) >= self.since && self.until.is_none_or(|until| first <= until)
    }

    /// Returns the selected lines of a block.
    pub(crate) fn apply(&self, mut block: &[u8]) -> Bytes {
        let mut selected = Vec::new();
        while let Some(line) = self.take_candidate(&mut block) {
            if (self.pattern.as_ref()).is_none_or(|pattern| pattern.is_match(text_of(line)))
                && time_of(line).is_some_and(|time| self.overlaps(time, time))
            {
                selected.extend_from_slice(line);
            }
        }
        selected.into()
    }

    /// Skips the lines that cannot match, and removes the next one. Its match can be in its time, or continue in further lines.
    fn take_candidate<'a>(&self, block: &mut &'a [u8]) -> Option<&'a [u8]> {
        let position = match &self.pattern {
            Some(pattern) if self.searches_blocks => pattern.find(block)?.start(),
            _ => 0,
        };
        let start = memrchr(b'\n', &block[..position]).map_or(0, |end| end + 1);
        let end = position + memchr(b'\n', &block[position..])? + 1;
        let line = &block[start..end];
        *block = &block[end..];
        Some(line)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_search_in_a_block_finds_the_same_as_one_in_each_text() {
        let texts = ["a 1970", "", "b a", "o", "Ünï", "ab"];
        let mut block = Vec::new();
        for (second, text) in (0..).zip(texts) {
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(second);
            push_output(&mut block, time, OutputStream::Stdout, text);
        }
        for pattern in [
            "",
            "1970",
            "Z o",
            "^a",
            "a$",
            "^$",
            r"a\s+\d",
            r"\bo\b",
            "(?i)ÜNÏ|ab",
            "(?s)b.*o",
        ] {
            let mut search = LogSearch::default();
            search.grep = Some(pattern.to_owned());
            let mut selected = Filter::new(&search).unwrap().apply(&block);
            let found = std::iter::from_fn(|| Line::take(&mut selected));
            let mut expected = texts.to_vec();
            expected.retain(|text| compile(pattern).unwrap().is_match(text.as_bytes()));
            assert_eq!(
                Vec::from_iter(found.map(|line| line.text)),
                expected,
                "{pattern}"
            );
        }
    }
}
