//! Publishes the records in which a node describes itself, and reads those that the reconciler has not applied yet.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::Serialize;

use super::context::NodeContext;
use crate::addr::PluginBlock;
use crate::cluster::records::{NodeRecord, record};
use crate::membership::node_labels::NodeLabels;
use crate::watch::Change;
use crate::{NodeAddr, Result};

impl NodeContext {
    /// Publishes this node's record, with the plugin subnets in which it has a container.
    pub(crate) async fn publish_node_record(&self, plugins: BTreeSet<PluginBlock>) -> Result<()> {
        let value = record::encode(&NodeRecord {
            version: self.identity.version.clone(),
            discovery: Some(self.discovery.name().to_owned()),
            overlay: Some(self.overlay.name().to_owned()),
            plugins: Some(plugins),
            has_network_table: true,
            has_role_changes: true,
            serves_calls: self.identity.serves_calls,
            runtime: self
                .runtime
                .as_ref()
                .filter(|_| self.identity.serves_calls)
                .map(|runtime| (runtime.name().to_owned(), runtime.capabilities())),
        })?;
        self.discovery
            .publish(record::NODE_KEY, value)
            .await
            .map(drop)
    }

    pub(crate) async fn publish_labels(&self, labels: &NodeLabels) -> Result<()> {
        let published = self
            .discovery
            .publish(record::LABELS_KEY, record::encode(labels)?);
        published.await.map(drop)
    }

    /// Publishes a list about this host, unless it is published already.
    pub(crate) async fn publish_report(
        &self,
        key: &str,
        items: &[impl Serialize + Sync],
    ) -> Result<()> {
        let value = record::encode(&items)?;
        let is_current = {
            let mut view = self.view();
            let previous = view.networks.reports.published.get(key).cloned();
            view.networks.reports.update(self.addr, key, &value);
            match previous {
                Some(previous) => previous == value,
                // Discovery removes a record of the previous process unless it is published again.
                None => items.is_empty() && view.records.get(self.addr, key).is_none(),
            }
        };
        if !is_current && self.discovery.capabilities().records {
            self.discovery.publish(key, value.clone()).await?;
            let published = &mut self.view().networks.reports.published;
            published.insert(key.to_owned(), value);
        }
        Ok(())
    }

    /// Returns the values that reachable nodes publish under a key, including those that the reconciler has not applied yet.
    pub(crate) async fn published_values(&self, key: &str) -> Result<Vec<(NodeAddr, Bytes)>> {
        let mut watch = self.discovery.watch_records(key).await?;
        let Some(Change::Snapshot(records)) = watch.next().await else {
            return Ok(Vec::new());
        };
        let records = records.into_iter();
        let current = records.filter(|((_, other), record)| other == key && !record.suspended);
        Ok(current.map(|((node, _), it)| (node, it.value)).collect())
    }
}
