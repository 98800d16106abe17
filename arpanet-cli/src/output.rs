//! Prints results on standard output, and everything else on standard error.

use std::io::{IsTerminal, Write};
use std::time::{Duration, Instant};

use arpanet_core::{Error, ErrorKind, Result};
use comfy_table::{ContentArrangement, Table, presets};
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;

/// Prints results as text or as JSON.
#[derive(Debug, Clone, Copy)]
pub struct Printer {
    json: bool,
}

impl Printer {
    /// Creates a printer. `json` selects the format.
    #[must_use]
    pub const fn new(json: bool) -> Self {
        Self { json }
    }

    /// Whether results are printed as JSON.
    #[must_use]
    pub const fn is_json(self) -> bool {
        self.json
    }

    /// Prints a result. `to_text` formats it if the format is text. An empty text prints nothing.
    ///
    /// # Errors
    /// [`ErrorKind::Internal`] if standard output cannot be written.
    pub fn print<T: Serialize>(self, result: &T, to_text: impl FnOnce(&T) -> String) -> Result<()> {
        if self.json {
            let json = serde_json::to_string_pretty(result).map_err(|source| {
                let message = "could not convert the result to JSON";
                Error::new(ErrorKind::Internal, message).with_source(source)
            })?;
            return print_result(&json);
        }
        let text = to_text(result);
        match text.is_empty() {
            true => Ok(()),
            false => print_result(text.trim_end_matches('\n')),
        }
    }
}

/// Prints a line on standard output. Succeeds if the reader has closed the pipe, as `head` does.
///
/// # Errors
/// [`ErrorKind::Internal`] if standard output cannot be written.
pub fn print_result(line: &str) -> Result<()> {
    write_bytes(anstream::stdout(), format!("{line}\n").as_bytes()).map(drop)
}

/// Writes to standard output or standard error. Returns false if the reader has closed the pipe.
pub(crate) fn write_bytes(mut stream: impl Write, bytes: &[u8]) -> Result<bool> {
    match stream.write_all(bytes).and_then(|()| stream.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => {
            Err(Error::new(ErrorKind::Internal, "could not write the output").with_source(error))
        }
    }
}

/// Prints a line on standard error. Ignores errors.
pub fn print_message(text: impl AsRef<str>) {
    let _ = writeln!(anstream::stderr().lock(), "{}", text.as_ref());
}

/// Formats a table without borders.
pub fn table(header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table
        .load_preset(presets::NOTHING)
        .set_content_arrangement(ContentArrangement::Disabled)
        .set_header(header);
    table.add_rows(rows);
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table
        .lines()
        .map(|line| line.trim_end().to_owned())
        .collect::<Vec<_>>()
        .join("\n")
}

/// Shows the current step of an operation. Prints nothing if standard error is not a terminal.
#[derive(Debug)]
pub struct Spinner {
    bar: Option<ProgressBar>,
    started_at: Instant,
}

impl Spinner {
    /// Shows a message until [`finish`](Self::finish).
    #[must_use]
    pub fn start(message: &str) -> Self {
        let bar = std::io::stderr().is_terminal().then(|| {
            let bar = ProgressBar::new_spinner().with_message(message.to_owned());
            if let Ok(style) = ProgressStyle::with_template("{spinner} {msg}") {
                bar.set_style(style);
            }
            bar.enable_steady_tick(Duration::from_millis(100));
            bar
        });
        Self {
            bar,
            started_at: Instant::now(),
        }
    }

    /// Replaces the message.
    pub fn set_message(&self, message: &str) {
        if let Some(bar) = &self.bar {
            bar.set_message(message.to_owned());
        }
    }

    /// Removes the spinner, and returns the elapsed time.
    pub fn finish(self) -> Duration {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
        self.started_at.elapsed()
    }
}
