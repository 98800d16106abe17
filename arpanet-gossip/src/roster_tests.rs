//! Tests who may sign which roster entries.

use arpanet_core::roster::Role;

use super::*;

const CLUSTER: ClusterId = ClusterId::from_bytes([4; 16]);

fn key(index: u8) -> SigningKey {
    SigningKey::from_bytes(&[index; 32])
}

fn addr(index: u8) -> NodeAddr {
    NodeAddr::from_index(index.into()).unwrap()
}

fn entry(index: u8, role: Role) -> RosterEntry {
    RosterEntry::new(
        addr(index),
        format!("node{index}").parse().unwrap(),
        role,
        NodePublicKey::from_bytes(key(index).verifying_key().to_bytes()),
        index.into(),
    )
}

/// Returns the roster of node 2, a server. Node 1 created the cluster, and node 3 is a client.
fn roster() -> SignedRoster {
    let entries = [(1, Role::Boot), (2, Role::Server), (3, Role::Client)];
    let roster = entries.map(|(index, role)| entry(index, role));
    SignedRoster::new(CLUSTER, addr(2), roster.into_iter().collect(), Vec::new())
}

fn signed(entry: RosterEntry, by: u8) -> SignedEntry {
    SignedEntry::sign(&CLUSTER, entry, addr(by), &key(by))
}

fn removed_entry(index: u8, role: Role) -> RosterEntry {
    let mut entry = entry(index, role);
    entry.generation += 1;
    entry.removed = true;
    entry
}

#[test]
fn accepts_entries_signed_by_members_that_admit_others() {
    let newcomer = entry(9, Role::Server);
    let mut roster = roster();
    assert_eq!(
        roster.merge(signed(newcomer.clone(), 3)),
        EntryMerge::InvalidSignature
    );
    // Signed by node 3 in the name of node 1, and for another cluster.
    let mut impersonated = signed(newcomer.clone(), 3);
    impersonated.signer = addr(1);
    assert_eq!(roster.merge(impersonated), EntryMerge::InvalidSignature);
    let other = ClusterId::from_bytes([5; 16]);
    let foreign = SignedEntry::sign(&other, newcomer.clone(), addr(1), &key(1));
    assert_eq!(roster.merge(foreign), EntryMerge::InvalidSignature);
    // Modified after it was signed.
    let mut changed = signed(entry(9, Role::Client), 1);
    changed.entry.role = Role::Server;
    assert_eq!(roster.merge(changed), EntryMerge::InvalidSignature);
    assert!(roster.roster().holder(addr(9)).is_none());

    assert_eq!(
        roster.merge(signed(newcomer.clone(), 1)),
        EntryMerge::Accepted
    );
    assert_eq!(
        roster.merge(signed(newcomer.clone(), 1)),
        EntryMerge::Unchanged
    );
    assert_eq!(roster.roster().holder(addr(9)), Some(&newcomer));
}

#[test]
fn a_client_can_neither_promote_itself_nor_take_over_an_address() {
    let mut roster = roster();
    let mut promoted = entry(3, Role::Server);
    promoted.generation = 2;
    assert_eq!(
        roster.merge(signed(promoted, 3)),
        EntryMerge::InvalidSignature
    );
    let mut takeover = entry(3, Role::Client);
    takeover.node = addr(1);
    takeover.generation = 7;
    assert_eq!(
        roster.merge(signed(takeover, 3)),
        EntryMerge::InvalidSignature
    );
    assert_eq!(
        roster.roster().holder(addr(3)),
        Some(&entry(3, Role::Client))
    );
    assert_eq!(roster.roster().holder(addr(1)), Some(&entry(1, Role::Boot)));
}

#[test]
fn a_client_can_remove_only_itself() {
    let mut roster = roster();
    assert_eq!(
        roster.merge(signed(removed_entry(1, Role::Boot), 3)),
        EntryMerge::InvalidSignature
    );
    assert_eq!(
        roster.merge(signed(removed_entry(3, Role::Client), 3)),
        EntryMerge::Accepted
    );
    assert!(roster.roster().holder(addr(3)).is_none());
    // Afterwards its signatures are invalid, and its old entry is rejected.
    assert_eq!(
        roster.merge(signed(entry(3, Role::Client), 1)),
        EntryMerge::Superseded
    );
    assert_eq!(
        roster.merge(signed(removed_entry(1, Role::Boot), 2)),
        EntryMerge::Accepted
    );
    assert_eq!(
        roster.merge(signed(entry(9, Role::Client), 1)),
        EntryMerge::UnknownSigner
    );
}

/// Admissions continue from the highest logical time in the roster.
#[test]
fn a_client_cannot_exhaust_the_logical_time_by_its_removal() {
    let mut removal = removed_entry(3, Role::Client);
    removal.logical_time = u64::MAX;
    let result = roster().merge(signed(removal, 3));
    assert_eq!(result, EntryMerge::InvalidSignature);
}

#[test]
fn merges_an_entry_when_its_signer_becomes_known() {
    let mut roster = roster();
    let (server, client) = (entry(8, Role::Server), entry(9, Role::Client));
    assert_eq!(
        roster.merge(signed(client.clone(), 8)),
        EntryMerge::UnknownSigner
    );
    assert!(roster.roster().holder(addr(9)).is_none());
    assert_eq!(roster.merge(signed(server, 1)), EntryMerge::Accepted);
    assert_eq!(roster.roster().holder(addr(9)), Some(&client));
}

#[test]
fn only_members_that_admit_others_sign_trusted_entries() {
    let roster = roster();
    let proof = roster.signed_entry(addr(3), &key(2)).unwrap();
    let entries = [entry(1, Role::Boot), entry(2, Role::Server)];
    let mut other = SignedRoster::new(CLUSTER, addr(1), entries.into_iter().collect(), Vec::new());
    assert_eq!(other.merge(proof), EntryMerge::Accepted);
    let entries = [entry(1, Role::Boot), entry(3, Role::Client)];
    let client = SignedRoster::new(CLUSTER, addr(3), entries.into_iter().collect(), Vec::new());
    assert!(client.signed_entry(addr(1), &key(3)).is_none());
}
