//! The output of a process, and checks of it.

use std::process::Output;

/// The exit code and the trimmed output of a process.
#[derive(Debug)]
pub(crate) struct ProcessOutput {
    pub(crate) code: Option<i32>,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl ProcessOutput {
    pub(crate) fn is_success(&self) -> bool {
        self.code == Some(0)
    }
}

impl From<Output> for ProcessOutput {
    fn from(output: Output) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
        Self {
            code: output.status.code(),
            out: text(&output.stdout),
            err: text(&output.stderr),
        }
    }
}

#[track_caller]
pub(super) fn expect_success(host: &str, command: &str, output: ProcessOutput) -> String {
    assert!(output.is_success(), "{host}: {command}: {output:?}");
    output.out
}

/// Checks that a command has printed only an error, after possible warnings, with a hint and all these texts.
#[track_caller]
pub(crate) fn check_error(output: &ProcessOutput, line: &str, exit_code: i32, texts: &[&str]) {
    assert_eq!(output.code, Some(exit_code), "{line}: {output:?}");
    assert_eq!(output.out, "", "{line}: {output:?}");
    let mut lines = output
        .err
        .lines()
        .skip_while(|line| line.starts_with("warning: "));
    let is_error = lines.next().is_some_and(|line| line.starts_with("error: "));
    assert!(is_error, "{line}: {output:?}");
    assert_contains(&output.err, &[texts, &["hint: "]].concat());
}

/// Checks that a text contains all these parts.
#[track_caller]
pub(crate) fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is missing in:\n{text}");
    }
}
