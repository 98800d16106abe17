//! Checks whether the node uses the settings of its configuration.

use arpanet_node::config_edits::find_edits;
use arpanet_node::state_files::NodeState;

use super::Finding;
use crate::context::CommandContext;
use crate::service::AgentService;

pub(super) async fn findings(context: &CommandContext) -> Vec<Finding> {
    let Ok(Some(state)) = NodeState::read(&context.paths()) else {
        return Vec::new();
    };
    let edits = find_edits(&context.config, &state).await;
    let findings = edits.iter().map(|edit| {
        let hint = match &edit.obstacle {
            Some((_, hint)) => hint.as_str(),
            None if AgentService::find(context).is_ok_and(AgentService::is_enabled) => {
                "systemctl restart arpanet2 applies it"
            }
            None => "the next start applies it: arpanet2 stop, then arpanet2 start",
        };
        Finding::note("config", edit.message(), hint)
    });
    findings.collect()
}
