//! The tables of `iptables-legacy`, which netlink does not report.

use std::fs;

use arpanet_core::Result;

use crate::Namespace;

impl Namespace {
    /// Whether `iptables-legacy` has this table. Changes nothing, unlike a query by that program, which creates the table.
    ///
    /// # Errors
    /// Same as [`run`](Self::run).
    pub fn has_legacy_iptables_table(&self, table: &str) -> Result<bool> {
        let tables = self.run(|| fs::read_to_string("/proc/thread-self/net/ip_tables_names"))?;
        Ok(tables.is_ok_and(|tables| tables.lines().any(|name| name == table)))
    }
}
