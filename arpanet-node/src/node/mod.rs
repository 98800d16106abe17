//! A running node.

pub(crate) mod parts;
