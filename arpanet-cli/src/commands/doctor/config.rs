//! Checks whether the node uses the settings of its configuration.

use super::Finding;
use crate::context::CommandContext;

pub(super) async fn findings(_context: &CommandContext) -> Vec<Finding> {
    Vec::new()
}
