//! The procedures of docs/recovery.md, with the commands on that page.
