//! Labels and resources, which each node publishes about itself.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::node_view::NodeView;
use super::remote::Request;
use super::{Cluster, NodeInner, record};
use crate::ingress::accepting_addresses;
use crate::{Error, ErrorKind, NodeAddr, Result};

const LABELS_KEY: &str = "labels";
const RESOURCES_KEY: &str = "resources";

const MAX_LABELS: usize = 32;
const MAX_KEY_BYTES: usize = 63;
/// All labels fit into a record, even if JSON doubles the length of their values.
const MAX_VALUE_BYTES: usize = 200;

/// Time for which a change waits until this node's list has it.
const VISIBLE_TIMEOUT: Duration = Duration::from_secs(1);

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

impl NodeView {
    pub(super) fn labels(&self, node: NodeAddr) -> NodeLabels {
        let published = self.records.get(node, LABELS_KEY);
        let labels = published.and_then(|published| record::decode(&published.value));
        labels.unwrap_or_default()
    }

    pub(super) fn resources(&self, node: NodeAddr) -> Option<NodeResources> {
        record::decode(&self.records.get(node, RESOURCES_KEY)?.value)
    }
}

impl Cluster {
    /// Sets and removes labels of a running node, and returns all its labels. A second call does nothing.
    ///
    /// The node has stored them when this returns. It can have 32 labels. A key has 1 to 63 letters, digits, `.`, `_`, `/` and `-`, and
    /// a value at most 200 bytes.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidInput`] beyond these limits, and those of [`NodeRuntime`](super::NodeRuntime). After an error of the store,
    /// the change applies, but a power failure can undo it.
    pub async fn update_labels(
        &self,
        node: NodeAddr,
        changes: &LabelChanges,
    ) -> Result<NodeLabels> {
        check_labels(changes)?;
        let mut reconciled = self.node.reconcile_count.subscribe();
        let request = Request::UpdateNodeLabels(changes.clone());
        let labels: NodeLabels = self.on(node).call(request).await?;
        let is_visible = || self.node.view().labels(node) == labels;
        let visible = async { while !is_visible() && reconciled.changed().await.is_ok() {} };
        // Another call can have changed the labels again.
        let _ = timeout(VISIBLE_TIMEOUT, visible).await;
        Ok(labels)
    }

    /// Publishes the resources of this node, for [`nodes`](Self::nodes). Each change sends a message to all nodes.
    ///
    /// # Errors
    /// Those of [`Discovery::publish`](crate::Discovery::publish).
    pub async fn publish_resources(&self, resources: &NodeResources) -> Result<()> {
        let value = record::encode(resources)?;
        let published = self.node.discovery.publish(RESOURCES_KEY, value);
        published.await.map(drop)
    }
}

impl NodeInner {
    pub(super) async fn update_labels(&self, changes: LabelChanges) -> Result<NodeLabels> {
        check_labels(&changes)?;
        let _guard = self.label_lock.lock().await;
        let mut labels = self.current_membership()?.labels.clone();
        for (key, value) in changes {
            match value {
                Some(value) => labels.insert(key, value),
                None => labels.remove(&key),
            };
        }
        if labels.len() > MAX_LABELS {
            let message = format!("a node can have at most {MAX_LABELS} labels");
            return Err(Error::new(ErrorKind::InvalidInput, message)
                .with_hint("remove one first: arpanet2 label NODE KEY-"));
        }
        self.publish_labels(&labels).await?;
        {
            let mut view = self.view();
            view.ingress.labels = labels.clone();
            view.records.ingress.has_changed = true;
        }
        self.wake_reconciler.notify_one();
        // `flush` retries a failed write, and returns its error.
        let _ = self.membership.update(
            |membership| membership.labels == labels,
            |membership| membership.labels = labels.clone(),
        );
        self.membership.flush().await?;
        Ok(labels)
    }

    pub(super) async fn publish_labels(&self, labels: &NodeLabels) -> Result<()> {
        let published = self.discovery.publish(LABELS_KEY, record::encode(labels)?);
        published.await.map(drop)
    }
}
