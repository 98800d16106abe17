//! The state of the cluster for which the agent sends no events.

use std::collections::BTreeMap;

use arpanet_client::{
    ListedIngress, ListedNode, NetworkDetails, NodeClient, NodeDetails, NodeSummary, StackInfo,
};
use arpanet_core::cluster::MembershipProblemKind;
use arpanet_core::{NodeAddr, Result};
use serde::Serialize;

#[derive(Debug, Serialize)]
pub(crate) struct Details {
    /// The node of the agent.
    node: NodeSummary,
    stack: StackInfo,
    nodes: Vec<NodeDetails>,
    stopped_nodes: Vec<ListedNode>,
    disconnected_nodes: Vec<NodeAddr>,
    downtimes_s: BTreeMap<NodeAddr, u64>,
    is_catalog_stale: bool,
    is_removed: bool,
    networks: Vec<NetworkDetails>,
    ingress: Vec<ListedIngress>,
    notices: Vec<Notice>,
}

/// A problem of the agent's own node, or a recommendation.
#[derive(Debug, Serialize)]
struct Notice {
    is_failure: bool,
    message: String,
    hint: String,
}

impl Details {
    pub(crate) async fn fetch(agent: &NodeClient) -> Result<Self> {
        let (details, nodes, networks, ingress, membership, host, families) = tokio::try_join!(
            agent.status_details(),
            agent.node_details(),
            agent.network_details(),
            agent.ingress(),
            agent.membership_problems(),
            agent.host_problems(),
            agent.family_mismatch(),
        )?;
        let is_removed = membership
            .iter()
            .any(|it| it.kind == MembershipProblemKind::Removed);
        let membership = membership.into_iter().map(|problem| Notice {
            is_failure: problem.kind.is_failure(),
            message: problem.message,
            hint: problem.hint,
        });
        let host = host.into_iter().chain(families).map(|problem| Notice {
            is_failure: true,
            message: problem.message,
            hint: problem.hint.unwrap_or_default(),
        });
        let mut notices: Vec<Notice> = membership.chain(host).collect();
        // The advice repeats these problems, and adds others.
        for advice in details.status.advice {
            if !notices.iter().any(|it| advice.starts_with(&it.message)) {
                let (message, hint) = advice.split_once("; ").unwrap_or((&advice, ""));
                notices.push(Notice {
                    is_failure: false,
                    message: message.to_owned(),
                    hint: hint.to_owned(),
                });
            }
        }
        Ok(Self {
            node: details.status.node,
            stack: details.status.stack,
            nodes,
            stopped_nodes: details.stopped_nodes,
            disconnected_nodes: details.disconnected_nodes,
            downtimes_s: details.downtimes_s,
            is_catalog_stale: details.status.stale,
            is_removed,
            networks,
            ingress,
            notices,
        })
    }
}
