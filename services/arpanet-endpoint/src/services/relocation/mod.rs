//! Brings containers to other nodes: on request ([`moves`]), or after the failure of their host ([`failover`]).
//!
//! The container's node describes it in a [recipe](super::recipe), the new node creates a [successor](super::successor) from that, and the
//! [replacement](super::replacement) does the rest. For failover, [`deputies`] get the recipe in advance, and keep its images on
//! [`standby`]. Containers with volumes need a [`transfer`]. The [`members`] of a group move in turn.

pub(super) mod deputies;
pub(crate) mod failover;
mod members;
pub(crate) mod moves;
mod shared_facts;
pub(crate) mod standby;
pub(super) mod survey;
pub(crate) mod transfer;
mod written_files;
