//! Saves the named networks and drained nodes that an agent of the second release has only in memory.
//!
//! They would end with the agent if no other node is running. The next agent reads the file, stores its records and removes it.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::parent_id;
use std::path::Path;

use arpanet_core::{ErrorKind, Result};
use arpanet_node::state_files::{read_json, write_json};
use clap::Parser;
use serde_json::{Value, json};

use crate::args::{Cli, Command};
use crate::context::CommandContext;

/// The path in the state directory. The file maps keys of records to their values.
const RECORDS_FILE: &str = "records/upgrade.json";

/// Saves the records of the running agent, unless it stores them itself. Does nothing without an agent.
pub(crate) async fn save(context: &CommandContext) -> Result<()> {
    let client = context.client()?;
    // The second release lacks this route.
    let is_second_release = client.is_running().await
        && matches!(client.host_problems().await, Err(error) if error.kind() == ErrorKind::NotFound);
    if !is_second_release {
        return Ok(());
    }
    let paths = context.paths();
    let path = paths.state_dir().join(RECORDS_FILE);
    // After a failed upgrade, the second release runs again without the records that were saved from its last agent.
    let mut records: BTreeMap<String, Value> = match is_older(&path, &paths.socket()) {
        true => read_json(&path)?.unwrap_or_default(),
        false => BTreeMap::new(),
    };
    // With the logical time 0, every version that another node publishes takes precedence.
    for network in client.networks().await? {
        if network.driver.is_none() {
            let record = json!({"logical_time": 0, "removed": false, "net": network.net});
            records.insert(format!("network/{}", network.name), record);
        }
    }
    // A node that was removed from its cluster lists no nodes.
    for node in client.nodes().await.unwrap_or_default() {
        if node.drained {
            let record = json!({"logical_time": 0, "drained": true});
            records.insert(format!("drain/{}", node.address), record);
        }
    }
    match records.is_empty() && !path.exists() {
        true => Ok(()),
        false => write_json(&path, &records),
    }
}

/// Saves the records if `arpanet2 upgrade` runs this program to check its version.
///
/// The second release does not run the new program in any other way before it stops the agent.
pub(crate) fn save_during_version_check() -> Result<()> {
    if !std::env::args_os().skip(1).eq(["--version"]) {
        return Ok(());
    }
    // The options of the parent select the agent. Its environment is inherited.
    let line = std::fs::read(format!("/proc/{}/cmdline", parent_id())).unwrap_or_default();
    let arguments = line
        .strip_suffix(&[0])
        .unwrap_or(&line)
        .split(|byte| *byte == 0);
    let is_staged = std::env::current_exe()
        .is_ok_and(|program| program.extension() == Some(super::STAGED_EXTENSION.as_ref()));
    match Cli::try_parse_from(arguments.map(OsStr::from_bytes)) {
        Ok(Cli {
            global,
            command: Command::Upgrade { .. },
        }) if is_staged => crate::block_on(save(&CommandContext::new(global)?)),
        _ => Ok(()),
    }
}

/// Whether both files exist, and the first one was modified earlier.
fn is_older(file: &Path, other: &Path) -> bool {
    let modified = |path: &Path| path.metadata().and_then(|file| file.modified());
    matches!((modified(file), modified(other)), (Ok(file), Ok(other)) if file < other)
}
