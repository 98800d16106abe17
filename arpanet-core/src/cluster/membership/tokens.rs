//! The join tokens of the cluster, as shared records.
//!
//! Only servers store them, and only the records of servers count. So a client can neither create a token nor give it further uses.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::members::is_server;
use crate::NodeAddr;
use crate::admission::{TokenState, TokenStatus, TokenVerifier};
use crate::cluster::records::{RecordIndex, SharedState, record};
use crate::roster::{NodePublicKey, Role, Roster};

/// The number of unexpired tokens beyond which a server creates no other one.
pub(crate) const MAX_TOKENS: usize = 256;

/// The number of tokens that a server keeps. Expired ones remain, so that a rejection can state its reason.
const MAX_STORED_TOKENS: usize = 2 * MAX_TOKENS;

/// Time after an admission in which a failed join gets its use back.
const REFUND_TIME: Duration = Duration::from_secs(60);

/// The tokens that this server knows. Dereferences to them by id.
#[derive(Debug, Default, derive_more::Deref)]
pub(crate) struct TokenTable {
    #[deref]
    by_id: BTreeMap<String, TokenRecord>,
    /// The latest admissions of this server, whose uses a failed join gets back.
    recent_uses: Vec<RecentUse>,
}

#[derive(Debug)]
struct RecentUse {
    id: String,
    node: NodeAddr,
    public_key: NodePublicKey,
    at: Instant,
}

/// A token. Only `revoked` and `uses` change, and they only grow, so versions merge in any order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TokenRecord {
    pub(crate) public_key: NodePublicKey,
    /// The public key of the server that has created the token, and therefore knows it.
    pub(crate) issuer: NodePublicKey,
    pub(crate) role: Role,
    /// Seconds since 1970.
    pub(crate) expires: u64,
    pub(crate) max_uses: u32,
    pub(crate) revoked: bool,
    /// Each seed changes only its own counters.
    pub(crate) uses: BTreeMap<NodeAddr, UseCounters>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UseCounters {
    pub(crate) taken: u32,
    pub(crate) refunded: u32,
}

pub(crate) fn token_key(id: &str) -> String {
    format!("{}{id}", record::TOKEN_PREFIX)
}

impl TokenRecord {
    pub(crate) fn merge(&mut self, other: &Self) {
        self.revoked |= other.revoked;
        for (seed, counters) in &other.uses {
            let known = self.uses.entry(*seed).or_default();
            known.taken = known.taken.max(counters.taken);
            known.refunded = known.refunded.max(counters.refunded);
        }
    }

    pub(crate) fn use_count(&self) -> u32 {
        let counters = self.uses.values();
        let uses = counters.map(|it| it.taken.saturating_sub(it.refunded));
        uses.fold(0, u32::saturating_add)
    }

    /// Returns the status at the time `now` since 1970.
    pub(crate) fn status(&self, id: &str, roster: &Roster, now: Duration) -> TokenStatus {
        let uses = self.use_count();
        let has_issuer = roster.servers().any(|it| it.public_key == self.issuer);
        let state = if self.revoked || !has_issuer {
            TokenState::Revoked
        } else if uses >= self.max_uses {
            TokenState::Used
        } else if now.as_secs() >= self.expires {
            TokenState::Expired
        } else {
            TokenState::Active
        };
        TokenStatus {
            id: id.to_owned(),
            role: self.role,
            uses,
            max_uses: self.max_uses,
            expires: self.expires,
            state,
        }
    }
}

impl TokenTable {
    /// Merges a version of a token that this node has stored, or a server has published. Ignores other keys and invalid records.
    pub(crate) fn merge_record(&mut self, shared: &mut SharedState, key: &str, encoded: &[u8]) {
        if let Some(id) = key.strip_prefix(record::TOKEN_PREFIX)
            && TokenVerifier::is_id(id)
            && let Some(token) = record::decode(encoded)
        {
            self.merge(shared, id, token);
        }
    }

    /// Merges a token, and drops the one with the earliest expiry beyond the limit. All servers drop the same one.
    pub(crate) fn merge(&mut self, shared: &mut SharedState, id: &str, token: TokenRecord) {
        let tokens = &mut self.by_id;
        let entry = tokens.entry(id.to_owned());
        let merged = entry.and_modify(|it| it.merge(&token)).or_insert(token);
        let encoded = record::to_canonical_json(merged);
        shared.set(&token_key(id), Some(&encoded));
        if tokens.len() > MAX_STORED_TOKENS
            && let Some((earliest, _)) = tokens.iter().min_by_key(|(_, it)| it.expires)
        {
            let earliest = earliest.clone();
            shared.set(&token_key(&earliest), None);
            tokens.remove(&earliest);
        }
    }

    /// Changes a token, if it exists.
    pub(crate) fn change(
        &mut self,
        shared: &mut SharedState,
        id: &str,
        change: impl FnOnce(&mut TokenRecord),
    ) {
        if let Some(mut token) = self.by_id.get(id).cloned() {
            change(&mut token);
            self.merge(shared, id, token);
        }
    }

    /// Merges the versions that servers publish. On a client, drops the token. Ignores other keys.
    pub(crate) fn merge_published(
        &mut self,
        shared: &mut SharedState,
        records: &RecordIndex,
        roster: &Roster,
        local_node: NodeAddr,
        key: &str,
    ) {
        let Some(id) = key.strip_prefix(record::TOKEN_PREFIX) else {
            return;
        };
        if !is_server(roster, local_node) {
            shared.set(key, None);
            self.by_id.remove(id);
            return;
        }
        for (owner, encoded) in records.current_values(key) {
            if is_server(roster, owner) {
                self.merge_record(shared, key, &encoded);
            }
        }
    }

    /// Returns the keys of all tokens that are stored or published.
    pub(crate) fn record_keys(&self, records: &RecordIndex) -> Vec<String> {
        let published = records.shared_with_prefix(record::TOKEN_PREFIX);
        let stored = self.by_id.keys().map(String::as_str);
        published
            .map(|(id, _)| id)
            .chain(stored)
            .map(token_key)
            .collect()
    }

    /// Notes the node for which this seed has taken a use. Must follow the attempt to admit the node.
    pub(crate) fn note_use(&mut self, id: &str, node: NodeAddr, public_key: NodePublicKey) {
        self.recent_uses.retain(|it| it.at.elapsed() < REFUND_TIME);
        self.recent_uses.push(RecentUse {
            id: id.to_owned(),
            node,
            public_key,
            at: Instant::now(),
        });
    }

    fn find_recent_use(&self, node: NodeAddr, public_key: NodePublicKey) -> Option<usize> {
        self.recent_uses.iter().position(|it| {
            it.node == node && it.public_key == public_key && it.at.elapsed() < REFUND_TIME
        })
    }

    pub(crate) fn has_recent_use(&self, node: NodeAddr, public_key: NodePublicKey) -> bool {
        self.find_recent_use(node, public_key).is_some()
    }

    /// Removes the use that this seed has recently taken for a node, and returns the id of its token.
    pub(crate) fn take_recent_use(
        &mut self,
        node: NodeAddr,
        public_key: NodePublicKey,
    ) -> Option<String> {
        let index = self.find_recent_use(node, public_key)?;
        Some(self.recent_uses.remove(index).id)
    }
}
