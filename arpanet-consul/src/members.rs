//! Cluster members: nodes that have registered the service [`MEMBER_SERVICE`], with their state in Serf.

use std::collections::BTreeMap;
use std::time::Duration;

use arpanet_core::discovery::{Member, MemberState};
use arpanet_core::task::spawn_boxed;
use arpanet_core::watch::{Watch, WatchHub};
use arpanet_core::{NodeAddr, Result};
use tokio::sync::watch;

use crate::blocking_query::watch_with_guard;
use crate::catalog_reader::CatalogReader;
use crate::query::QueryResult;
use crate::translate::{MEMBER_SERVICE, to_member};
use crate::wire::{SerfMember, ServiceEntry};

/// Time between queries of Serf's members, for which there is no blocking query.
const SERF_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Members, with the names of their nodes in Consul.
pub(crate) type ConsulMembers = Vec<(String, Member)>;

/// Combines the catalog with the local agent's view.
///
/// If the local agent can't reach a member that the catalog considers alive, the member is suspect until the leader
/// decides. Without a leader, it is down.
pub(crate) fn merge_serf_state(
    members: &ConsulMembers,
    serf: &[SerfMember],
    has_leader: bool,
) -> BTreeMap<NodeAddr, Member> {
    let mut merged: BTreeMap<NodeAddr, Member> = BTreeMap::new();
    for (name, member) in members {
        let is_reachable = SerfMember::is_alive(serf, name);
        let state = match member.state {
            MemberState::Alive if !is_reachable && has_leader => MemberState::Suspect,
            MemberState::Alive if !is_reachable => MemberState::Down,
            state => state,
        };
        let member = member
            .clone()
            .state(state)
            .reachable(is_reachable && state != MemberState::Down);
        // A node that returned with another name in Consul has two entries until the old one is removed.
        let other = merged.get(&member.node);
        if other.is_none_or(|other| other.state != MemberState::Alive) {
            merged.insert(member.node, member);
        }
    }
    merged
}

/// Returns the members in the catalog.
pub(crate) async fn catalog_members(catalog: &CatalogReader) -> Result<QueryResult<ConsulMembers>> {
    let entries = catalog.service_entries(MEMBER_SERVICE).await?;
    Ok(entries.map(to_members))
}

fn to_members(entries: Vec<ServiceEntry>) -> ConsulMembers {
    entries.iter().filter_map(to_member).collect()
}

/// Watches members until the watch is dropped or the backend stops.
pub(crate) async fn watch(catalog: &CatalogReader) -> Result<Watch<NodeAddr, Member>> {
    let first = catalog_members(catalog).await?;
    let mut serf = catalog.client.serf_members().await?;
    let hub = WatchHub::new();
    hub.replace(merge_serf_state(&first.value, &serf, first.has_leader));
    hub.set_stale(!first.has_leader);

    let cancel = catalog.cancel.child_token();
    let subscriber = watch_with_guard(&hub, &cancel);
    let (client, mut query) = (catalog.client.clone(), catalog.watch_query(first.index));
    let (latest, mut changes) = watch::channel(first);
    spawn_boxed(async move {
        let follow_catalog = async {
            loop {
                let read = |options| client.health_service(MEMBER_SERVICE, options);
                let entries = query.next(read).await;
                latest.send_modify(|latest| match entries {
                    Some(entries) => *latest = entries.map(to_members),
                    None => latest.has_leader = false,
                });
            }
        };
        let poll_serf = async {
            loop {
                let _ = tokio::time::timeout(SERF_POLL_INTERVAL, changes.changed()).await;
                if let Ok(current) = client.serf_members().await {
                    serf = current;
                }
                let members = changes.borrow_and_update();
                hub.set_stale(!members.has_leader);
                hub.replace(merge_serf_state(&members.value, &serf, members.has_leader));
            }
        };
        let both = futures_util::future::join(follow_catalog, poll_serf);
        cancel.run_until_cancelled(both).await;
        hub.close();
    });
    Ok(subscriber)
}

#[cfg(test)]
mod tests {
    use arpanet_core::roster::Role;

    use super::*;

    fn node(address: &str, consul: &str, state: MemberState) -> (String, Member) {
        let member = Member::new(
            address.parse().unwrap(),
            consul.parse().unwrap(),
            Role::Server,
        );
        (consul.to_owned(), member.state(state))
    }

    fn serf(name: &str, status: u8) -> SerfMember {
        SerfMember {
            name: name.to_owned(),
            status,
        }
    }

    #[test]
    fn unreachable_members_are_suspect_with_a_leader_and_down_without() {
        let members = vec![
            node("0.1", "a", MemberState::Alive),
            node("0.2", "b", MemberState::Alive),
            node("0.3", "c", MemberState::Down),
        ];
        let serf = [serf("a", 1), serf("b", 4), serf("c", 1)];
        let states = |has_leader| -> Vec<(MemberState, bool)> {
            merge_serf_state(&members, &serf, has_leader)
                .into_values()
                .map(|member| (member.state, member.reachable))
                .collect()
        };
        let (alive, down) = ((MemberState::Alive, true), (MemberState::Down, false));
        assert_eq!(states(true), [alive, (MemberState::Suspect, false), down]);
        assert_eq!(states(false), [alive, down, down]);
    }

    #[test]
    fn prefers_the_live_entry_of_a_node() {
        let both = [
            node("0.1", "old", MemberState::Down),
            node("0.1", "new", MemberState::Alive),
        ];
        let serf = [serf("new", 1)];
        for members in [both.to_vec(), both.iter().rev().cloned().collect()] {
            let merged = merge_serf_state(&members, &serf, true);
            let names: Vec<&str> = merged.values().map(|member| member.name.as_str()).collect();
            assert_eq!(names, ["new"]);
        }
    }
}
