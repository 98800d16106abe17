//! Prints results on standard output, and everything else on standard error.

pub(crate) mod journal;

use std::io::Write;
use std::time::Duration;

use arpanet_core::{Error, ErrorKind, Result};
use comfy_table::{Table, presets};
use indicatif::ProgressBar;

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
    table.load_preset(presets::NOTHING).set_header(header);
    table.add_rows(rows);
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.trim_fmt()
}

/// Shows the current step of an operation until it is dropped. Prints nothing if standard error is not a terminal.
#[must_use]
pub fn spinner(message: &str) -> ProgressBar {
    let spinner = ProgressBar::new_spinner().with_message(message.to_owned());
    if !spinner.is_hidden() {
        spinner.enable_steady_tick(Duration::from_millis(100));
    }
    spinner
}

/// Formats an optional cell of a table.
pub(crate) fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}
