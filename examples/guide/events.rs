use arpanet_node::arpanet_core::{cluster::StateChange, discovery::MemberState};
use arpanet_node::{Cluster, NodeAddr};

/// Waits until a node is down. Returns `None` if this node stops first.
pub async fn next_failed_node(cluster: &Cluster) -> Option<NodeAddr> {
    let mut events = cluster.state_events();
    loop {
        if let StateChange::Member { address, state, .. } = events.next().await?.change
            && state == MemberState::Down
        {
            return Some(address);
        }
    }
}
