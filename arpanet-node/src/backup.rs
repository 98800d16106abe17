//! Backups of a node.
