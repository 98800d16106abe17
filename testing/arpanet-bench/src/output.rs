//! Prints results, progress and errors.

use std::io::{self, Write};
use std::time::Duration;

use arpanet_core::{Error, ErrorKind, Result};
use indicatif::ProgressBar;

/// Prints a line on standard output.
pub(crate) fn print_result(text: &str) -> Result<()> {
    let error =
        |source| Error::new(ErrorKind::Internal, "could not write the output").with_source(source);
    writeln!(io::stdout(), "{text}").map_err(error)
}

/// Prints a line on standard error. Ignores errors.
pub(crate) fn print_message(text: &str) {
    let _ = writeln!(io::stderr(), "{text}");
}

pub(crate) fn print_error(error: &Error) {
    print_message(&format!("error: {}", error.message_with_causes()));
    if let Some(hint) = error.hint() {
        print_message(&format!("hint: {hint}"));
    }
}

/// Shows the current step on a terminal until it is dropped.
pub(crate) fn spinner(message: &'static str) -> ProgressBar {
    let progress = ProgressBar::new_spinner().with_message(message);
    progress.enable_steady_tick(Duration::from_millis(100));
    progress
}
