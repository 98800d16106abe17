//! Labels and resources, which each node publishes about itself.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ingress::accepting_addresses;
use crate::{Error, ErrorKind, Result};

const MAX_KEY_BYTES: usize = 63;
/// All labels fit into a record, even if JSON doubles the length of their values.
const MAX_VALUE_BYTES: usize = 200;

/// The labels of a node, by key.
pub type NodeLabels = BTreeMap<String, String>;

/// New values of labels, by key. `None` removes a label.
pub type LabelChanges = BTreeMap<String, Option<String>>;

/// The capacity of a node's host, and its use by all processes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
#[non_exhaustive]
pub struct NodeResources {
    /// The number of logical CPUs.
    pub cpus: u32,
    /// The busy share of all CPUs, from 0 to 100.
    pub cpu_used_percent: u32,
    /// The size of the memory.
    pub memory_bytes: u64,
    /// The memory that is not available for new programs.
    pub memory_used_bytes: u64,
    /// The size of the file system with the containers.
    pub disk_bytes: u64,
    /// The part of it that is not available.
    pub disk_used_bytes: u64,
    /// The number of running containers that arpanet2 manages.
    pub containers: u32,
}

/// Checks the keys and values of labels, without the limit of their number.
///
/// # Errors
/// [`ErrorKind::InvalidInput`]
pub fn check_labels(changes: &LabelChanges) -> Result<()> {
    for (key, value) in changes {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._/-".contains(&byte);
        if !(1..=MAX_KEY_BYTES).contains(&key.len()) || !key.bytes().all(is_allowed) {
            let message = format!("{:?} is not a valid key of a label", Error::sanitize(key));
            return Err(
                Error::new(ErrorKind::InvalidInput, message).with_hint(format!(
                    "a key has 1 to {MAX_KEY_BYTES} letters, digits, ., _, / and -"
                )),
            );
        }
        let value = value.as_deref().unwrap_or_default();
        if value.len() > MAX_VALUE_BYTES || value.contains(char::is_control) {
            let message = format!("the value of the label {key} is not valid");
            return Err(
                Error::new(ErrorKind::InvalidInput, message).with_hint(format!(
                    "a value has at most {MAX_VALUE_BYTES} bytes, and no control characters"
                )),
            );
        }
    }
    let values = changes.iter();
    let values = values.filter_map(|(key, value)| Some((key.clone(), value.clone()?)));
    accepting_addresses(&values.collect()).map(drop)
}
