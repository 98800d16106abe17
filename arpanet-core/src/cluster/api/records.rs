//! The durable records of applications.

use std::collections::BTreeMap;

use crate::Result;
use crate::cluster::handle::Cluster;
use crate::cluster::records::{app_record_key, check_record_key, check_record_value};

/// # Records
impl Cluster {
    /// Creates or replaces a durable record of the application, such as the desired state of a service. A second call does nothing.
    ///
    /// All nodes store the records, and each of them can read and change them. So they are no place for secrets. When this returns,
    /// this node has stored the record, and has sent it to all live members. Cancellation does not undo the change.
    ///
    /// The last write to a key wins. If both sides of a partition write it, all nodes later keep the same one of the values.
    ///
    /// | limit | value |
    /// | --- | --- |
    /// | key | 1 to 100 ASCII letters, digits and `._-`, with single slashes between them |
    /// | value | 8,192 bytes |
    /// | records | 256 |
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidInput`](crate::ErrorKind::InvalidInput) for an invalid key or an oversized value, and [`ErrorKind::Exhausted`](crate::ErrorKind::Exhausted) for too many records
    /// - [`ErrorKind::Unavailable`](crate::ErrorKind::Unavailable) while this node is not in a cluster
    /// - those of the store. The change then applies, but a power failure can undo it.
    pub async fn put_record(&self, key: &str, value: &str) -> Result<()> {
        check_record_value(value)?;
        self.write_record(key, Some(value)).await
    }

    /// Deletes a durable record. A second call does nothing.
    ///
    /// The cluster stores the last 512 deletions. A node that has missed more of them can bring deleted records back.
    ///
    /// # Errors
    /// Same as [`put_record`](Self::put_record).
    pub async fn delete_record(&self, key: &str) -> Result<()> {
        self.write_record(key, None).await
    }

    /// Returns this node's copy of a durable record. Changes of other nodes appear shortly after they arrive.
    #[must_use]
    pub fn record(&self, key: &str) -> Option<String> {
        self.node().view().app_records.get(key).map(str::to_owned)
    }

    /// Returns this node's copies of the durable records whose keys start with `prefix`.
    #[must_use]
    pub fn records(&self, prefix: &str) -> BTreeMap<String, String> {
        self.node().view().app_records.with_prefix(prefix)
    }

    async fn write_record(&self, key: &str, value: Option<&str>) -> Result<()> {
        check_record_key(key)?;
        self.node().view().shared.check_is_open()?;
        let shared_key = app_record_key(key);
        // A write must supersede those that have returned on other nodes, even if the reconciler has not applied them yet.
        let published = self.node().published_values(&shared_key).await?;
        {
            let view = &mut *self.node().view();
            view.shared.check_is_open()?;
            for (_, encoded) in published {
                view.app_records
                    .merge(&mut view.shared, &shared_key, &encoded);
            }
            view.app_records.write(&mut view.shared, key, value)?;
        }
        self.reconciler().commit_shared_record(&shared_key).await
    }
}
