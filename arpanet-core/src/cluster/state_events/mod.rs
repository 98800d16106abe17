//! The state of the whole cluster as a stream of events.
//!
//! While there are readers, `api/event_feed.rs` watches discovery and the containers of all nodes. It writes the differences to the
//! [`log`], which all readers share.

mod events;
mod log;

pub use self::events::{EventId, StateChange, StateEvent, StateEvents};
pub(crate) use self::log::{EventFeed, EventLog, LogReader, Topic};
