//! Commands that need no node.
//!
//! `arpanet-e2e` needs this file, too: without an integration test in this package, `cargo test` would not build `arpanet2`.

#![allow(clippy::unwrap_used)]

use std::process::Command;

/// Runs a command that must succeed, and returns its output.
fn arpanet2(line: &str) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_arpanet2"));
    let output = command.args(line.split(' ')).output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn completions_and_manual_pages_contain_all_commands() {
    let help = arpanet2("--help");
    let commands: Vec<&str> = help
        .lines()
        .skip_while(|line| *line != "Cluster:")
        .take_while(|line| *line != "Global options:")
        .filter_map(|line| line.strip_prefix("  "))
        .filter_map(|line| line.split_whitespace().next())
        .collect();
    assert!(commands.len() >= 30, "{commands:?}");
    let directory = tempfile::tempdir().unwrap();
    arpanet2(&format!("man --out {}", directory.path().display()));
    for shell in ["bash", "zsh", "fish"] {
        let completions = arpanet2(&format!("completions {shell}"));
        for command in &commands {
            assert!(completions.contains(command), "{shell}: {command}");
        }
    }
    for command in commands {
        let page = directory.path().join(format!("arpanet2-{command}.1"));
        assert!(page.exists(), "{}", page.display());
        let help = arpanet2(&format!("{command} -h"));
        assert!(help.contains("\nGlobal options:\n      --json"), "{help}");
    }
}
