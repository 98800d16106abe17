//! Tests which members may sign which roster entries.

use arpanet_core::roster::Role::{self, Boot, Client, Server};

use super::EntryMerge::{Accepted, InvalidSignature, Superseded, Unchanged, UnknownSigner};
use super::*;
use crate::engine::test_support::{CLUSTER, entry_with_role as entry, node_addr, signing_key};

/// Returns the roster of node 2, a server. Node 1 created the cluster, and node 3 is a client.
fn roster() -> SignedRoster {
    roster_of(2, &[entry(1, Boot), entry(2, Server), entry(3, Client)])
}

fn roster_of(node: u16, entries: &[RosterEntry]) -> SignedRoster {
    let roster = entries.iter().cloned().collect();
    SignedRoster::new(CLUSTER, node_addr(node), roster, Vec::new())
}

fn signed(entry: RosterEntry, by: u16) -> SignedEntry {
    SignedEntry::sign(&CLUSTER, entry, node_addr(by), &signing_key(by))
}

fn removed_entry(index: u16, role: Role) -> RosterEntry {
    let mut entry = entry(index, role);
    entry.generation += 1;
    entry.removed = true;
    entry
}

#[test]
fn accepts_entries_signed_by_members_that_admit_others() {
    let newcomer = entry(9, Server);
    let mut roster = roster();
    assert_eq!(roster.merge(signed(newcomer.clone(), 3)), InvalidSignature);
    // Signed by node 3 in the name of node 1, and for another cluster.
    let mut impersonated = signed(newcomer.clone(), 3);
    impersonated.signer = node_addr(1);
    assert_eq!(roster.merge(impersonated), InvalidSignature);
    let other = ClusterId::from_bytes([5; 16]);
    let foreign = SignedEntry::sign(&other, newcomer.clone(), node_addr(1), &signing_key(1));
    assert_eq!(roster.merge(foreign), InvalidSignature);
    // Modified after it was signed.
    let mut changed = signed(entry(9, Client), 1);
    changed.entry.role = Server;
    assert_eq!(roster.merge(changed), InvalidSignature);
    assert!(roster.roster().holder(node_addr(9)).is_none());

    assert_eq!(roster.merge(signed(newcomer.clone(), 1)), Accepted);
    assert_eq!(roster.merge(signed(newcomer.clone(), 1)), Unchanged);
    assert_eq!(roster.roster().holder(node_addr(9)), Some(&newcomer));
}

#[test]
fn a_client_can_neither_promote_itself_nor_take_over_an_address() {
    let mut roster = roster();
    let mut promoted = entry(3, Server);
    promoted.generation = 2;
    assert_eq!(roster.merge(signed(promoted, 3)), InvalidSignature);
    let mut takeover = entry(3, Client);
    takeover.node = node_addr(1);
    takeover.generation = 7;
    assert_eq!(roster.merge(signed(takeover, 3)), InvalidSignature);
    assert_eq!(
        roster.roster().holder(node_addr(3)),
        Some(&entry(3, Client))
    );
    assert_eq!(roster.roster().holder(node_addr(1)), Some(&entry(1, Boot)));
}

#[test]
fn a_client_can_remove_only_itself() {
    let mut roster = roster();
    assert_eq!(
        roster.merge(signed(removed_entry(1, Boot), 3)),
        InvalidSignature
    );
    assert_eq!(roster.merge(signed(removed_entry(3, Client), 3)), Accepted);
    assert!(roster.roster().holder(node_addr(3)).is_none());
    // Afterwards its signatures are invalid, and its old entry is rejected.
    assert_eq!(roster.merge(signed(entry(3, Client), 1)), Superseded);
    assert_eq!(roster.merge(signed(removed_entry(1, Boot), 2)), Accepted);
    assert_eq!(roster.merge(signed(entry(9, Client), 1)), UnknownSigner);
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
    let (server, client) = (entry(8, Server), entry(9, Client));
    assert_eq!(roster.merge(signed(client.clone(), 8)), UnknownSigner);
    assert!(roster.roster().holder(node_addr(9)).is_none());
    assert_eq!(roster.merge(signed(server, 1)), Accepted);
    assert_eq!(roster.merge_next_pending(), Some(node_addr(9)));
    assert_eq!(roster.roster().holder(node_addr(9)), Some(&client));
}

#[test]
fn only_members_that_admit_others_sign_trusted_entries() {
    let roster = roster();
    let proof = roster.signed_entry(node_addr(3), &signing_key(2)).unwrap();
    let entries = [entry(1, Boot), entry(2, Server)];
    let mut other = roster_of(1, &entries);
    assert_eq!(other.merge(proof), Accepted);
    let entries = [entry(1, Boot), entry(3, Client)];
    let client = roster_of(3, &entries);
    assert!(client.signed_entry(node_addr(1), &signing_key(3)).is_none());
}

#[test]
fn state_formats_keep_valid_signatures() {
    for release in arpanet_testkit::state_fixtures::releases() {
        let path = release.join("docker/gossip.json");
        // The names that the migration of `arpanet-node` replaces.
        let text = (std::fs::read_to_string(path).unwrap())
            .replace("\"identity\"", "\"public_key\"")
            .replace("\"epoch\"", "\"logical_time\"")
            .replace("\"forgotten\"", "\"removed\"")
            .replace("\"by\"", "\"signer\"");
        let mut file: serde_json::Value = serde_json::from_str(&text).unwrap();
        let cluster: ClusterId = serde_json::from_value(file["cluster"].take()).unwrap();
        let boot_key: NodePublicKey = serde_json::from_value(file["public_key"].take()).unwrap();
        let server: SignedEntry =
            serde_json::from_value(file["state"]["roster"][0].take()).unwrap();
        let message = entry_signed_bytes(&cluster, &server.entry, server.signer);
        assert!(
            server.signature.is_valid(&boot_key, &message),
            "{release:?}"
        );
    }
}
