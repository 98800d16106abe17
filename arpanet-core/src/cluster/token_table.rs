//! The join tokens of the cluster, as shared records.
//!
//! Only servers store them, and only the records of servers count. So a client can neither create a token nor give it further uses.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::node_view::NodeView;
use super::record;
use crate::NodeAddr;
use crate::admission::{TokenState, TokenStatus, TokenVerifier};
use crate::roster::{NodePublicKey, Role, Roster};

/// The number of unexpired tokens beyond which a server creates no other one.
pub(super) const MAX_TOKENS: usize = 256;
/// The number of tokens that a server keeps. Expired ones remain, so that a rejection can state its reason.
const MAX_STORED_TOKENS: usize = 2 * MAX_TOKENS;

#[derive(Debug, Default)]
pub(super) struct TokenTable {
    pub(super) by_id: BTreeMap<String, TokenRecord>,
    /// The latest admissions of this server, whose uses a failed join gets back.
    pub(super) recent_uses: Vec<RecentUse>,
}

#[derive(Debug)]
pub(super) struct RecentUse {
    pub(super) id: String,
    pub(super) node: NodeAddr,
    pub(super) public_key: NodePublicKey,
    pub(super) at: Instant,
}

/// A token. Only `revoked` and `uses` change, and they only grow, so versions merge in any order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TokenRecord {
    pub(super) public_key: NodePublicKey,
    /// The public key of the server that has created the token, and therefore knows it.
    pub(super) issuer: NodePublicKey,
    pub(super) role: Role,
    /// Seconds since 1970.
    pub(super) expires: u64,
    pub(super) max_uses: u32,
    pub(super) revoked: bool,
    /// Each seed changes only its own counters.
    pub(super) uses: BTreeMap<NodeAddr, UseCounters>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct UseCounters {
    pub(super) taken: u32,
    pub(super) refunded: u32,
}

pub(super) fn token_key(id: &str) -> String {
    format!("{}{id}", record::TOKEN_PREFIX)
}

pub(super) fn is_server(roster: &Roster, node: NodeAddr) -> bool {
    roster.holder(node).is_some_and(|entry| entry.role.admits())
}

impl TokenRecord {
    fn merge(&mut self, other: &Self) {
        self.revoked |= other.revoked;
        for (seed, counters) in &other.uses {
            let known = self.uses.entry(*seed).or_default();
            known.taken = known.taken.max(counters.taken);
            known.refunded = known.refunded.max(counters.refunded);
        }
    }

    pub(super) fn use_count(&self) -> u32 {
        let counters = self.uses.values();
        let uses = counters.map(|it| it.taken.saturating_sub(it.refunded));
        uses.fold(0, u32::saturating_add)
    }

    /// Returns the status at the time `now` since 1970.
    pub(super) fn status(&self, id: &str, roster: &Roster, now: Duration) -> TokenStatus {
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

impl NodeView {
    /// Merges a version of a token that this node has stored, or a server has published. Ignores other keys and invalid records.
    pub(super) fn merge_token_record(&mut self, key: &str, encoded: &[u8]) {
        if let Some(id) = key.strip_prefix(record::TOKEN_PREFIX)
            && TokenVerifier::is_id(id)
            && let Some(token) = record::decode(encoded)
        {
            self.merge_token(id, token);
        }
    }

    /// Merges a token, and drops the one with the earliest expiry beyond the limit. All servers drop the same one.
    pub(super) fn merge_token(&mut self, id: &str, token: TokenRecord) {
        let tokens = &mut self.tokens.by_id;
        let entry = tokens.entry(id.to_owned());
        let merged = entry.and_modify(|it| it.merge(&token)).or_insert(token);
        let encoded = record::to_canonical_json(merged);
        self.shared.set(&token_key(id), Some(&encoded));
        if tokens.len() > MAX_STORED_TOKENS
            && let Some((earliest, _)) = tokens.iter().min_by_key(|(_, it)| it.expires)
        {
            let earliest = earliest.clone();
            self.shared.set(&token_key(&earliest), None);
            tokens.remove(&earliest);
        }
    }

    /// Changes a token, if it exists.
    pub(super) fn change_token(&mut self, id: &str, change: impl FnOnce(&mut TokenRecord)) {
        if let Some(mut token) = self.tokens.by_id.get(id).cloned() {
            change(&mut token);
            self.merge_token(id, token);
        }
    }

    /// Merges the versions that servers publish. On a client, drops the token. Ignores other keys.
    pub(super) fn update_token_record(&mut self, local_node: NodeAddr, key: &str) {
        let Some(id) = key.strip_prefix(record::TOKEN_PREFIX) else {
            return;
        };
        if !is_server(&self.roster, local_node) {
            self.shared.set(key, None);
            self.tokens.by_id.remove(id);
            return;
        }
        for (owner, encoded) in self.records.current_values(key) {
            if is_server(&self.roster, owner) {
                self.merge_token_record(key, &encoded);
            }
        }
    }

    /// Makes the reconciler check all tokens again, after a change of the roster. Returns whether there are any.
    pub(super) fn mark_tokens_changed(&mut self) -> bool {
        let published = self.records.shared_with_prefix(record::TOKEN_PREFIX);
        let stored = self.tokens.by_id.keys().map(String::as_str);
        let ids = published.map(|(id, _)| id).chain(stored);
        let keys: Vec<String> = ids.map(token_key).collect();
        let has_tokens = !keys.is_empty();
        self.records.changes.shared_records.extend(keys);
        has_tokens
    }
}
