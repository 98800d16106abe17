//! Reads and truncates the router's log, which grows while no agent is running.

use std::fs::OpenOptions;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::Path;

use arpanet_util::input::read_tail;

const MAX_LOG_BYTES: u64 = 1 << 20;
const TRUNCATED_LOG_BYTES: u64 = 64 << 10;
/// The size of the excerpt in error messages.
const TAIL_BYTES: u64 = 1_000;

/// Returns the last lines of the log, joined by semicolons.
pub(crate) fn tail(path: &Path) -> io::Result<String> {
    let text = read_tail(path, TAIL_BYTES)?;
    Ok(text.lines().map(str::trim).collect::<Vec<_>>().join("; "))
}

/// Truncates a large log to its last lines. Succeeds if the file does not exist. The router must open the log in append mode.
/// Lines that it writes at the same moment can be lost.
pub(crate) fn truncate_if_large(path: &Path) -> io::Result<()> {
    let mut file = match OpenOptions::new().read(true).append(true).open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    let length = file.metadata()?.len();
    if length <= MAX_LOG_BYTES {
        return Ok(());
    }
    let mut recent = Vec::new();
    file.seek(SeekFrom::Start(length - TRUNCATED_LOG_BYTES))?;
    (&file).take(TRUNCATED_LOG_BYTES).read_to_end(&mut recent)?;
    let first_newline = recent.iter().position(|byte| *byte == b'\n');
    file.set_len(0)?;
    file.write_all(&recent[first_newline.map_or(0, |end| end + 1)..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncates_a_large_log_to_its_last_lines() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        truncate_if_large(&path).unwrap();
        let mut writer = OpenOptions::new()
            .append(true)
            .create(true)
            .open(&path)
            .unwrap();
        writer.write_all(b"first\n").unwrap();
        truncate_if_large(&path).unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), b"first\n");
        for number in 0..100_000 {
            writeln!(writer, "line {number:06}").unwrap();
        }
        truncate_if_large(&path).unwrap();
        writeln!(writer, "the end").unwrap();
        let text = std::fs::read_to_string(&path).unwrap();
        assert!(
            text.len() as u64 <= TRUNCATED_LOG_BYTES + 8,
            "{}",
            text.len()
        );
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines[0].starts_with("line ") && lines[0].len() == 11);
        assert_eq!(lines[lines.len() - 2..], ["line 099999", "the end"]);
        assert!(tail(&path).unwrap().ends_with("; line 099999; the end"));
    }
}
