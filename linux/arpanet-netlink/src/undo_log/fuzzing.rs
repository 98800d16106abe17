//! The code of the fuzz target, which is also run by a test. Compiled with `--cfg fuzzing` or `test` only.
#![allow(
    missing_docs,
    clippy::missing_panics_doc,
    clippy::unwrap_used,
    reason = "for fuzz targets only"
)]

use super::log_file::parse_log;

/// Parses arbitrary bytes as an undo log. An incomplete last line must not change the result, and the accepted part must parse
/// again.
pub fn undo_log(bytes: &[u8]) {
    let Ok((records, complete_bytes)) = parse_log(bytes) else {
        return;
    };
    assert!(complete_bytes <= bytes.len());
    let (repeated, repeated_bytes) = parse_log(&bytes[..complete_bytes]).unwrap();
    assert_eq!((&repeated, repeated_bytes), (&records, complete_bytes));
    let unfinished = [&bytes[..complete_bytes], b"{\"change"].concat();
    assert_eq!(parse_log(&unfinished).unwrap(), (records, complete_bytes));
}

#[cfg(test)]
mod tests {
    use arpanet_testkit::corpus::{check_inputs, seed_directory};

    #[test]
    fn parses_arbitrary_bytes() {
        check_inputs(seed_directory("undo_log"), 10_000, super::undo_log);
    }
}
