//! Backs the data of services up with restic, and restores it. This crate is internal to arpanet2; `docs/contributing/architecture/backups.md` explains its design.
#![cfg_attr(test, allow(clippy::unwrap_used))]

mod backup;
mod backups;
mod catalog;
mod context;
mod decisions;
mod group;
mod holders;
mod layout;
mod leaders;
mod migration;
mod peers;
mod restic;
mod restore;
mod settings;
mod status;
mod store;
mod tasks;
mod upkeep;

pub use self::backups::NodeBackups;
pub use self::context::{Directories, Host, Invocation, Setup};
pub use self::settings::stored_passwords;
