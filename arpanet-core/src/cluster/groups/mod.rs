//! Decides which member of each group gets its traffic. Without I/O.
//!
//! Each node publishes the result of the leader check for each of its members. All nodes derive the same leaders from these records.

mod former_leaders;
mod record;
mod table;

pub(crate) use self::former_leaders::{FormerLeaders, Reset};
pub(crate) use self::record::describe_members;
pub(crate) use self::table::Groups;
