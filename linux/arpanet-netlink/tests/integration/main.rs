//! Tests with the real kernel, in new network namespaces.

#![allow(clippy::unwrap_used, clippy::print_stderr)]

mod conntrack;
mod kernel;
mod nftables;
mod undo_log;
mod wireguard;
