//! Calls to other nodes. Each call has a connection of its own, which a [`CallTransport`] opens and authenticates.
//!
//! [`Caller`] sends the requests of [`protocol`], and `api/call_server.rs` executes them.

mod call;
mod protocol;
mod streams;
mod transport;
mod unconfirmed_runs;

pub(crate) use self::call::{CONNECT_TIMEOUT, Call, Caller};
pub(crate) use self::protocol::{Frame, PullMessage, Reply, Request};
pub(crate) use self::streams::{
    follow_changes, receive_output, receive_pull, receive_watch, relay_exec, to_channel,
};
pub use self::transport::{CallStream, CallTransport};
