//! Admits other nodes, by password or token, and follows changes of this node's role.

mod admission_policy;
mod role_follower;
mod token_uses;

pub(crate) use self::admission_policy::serve_admission;
pub(crate) use self::role_follower::{AppliedRole, RoleFollower};
pub(crate) use self::token_uses::TokenUses;
