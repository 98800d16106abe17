//! Anti-entropy: two nodes find their differences in roster, members and records, and exchange what is missing.
//!
//! [`client`] drives a synchronization, [`server`] answers its requests. Start reading at [`SyncSession`].

mod client;
mod server;

pub(super) use self::client::{QueuedSync, SyncScope, SyncSession};
