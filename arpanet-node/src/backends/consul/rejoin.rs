//! Connects Consul's agents again after a partition, as soon as gossip detects its end.

use std::collections::BTreeSet;
use std::sync::Arc;

use arpanet_consul::ConsulAgent;
use arpanet_core::NodeAddr;
use arpanet_core::discovery::{Member, MemberState};
use arpanet_core::watch::{Change, Watch};
use tokio::sync::Notify;

/// Joins each server that becomes reachable, and all of them after a key rotation. Consul itself retries only every 30 seconds.
///
/// Failed attempts are not repeated. A starting agent joins by itself. If a leaving agent were joined, Serf would see it leave, and
/// then reject its name for minutes.
pub(super) async fn rejoin_servers(
    agent: Arc<ConsulAgent>,
    local_node: NodeAddr,
    mut members: Watch<NodeAddr, Member>,
    rotated: Arc<Notify>,
) {
    let mut servers = ServerTracker::default();
    loop {
        tokio::select! {
            change = members.next() => match change {
                Some(change) => servers.apply(local_node, change),
                None => return,
            },
            () = rotated.notified() => servers.to_join.clone_from(&servers.alive),
        }
        for node in std::mem::take(&mut servers.to_join) {
            if let Err(error) = agent.join(&[node.discovery()]).await {
                tracing::debug!(%error, %node, "could not join the Consul server of a node");
            }
        }
    }
}

/// The reachable servers, and those of them to join.
#[derive(Debug, Default)]
struct ServerTracker {
    alive: BTreeSet<NodeAddr>,
    to_join: BTreeSet<NodeAddr>,
}

impl ServerTracker {
    fn apply(&mut self, local_node: NodeAddr, change: Change<NodeAddr, Member>) {
        let is_alive_server = |member: &Member| {
            member.node != local_node && member.role.admits() && member.state == MemberState::Alive
        };
        match change {
            Change::Snapshot(members) => {
                let is_down = |node: &NodeAddr| {
                    members
                        .get(node)
                        .is_none_or(|member| member.state == MemberState::Down)
                };
                self.alive.retain(|node| !is_down(node));
                self.to_join.retain(|node| !is_down(node));
                for server in members.into_values().filter(is_alive_server) {
                    self.add(server.node);
                }
            }
            Change::Upsert(node, member) if is_alive_server(&member) => self.add(node),
            Change::Upsert(node, member) if member.state == MemberState::Down => self.remove(node),
            Change::Removed(node) => self.remove(node),
            _ => {}
        }
    }

    fn add(&mut self, node: NodeAddr) {
        if self.alive.insert(node) {
            self.to_join.insert(node);
        }
    }

    fn remove(&mut self, node: NodeAddr) {
        self.alive.remove(&node);
        self.to_join.remove(&node);
    }
}

#[cfg(test)]
mod tests {
    use arpanet_core::roster::Role;

    use super::*;

    fn member(text: &str, role: Role, state: MemberState) -> Member {
        let node: NodeAddr = text.parse().unwrap();
        let name = format!("node{}", node.octets()[1]).parse().unwrap();
        let mut member = Member::new(node, name, role);
        member.state = state;
        member
    }

    fn snapshot(members: &[Member]) -> Change<NodeAddr, Member> {
        let members = members.iter().cloned();
        Change::Snapshot(members.map(|member| (member.node, member)).collect())
    }

    #[test]
    fn joins_a_server_once_each_time_it_returns() {
        use MemberState::{Alive, Down, Suspect};
        let [local_node, other]: [NodeAddr; 2] = ["0.1", "0.2"].map(|node| node.parse().unwrap());
        let local = member("0.1", Role::Boot, Alive);
        let server = |state| member("0.2", Role::Server, state);
        let client = member("0.3", Role::Client, Alive);
        let mut servers = ServerTracker::default();
        let mut joined_after = |change| {
            servers.apply(local_node, change);
            let to_join = std::mem::take(&mut servers.to_join);
            to_join.into_iter().collect::<Vec<_>>()
        };
        let first = snapshot(&[local.clone(), server(Alive), client.clone()]);
        assert_eq!(joined_after(first.clone()), [other]);
        assert_eq!(joined_after(first), []);
        for (state, count) in [(Suspect, 0), (Alive, 0), (Down, 0), (Alive, 1)] {
            let change = Change::Upsert(other, server(state));
            assert_eq!(joined_after(change).len(), count, "{state:?}");
        }
        assert_eq!(joined_after(Change::Upsert(client.node, client)), []);
        for without_server in [
            snapshot(std::slice::from_ref(&local)),
            snapshot(&[local, server(Down)]),
        ] {
            assert_eq!(joined_after(without_server), []);
            assert_eq!(joined_after(snapshot(&[server(Alive)])), [other]);
        }
        assert_eq!(joined_after(Change::Removed(other)), []);
        assert_eq!(joined_after(snapshot(&[server(Alive)])), [other]);
    }

    #[test]
    fn does_not_join_a_server_that_left() {
        let [local_node, other]: [NodeAddr; 2] = ["0.1", "0.2"].map(|node| node.parse().unwrap());
        let server = |state| Change::Upsert(other, member("0.2", Role::Server, state));
        let mut servers = ServerTracker::default();
        servers.apply(local_node, server(MemberState::Alive));
        servers.apply(local_node, server(MemberState::Suspect));
        assert_eq!(servers.to_join, [other].into());
        for left in [
            server(MemberState::Down),
            Change::Removed(other),
            snapshot(&[]),
        ] {
            servers.apply(local_node, left);
            assert!(servers.to_join.is_empty() && servers.alive.is_empty());
            servers.apply(local_node, server(MemberState::Alive));
            assert_eq!(servers.to_join, [other].into());
        }
    }
}
