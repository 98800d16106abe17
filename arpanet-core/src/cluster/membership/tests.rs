use std::time::Duration;

use super::*;
use crate::NodeAddr;
use crate::cluster::records::{RecordIndex, SharedState};
use crate::discovery::{Member, MemberState};
use crate::roster::{NodePublicKey, Role, Roster, RosterEntry};
use crate::watch::Change;

fn node(index: u16) -> NodeAddr {
    NodeAddr::from_index(index).unwrap()
}

/// Returns a cluster of live nodes with these roles.
fn members(roles: &[Role]) -> Members {
    let (mut members, mut roster) = (Members::default(), Roster::default());
    for (index, role) in (1..).zip(roles) {
        let name: crate::NodeName = format!("n{index}").parse().unwrap();
        let key = NodePublicKey::from_bytes([index as u8; 32]);
        roster.merge(RosterEntry::new(node(index), name.clone(), *role, key, 0));
        members.apply_change(Change::Upsert(
            node(index),
            Member::new(node(index), name, *role),
        ));
    }
    members.set_roster(roster);
    members
}

fn set_state(members: &mut Members, index: u16, state: MemberState) {
    let mut member = members[&node(index)].clone();
    member.state = state;
    members.apply_change(Change::Upsert(node(index), member));
}

#[tokio::test(start_paused = true)]
async fn a_stopped_node_still_counts_for_the_quorum_and_has_a_downtime() {
    let mut members = members(&[Role::Boot, Role::Server, Role::Client]);
    members.apply_change(Change::Removed(node(3)));
    assert!(members.has_quorum());
    tokio::time::advance(Duration::from_secs(5)).await;
    set_state(&mut members, 2, MemberState::Down);
    assert!(!members.has_quorum());
    let downtimes = |members: &Members| {
        [1, 2, 3].map(|index| members.downtime(node(index)).map(|time| time.as_secs()))
    };
    assert_eq!(downtimes(&members), [None, Some(0), Some(5)]);
    set_state(&mut members, 2, MemberState::Alive);
    assert_eq!(downtimes(&members), [None, None, Some(5)]);
}

#[test]
fn a_client_reports_a_single_server_until_that_is_lost() {
    let (mut members, records) = (members(&[Role::Boot, Role::Client]), RecordIndex::default());
    let kinds = |members: &Members| {
        let roles = Roles {
            members,
            records: &records,
        };
        let problems = roles.problems(members.roster().holder(node(2)).unwrap(), &[]);
        Vec::from_iter(problems.iter().map(|problem| problem.kind))
    };
    assert_eq!(kinds(&members), [MembershipProblemKind::SingleServer]);
    set_state(&mut members, 1, MemberState::Down);
    assert_eq!(kinds(&members), [MembershipProblemKind::NoServer]);
}

#[test]
fn a_drain_keeps_ingress_closed_and_ends_with_the_removal_of_its_node() {
    let (records, mut shared) = (RecordIndex::default(), SharedState::default());
    let mut change = |drained, closes_ingress| {
        Drain::of(node(1), &records, &shared).change(node(1), drained, closes_ingress, &mut shared)
    };
    assert!(!change(false, false));
    assert!(change(true, true));
    assert!(!change(true, false));
    assert!(Drain::of(node(1), &records, &shared).closes_ingress);
    Drain::keep_latest(
        &drain_key(node(1)),
        &Roster::default(),
        &records,
        &mut shared,
    );
    assert!(!Drain::of(node(1), &records, &shared).drained);
}
