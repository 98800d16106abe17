//! What all tasks of a node share: the layers below it, and the state of all parts.
//!
//! [`NodeView`] holds the parts, and passes changes between them. [`NodeContext`] has the view behind a lock.

mod addresses;
mod changes;
mod context;
mod membership;
mod publishing;
mod stored;
mod view;

pub(crate) use self::context::{Lifecycle, NodeContext, NodeIdentity};
pub(crate) use self::view::NodeView;

#[cfg(test)]
mod tests;
