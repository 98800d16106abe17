//! The server side of anti-entropy: answers requests and applies the deltas that other members send.

use std::net::SocketAddr;
use std::time::Duration;

use arpanet_core::NodeAddr;
use foca::Member;

use super::client::{MAX_DIGESTS_PER_REQUEST, MAX_REQUEST_RETRIES, MIN_SYNC_DELAY};
use crate::engine::GossipEngine;
use crate::roster::SignedEntry;
use crate::store::MissingDeltas;
use crate::swim::SwimId;
use crate::wire::{self, GossipMessage, MAX_RESPONSE_DATAGRAMS, NodeDigest, TARGET_MESSAGE_BYTES};

/// Signed roster entries that fit into a datagram.
const MAX_ENTRIES_PER_MESSAGE: usize = 4;
/// Time after which this node's own records may be requested again.
const OWN_RECORDS_TIMEOUT: Duration = Duration::from_millis(500);

impl GossipEngine {
    pub(in crate::engine) fn answer_hashes_request(&mut self, node: NodeAddr, id: u64) {
        let answer = GossipMessage::HashesResponse {
            id,
            hashes: self.state_hashes(),
            your_incarnation: self.known_incarnation(node),
        };
        self.send_message(node, &answer);
    }

    fn send_response_end(&mut self, node: NodeAddr, id: u64, next: Option<u16>) {
        self.send_message(node, &GossipMessage::ResponseEnd { id, next });
    }

    pub(in crate::engine) fn answer_roster_digest(
        &mut self,
        node: NodeAddr,
        id: u64,
        from: u16,
        to: u16,
        remote: &[(u16, u64)],
    ) {
        let local: Vec<(u16, u64)> = self
            .roster
            .hashes_from(from)
            .take_while(|(node, _)| *node <= to)
            .collect();
        let mut different = local
            .iter()
            .filter(|entry| !remote.contains(entry))
            .map(|(node, _)| *node);
        let sent: Vec<u16> = different
            .by_ref()
            .take(MAX_RESPONSE_DATAGRAMS * MAX_ENTRIES_PER_MESSAGE)
            .collect();
        let next_different = different.next();
        let mut requested: Vec<u16> = remote
            .iter()
            .filter(|entry| !local.contains(entry))
            .map(|(node, _)| *node)
            .collect();
        requested.truncate(MAX_DIGESTS_PER_REQUEST);
        for chunk in self.signed_entries_of(&sent) {
            let message = GossipMessage::RosterDelta {
                entries: chunk,
                requested: std::mem::take(&mut requested),
            };
            self.send_message(node, &message);
        }
        if !requested.is_empty() {
            let entries = Vec::new();
            self.send_message(node, &GossipMessage::RosterDelta { entries, requested });
        }
        self.send_response_end(node, id, next_different.or(to.checked_add(1)));
    }

    fn signed_entries_of(&self, nodes: &[u16]) -> Vec<Vec<SignedEntry>> {
        let entries: Vec<SignedEntry> = nodes
            .iter()
            .filter_map(|node| {
                self.roster
                    .signed_entry(wire::node_addr(*node)?, &self.signing_key)
            })
            .collect();
        entries
            .chunks(MAX_ENTRIES_PER_MESSAGE)
            .map(<[SignedEntry]>::to_vec)
            .collect()
    }

    pub(in crate::engine) fn handle_roster_delta(
        &mut self,
        node: NodeAddr,
        entries: Vec<SignedEntry>,
        requested: &[u16],
        now: Duration,
    ) {
        for entry in entries {
            self.merge_roster_entry(entry, now);
        }
        for chunk in
            self.signed_entries_of(&requested[..requested.len().min(MAX_DIGESTS_PER_REQUEST)])
        {
            let message = GossipMessage::RosterDelta {
                entries: chunk,
                requested: Vec::new(),
            };
            self.send_message(node, &message);
        }
    }

    pub(in crate::engine) fn answer_members_request(&mut self, node: NodeAddr, id: u64, from: u16) {
        let local_id = self.swim.local_id().clone();
        let mut members: Vec<(Member<SwimId>, Option<SocketAddr>)> = self
            .swim
            .members()
            .cloned()
            .chain([Member::alive(local_id)])
            .filter(|member| member.id().node >= from && member.id().node != node.index())
            .map(|member| {
                let endpoint =
                    wire::node_addr(member.id().node).and_then(|node| self.endpoint_of(node));
                (member, endpoint)
            })
            .collect();
        members.sort_by_key(|(member, _)| member.id().node);
        // A member with an IPv6 endpoint takes up to 40 bytes.
        let members_per_message = TARGET_MESSAGE_BYTES / 40;
        let next = members
            .get(members_per_message * MAX_RESPONSE_DATAGRAMS)
            .map(|(member, _)| member.id().node);
        members.truncate(members_per_message * MAX_RESPONSE_DATAGRAMS);
        for chunk in members.chunks(members_per_message) {
            let members = chunk.to_vec();
            self.send_message(node, &GossipMessage::MembersResponse { members });
        }
        self.send_response_end(node, id, next);
    }

    pub(in crate::engine) fn handle_members_response(
        &mut self,
        from: NodeAddr,
        members: Vec<(Member<SwimId>, Option<SocketAddr>)>,
        now: Duration,
    ) {
        for (member, endpoint) in &members {
            if let (Some(node), Some(at)) = (wire::node_addr(member.id().node), *endpoint) {
                self.add_endpoint_hint(node, at);
            }
        }
        let members = members.into_iter().map(|(member, _)| member).collect();
        self.apply_member_updates(from, members, now);
    }

    pub(in crate::engine) fn answer_records_digest(
        &mut self,
        node: NodeAddr,
        id: u64,
        from: u16,
        to: u16,
        remote: &[NodeDigest],
        now: Duration,
    ) {
        let local: Vec<NodeDigest> = self
            .store
            .digests_from(from)
            .take_while(|digest| digest.owner <= to)
            .collect();
        let mut budget = MAX_RESPONSE_DATAGRAMS;
        let mut next = to.checked_add(1);
        let mut requested = Vec::new();
        // Requests for a single owner are repeated until nothing is missing, which also covers lost datagrams.
        let is_single_owner = from == to;
        let mut is_incomplete = false;
        for local_digest in &local {
            let empty = NodeDigest {
                version: 0,
                ..*local_digest
            };
            let remote_digest = remote
                .iter()
                .find(|digest| digest.owner == local_digest.owner);
            let remote_digest = remote_digest.copied().unwrap_or(empty);
            if remote_digest.generation == local_digest.generation
                && remote_digest.version > local_digest.version
            {
                if local_digest.owner != self.local_node.index()
                    || self.may_request_own_records(remote_digest.version, now)
                {
                    requested.push(*local_digest);
                }
                is_incomplete |= local_digest.owner == node.index();
            }
            if budget == 0 {
                next = Some(local_digest.owner);
                break;
            }
            let missing = self.store.missing_deltas(remote_digest, budget);
            budget -= missing.deltas.len();
            is_incomplete |= !missing.deltas.is_empty();
            let is_complete = missing.is_complete;
            self.send_records_deltas(node, missing);
            if !is_complete {
                next = Some(local_digest.owner);
                break;
            }
        }
        if !requested.is_empty() {
            requested.truncate(MAX_DIGESTS_PER_REQUEST);
            self.send_message(node, &GossipMessage::DeltaRequest { digests: requested });
        }
        let next = if is_single_owner {
            is_incomplete.then_some(from)
        } else {
            next
        };
        self.send_response_end(node, id, next);
    }

    /// Whether to request this node's own records up to `version` from one more member. All members offer them after
    /// a restart, but a few answers suffice.
    fn may_request_own_records(&mut self, version: u64, now: Duration) -> bool {
        let (requested, count, deadline) = &mut self.own_record_requests;
        if version > *requested || now >= *deadline {
            (*requested, *count, *deadline) = (version, 0, now + OWN_RECORDS_TIMEOUT);
        }
        *count += 1;
        *count <= MAX_REQUEST_RETRIES
    }

    fn send_records_deltas(&mut self, node: NodeAddr, missing: MissingDeltas) {
        for delta in missing.deltas {
            self.send_message(node, &GossipMessage::RecordsDelta { delta });
        }
    }

    pub(in crate::engine) fn answer_delta_request(
        &mut self,
        node: NodeAddr,
        digests: &[NodeDigest],
        now: Duration,
    ) {
        let local = self.local_node.index();
        if self.is_alive(node) && digests.iter().any(|digest| digest.owner == local) {
            // The answer may get lost. A later probe triggers another synchronization.
            self.lagging_peers
                .entry(node)
                .or_insert(now + MIN_SYNC_DELAY);
        }
        let mut budget = MAX_RESPONSE_DATAGRAMS;
        for digest in digests.iter().take(MAX_DIGESTS_PER_REQUEST) {
            let missing = self.store.missing_deltas(*digest, budget);
            budget -= missing.deltas.len();
            self.send_records_deltas(node, missing);
            if budget == 0 {
                return;
            }
        }
    }
}
