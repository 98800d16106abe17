//! Converts `ledger.jsonl` to the undo log.
//!
//! Links and namespaces stay in use. The router then undoes the rules and routes that it does not need, as after any restart.

use std::collections::BTreeMap;
use std::path::Path;

use arpanet_core::{Error, ErrorKind, Result};
use arpanet_netlink::{RecordedChange, Rule};
use arpanet_util::boot::BootId;
use arpanet_util::input::{self, MAX_STATE_BYTES};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Replacement, rename_fields};
use crate::Paths;
use crate::state::files::{file_error, if_exists};

const OLD_NAME: &str = "ledger.jsonl";
const NAME: &str = "undo-log.jsonl";

/// The changes to the host that the old release has not undone.
pub(super) struct Ledger {
    /// Rules that were removed since the last boot. The undo log has no such change, so they must be added again first.
    pub(super) removed_rules: Vec<Rule>,
    pub(super) replacement: Replacement,
}

impl Ledger {
    /// Returns `None` without a ledger. The replacement retains the records of an existing undo log.
    pub(super) fn read(paths: &Paths) -> Result<Option<Self>> {
        let read = |path: &Path| {
            if_exists(input::read(path, MAX_STATE_BYTES)).map_err(file_error("read", path))
        };
        let (path, log_path) = (paths.state_dir().join(OLD_NAME), paths.undo_log());
        if !path.exists() {
            return Ok(None);
        }
        let old_content = read(&path)?.unwrap_or_default();
        let log = read(&log_path)?.unwrap_or_default();
        let mut records = active_records(&log).ok_or_else(|| invalid(&log_path))?;
        let mut removed_rules = Vec::new();
        for old in active_records(&old_content).ok_or_else(|| invalid(&path))? {
            let change = convert(&old, &mut removed_rules).ok_or_else(|| invalid(&path))?;
            let Some(change) = change.map(|change| json!(change)) else {
                continue;
            };
            let is_same =
                |other: &Value| other["boot_id"] == old["boot"] && other["change"] == change;
            if !records.iter().any(is_same) {
                records.push(json!({"boot_id": old["boot"], "change": change}));
            }
        }
        let mut content = Vec::new();
        for (mut record, number) in records.into_iter().zip(1u64..) {
            record["number"] = number.into();
            content.extend(format!("{}\n", json!({"change": record})).bytes());
        }
        Ok(Some(Self {
            removed_rules,
            replacement: Replacement {
                old_name: OLD_NAME,
                old_content,
                name: NAME,
                content,
            },
        }))
    }
}

fn invalid(path: &Path) -> Error {
    let message = format!("the undo log {} is damaged", path.display());
    Error::new(ErrorKind::Corrupt, message)
        .with_hint("reboot this host, which undoes all changes in the file, and then delete it")
}

/// Returns the records of either format that are not undone, in order. Ignores an incomplete last line, whose change was not applied.
pub(super) fn active_records(content: &[u8]) -> Option<Vec<Value>> {
    let mut records = BTreeMap::new();
    let lines = content.split_inclusive(|byte| *byte == b'\n');
    for line in lines.filter(|line| line.ends_with(b"\n")) {
        let line: Value = serde_json::from_slice(line).ok()?;
        match line.get("change") {
            Some(record) => records.insert(record["number"].as_u64()?, record.clone()),
            None => records.remove(&line["undone"].as_u64()?),
        };
    }
    Some(records.into_values().collect())
}

/// Returns the change that remains to be undone for a record, or `None` if the record is invalid.
fn convert(record: &Value, removed_rules: &mut Vec<Rule>) -> Option<Option<RecordedChange>> {
    let rule = |rule: &Value| {
        let mut rule = rule.clone();
        rename_fields(&mut rule, &[("mark", "fwmark")]);
        Rule::deserialize(rule).ok()
    };
    let is_current = BootId::current().matches(record["boot"].as_str()?);
    let mut change = record["change"].clone();
    if let Some(added) = change.get("add_rule") {
        return Some(Some(RecordedChange::AddRule(rule(added)?)));
    }
    if let Some(moved) = change.get("move_rule") {
        let existed = &record["before"]["rules"];
        if is_current && existed["from"] != false {
            removed_rules.push(rule(&moved["from"])?);
        }
        let added = RecordedChange::AddRule(rule(&moved["to"])?);
        return Some((existed["to"] != true).then_some(added));
    }
    if let Some(pair) = change.get_mut("add_veth") {
        let names = [
            ("far_name", "peer_name"),
            ("far_namespace", "peer_namespace"),
        ];
        rename_fields(pair, &names);
    }
    RecordedChange::deserialize(change).ok().map(Some)
}
