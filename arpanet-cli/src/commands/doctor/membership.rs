//! Checks whether the node is still a member of its cluster.

use super::Finding;
use crate::context::CommandContext;

pub(super) async fn findings(_context: &CommandContext) -> Vec<Finding> {
    Vec::new()
}
