//! The nodes of the cluster: their states, roles, drains and join tokens, and the membership that this node stores.
//!
//! Start with [`Members`].

mod drain;
mod members;
mod problems;
mod roles;
mod tokens;
mod writer;

pub(crate) use self::drain::{Drain, drain_key};
pub(crate) use self::members::{Members, REPLICA_NODES, is_server};
pub(crate) use self::problems::removal_problem;
pub use self::problems::{MembershipProblem, MembershipProblemKind};
pub use self::roles::RoleChange;
pub(crate) use self::roles::Roles;
pub(crate) use self::tokens::{MAX_TOKENS, TokenRecord, TokenTable, token_key};
pub(crate) use self::writer::MembershipWriter;

#[cfg(test)]
mod tests;
