//! Keeps a copy of a directory tree on another node up to date, in *passes*. Each pass sends only what differs from the previous one.
//!
//! The [`Sender`] remembers the tree as it has sent it, with a hash of each block. The [`Receiver`] lists its own tree, and hashes
//! the blocks that it reads back. Each pass ends with a comparison of both. While the original changes, a pass sends a mixture of
//! its states, and the next one corrects that. All functions block, and after an error neither side can continue.

mod blocks;
mod changes;
mod receiver;
mod sender;
#[cfg(test)]
mod tests;
mod tree;

pub(crate) use self::blocks::BlockSize;
pub(crate) use self::changes::read_batch;
pub(crate) use self::receiver::{Outcome, Receiver};
pub(crate) use self::sender::Sender;
