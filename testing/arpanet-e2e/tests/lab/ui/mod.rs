//! `arpanet2 ui`: the command, and its page in headless Chromium.

mod command;
mod failures;
mod projects;
mod views;

use std::path::Path;
use std::process::{Child, Command, Stdio};

use arpanet_test_support::browser::Browser;
use serde::Deserialize;

use crate::test_lab::{BINARY, TestLab};

/// The output of `arpanet2 ui --json`.
#[derive(Debug, Deserialize)]
struct Invitation {
    url: String,
    ssh_command: String,
}

/// A program that serves the page, until this value is dropped.
struct Server {
    process: Child,
    invitation: Invitation,
}

impl Server {
    fn start(command: &mut Command) -> Self {
        let mut process = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut output = serde_json::Deserializer::from_reader(process.stdout.take().unwrap());
        let invitation = Invitation::deserialize(&mut output).unwrap();
        Self {
            process,
            invitation,
        }
    }

    /// Serves the cluster of `node1` in the machine's own network namespace, in which the browser runs.
    fn of(lab: &TestLab) -> Self {
        let run_dir = lab.hosts.host_path("node1", Path::new("/run/arpanet2"));
        let mut command = Command::new(BINARY);
        Self::start(
            command
                .args(["ui", "--json", "--listen", "0", "--run-dir"])
                .arg(run_dir.unwrap()),
        )
    }

    fn open(&self) -> Browser {
        let browser = Browser::start();
        browser.open(&self.invitation.url);
        browser
    }

    /// Sends SIGINT, and returns the exit code.
    fn interrupt(&mut self) -> Option<i32> {
        if let Ok(None) = self.process.try_wait() {
            let pid = nix::unistd::Pid::from_raw(self.process.id().cast_signed());
            let _ = nix::sys::signal::kill(pid, nix::sys::signal::SIGINT);
        }
        self.process.wait().ok()?.code()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.interrupt();
    }
}
