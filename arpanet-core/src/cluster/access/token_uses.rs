//! Counts the uses of join tokens.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use crate::admission::{TokenState, TokenStatus, TokenVerifier};
use crate::cluster::membership::{TokenRecord, is_server, token_key};
use crate::cluster::reconcile::Reconciler;
use crate::roster::{NodePublicKey, Roster};
use crate::{Error, ErrorKind, NodeAddr, Result};

/// Attempts to take the last use of a token while other seeds try that, too.
const USE_ATTEMPTS: u32 = 4;

/// Difference between the delays of two seeds before their next attempt.
const STAGGER: Duration = Duration::from_millis(100);

const CREATE_HINT: &str = "create another one on a server: arpanet2 token create";

/// Describes why a token admits no node.
pub(super) fn rejection(token: &TokenStatus) -> Error {
    let id = &token.id;
    let message = match (token.state, token.max_uses) {
        (TokenState::Revoked, _) => format!("the token {id} was revoked"),
        (TokenState::Expired, _) => {
            let time = UNIX_EPOCH + Duration::from_secs(token.expires);
            let time = humantime::format_rfc3339_seconds(time);
            format!("the token {id} expired at {time}")
        }
        (_, 1) => format!("the token {id} was already used"),
        (_, uses) => format!("the token {id} was already used by {uses} nodes"),
    };
    Error::new(ErrorKind::Unauthenticated, message).with_hint(CREATE_HINT)
}

/// Reads tokens, and takes and refunds their uses. Dereferences to the reconciler, which stores and publishes them.
#[derive(derive_more::Deref)]
pub(crate) struct TokenUses(pub(crate) Arc<Reconciler>);

impl TokenUses {
    /// Returns a token with all changes that have arrived from other servers, and the roster.
    pub(super) async fn read_token(&self, id: &str) -> Result<Option<(TokenRecord, Roster)>> {
        if !TokenVerifier::is_id(id) {
            return Ok(None);
        }
        let key = token_key(id);
        let roster = self.node.discovery.roster().await?;
        let published = self.node.published_values(&key).await?;
        let view = &mut *self.node.view();
        view.shared.check_is_open()?;
        for (owner, encoded) in published {
            if is_server(&roster, owner) {
                view.tokens.merge_record(&mut view.shared, &key, &encoded);
            }
        }
        let token = view.tokens.get(id).cloned();
        Ok(token.map(|token| (token, roster)))
    }

    pub(crate) async fn token_status(&self, id: &str) -> Result<TokenStatus> {
        let Some((token, roster)) = self.read_token(id).await? else {
            let message = format!("the cluster has no token {id}");
            return Err(Error::new(ErrorKind::NotFound, message)
                .with_hint("arpanet2 token ls lists the tokens"));
        };
        Ok(token.status(id, &roster, self.node.time_since_1970()))
    }

    /// Changes a token, if it exists.
    pub(crate) fn change_token(&self, id: &str, change: impl FnOnce(&mut TokenRecord)) {
        let view = &mut *self.node.view();
        view.tokens.change(&mut view.shared, id, change);
    }

    /// Takes one use of a token, and stores that.
    ///
    /// Each seed publishes its use before it counts the uses again. So of two connected seeds, at least one notices the other, and
    /// backs off.
    pub(super) async fn take_token_use(&self, id: &str) -> Result<()> {
        for attempt in 1..=USE_ATTEMPTS {
            let status = self.token_status(id).await?;
            if status.state != TokenState::Active {
                return Err(rejection(&status));
            }
            let mut is_taken = false;
            self.change_token(id, |token| {
                // Another request to this seed can have taken the last use.
                is_taken = token.use_count() < token.max_uses;
                let counters = token.uses.entry(self.node.addr).or_default();
                counters.taken = counters.taken.saturating_add(is_taken.into());
            });
            if !is_taken {
                continue;
            }
            let recount = async {
                self.commit_shared_record(&token_key(id)).await?;
                self.token_status(id).await
            };
            let status = recount.await;
            if status.as_ref().is_ok_and(|it| it.uses <= it.max_uses) {
                return Ok(());
            }
            self.refund_token_use(id).await;
            status?;
            let rank = {
                let view = self.node.view();
                let token = view.tokens.get(id);
                token.map_or(0, |token| {
                    token.uses.range(..self.node.addr).take(8).count()
                })
            };
            tokio::time::sleep(STAGGER * attempt * (rank as u32 + 1)).await;
        }
        let message = format!("other nodes are joining with the token {id} at the same time");
        Err(Error::new(ErrorKind::Conflict, message).with_hint("try again"))
    }

    async fn refund_token_use(&self, id: &str) {
        self.change_token(id, |token| {
            let counters = token.uses.entry(self.node.addr).or_default();
            counters.refunded = counters.refunded.saturating_add(1);
        });
        if let Err(error) = self.commit_shared_record(&token_key(id)).await {
            tracing::warn!(id, %error, "could not store that a token has its use back");
        }
    }

    /// Gives back the use that this seed has recently taken for a node, unless the node is a member. A second call does nothing.
    pub(super) async fn refund_failed_join(&self, node: NodeAddr, public_key: NodePublicKey) {
        if !self.node.view().tokens.has_recent_use(node, public_key) {
            return;
        }
        let Ok(roster) = self.node.discovery.roster().await else {
            return;
        };
        if roster.holder(node).map(|it| it.public_key) == Some(public_key) {
            return;
        }
        let id = self.node.view().tokens.take_recent_use(node, public_key);
        if let Some(id) = id {
            self.refund_token_use(&id).await;
        }
    }
}
