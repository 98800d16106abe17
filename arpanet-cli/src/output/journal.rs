//! Gives lines on standard error a priority if that is the journal, by the prefixes of sd-daemon(3).

use std::io::{self, Write};

use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

/// Whether standard error is the journal. The variable alone can be inherited, see `$JOURNAL_STREAM` in systemd.exec(5).
pub(crate) fn is_stderr() -> bool {
    let (Ok(stream), Ok(stderr)) = (
        std::env::var("JOURNAL_STREAM"),
        rustix::fs::fstat(io::stderr()),
    ) else {
        return false;
    };
    stream == format!("{}:{}", stderr.st_dev, stderr.st_ino)
}

/// Prefixes each line with the priority of syslog(3). The journal removes the prefix.
pub(crate) fn with_priority(level: Level, text: &[u8]) -> Vec<u8> {
    let prefix = match level {
        Level::ERROR => b"<3>",
        Level::WARN => b"<4>",
        Level::INFO => b"<6>",
        _ => b"<7>",
    };
    let lines = text.split_inclusive(|byte| *byte == b'\n');
    lines
        .flat_map(|line| prefix.iter().chain(line))
        .copied()
        .collect()
}

/// A log whose lines have the priority of their event. Each write must consist of whole lines.
#[derive(Debug)]
pub(crate) struct PriorityWriter<W> {
    inner: W,
    level: Level,
}

impl<W> PriorityWriter<W> {
    pub(crate) const fn new(inner: W) -> Self {
        let level = Level::INFO;
        Self { inner, level }
    }
}

impl<W: Write> Write for PriorityWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.inner.write_all(&with_priority(self.level, bytes))?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl<'a, W: MakeWriter<'a>> MakeWriter<'a> for PriorityWriter<W> {
    type Writer = PriorityWriter<W::Writer>;

    fn make_writer(&'a self) -> Self::Writer {
        PriorityWriter::new(self.inner.make_writer())
    }

    fn make_writer_for(&'a self, event: &Metadata<'_>) -> Self::Writer {
        PriorityWriter {
            inner: self.inner.make_writer_for(event),
            level: *event.level(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_of_an_event_has_its_priority() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let log = tracing_subscriber::fmt()
            .with_writer(PriorityWriter::new(file.reopen().unwrap()))
            .with_max_level(Level::DEBUG);
        tracing::subscriber::with_default(log.finish(), || {
            tracing::error!("first\nsecond");
            tracing::warn!("warning");
            tracing::info!("information");
            tracing::debug!("detail");
        });
        let text = std::fs::read_to_string(file).unwrap();
        let prefixes: Vec<_> = text.lines().map(|line| &line[..3]).collect();
        assert_eq!(prefixes, ["<3>", "<3>", "<4>", "<6>", "<7>"]);
    }
}
