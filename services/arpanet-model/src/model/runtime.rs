//! The runtimes of an engine on which the filter of an untrusted container works.
//!
//! The filter is in the host's kernel. gVisor and Kata Containers send packets from a network stack of their own, which bypasses it.
//! Sysbox gives a container the capability to remove it.

use serde_json::Value;

use crate::docker::Json;

/// The programs that run a container on the host's kernel, and the names under which engines usually list them.
const FILTERED: [&str; 6] = [
    "runc",
    "crun",
    "youki",
    "nvidia-container-runtime",
    "nvidia",
    "io.containerd.runc.v2",
];

/// Whether the filter works with the runtime that has this [program].
pub fn is_filtered(program: &str) -> bool {
    FILTERED.contains(&program)
}

/// Returns the file name of the program of a runtime, or else the runtime's name. An empty name selects the default.
///
/// `info` is the engine's response to `GET /info`.
pub fn program<'a>(info: &'a Value, name: &'a str) -> &'a str {
    let name = [name, info["DefaultRuntime"].text()]
        .into_iter()
        .find(|name| !name.is_empty())
        .unwrap_or("runc");
    let file = info["Runtimes"][name]["path"].text().rsplit('/').next();
    file.filter(|file| !file.is_empty()).unwrap_or(name)
}
