//! Containers, labels and events of one node, from another one.

mod commands;
mod embedded;
mod failures;

use serde_json::Value;

use crate::test_lab::{BINARY, TestLab};
use crate::waiting::wait_for_text;

/// Prints a line to each stream, and ends at once after SIGTERM.
const GREETER: &str =
    r#"sh -c 'echo hello from $(hostname); echo oops >&2; trap exit TERM; sleep 3600 & wait'"#;

/// The options of an instance of the service `web`.
const WEB: &str = "--net 10.1.0.0/16 --service web --port 80";

/// Runs [`GREETER`] with `arpanet2 run` on `node1`, and returns the container's name.
#[track_caller]
fn run_greeter(lab: &TestLab, options: &str) -> String {
    lab.shell("node1", &format!("{BINARY} run {options} {GREETER}"))
}

#[track_caller]
fn json(lab: &TestLab, host: &str, line: &str) -> Value {
    serde_json::from_str(&lab.arpanet2(host, &format!("{line} --json"))).unwrap()
}

/// Returns `NODE/NAME` for each container that `node1` finds in the cluster.
#[track_caller]
fn cluster_containers(lab: &TestLab) -> Vec<String> {
    let list = json(lab, "node1", "ps --cluster");
    let containers = list["containers"].as_array().unwrap().iter();
    let describe = |one: &Value| format!("{}/{}", one["node"], one["name"]).replace('"', "");
    containers.map(describe).collect()
}

/// A command on `node1` that runs until it ends or the lab is removed.
struct Background<'a> {
    lab: &'a TestLab,
    file: String,
}

impl<'a> Background<'a> {
    /// Starts a command. Its output has both streams, and ends with `exit CODE`.
    fn start(lab: &'a TestLab, name: &str, command: &str) -> Self {
        let file = format!("/var/lib/{name}.out");
        let script = format!(": >{file}; ({command}; echo exit $?) >{file} 2>&1 </dev/null &");
        lab.shell("node1", &script);
        Self { lab, file }
    }

    fn output(&self) -> String {
        self.lab.run("node1", &format!("cat {}", self.file))
    }

    /// Waits until the output contains a text, and returns it.
    #[track_caller]
    fn wait_for(&self, text: &str) -> String {
        wait_for_text(text, || self.output());
        self.output()
    }
}
