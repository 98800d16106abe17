//! Creation, use and revocation of join tokens.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use tokio::time::Instant;

use crate::admission::{
    CreatedToken, JoinToken, Password, TokenRequest, TokenState, TokenStatus, TokenVerifier,
};
use crate::cluster::token_table::{MAX_TOKENS, RecentUse, TokenRecord, is_server, token_key};
use crate::cluster::{Cluster, NodeInner};
use crate::roster::{NodePublicKey, Roster};
use crate::{Error, ErrorKind, NodeAddr, Result};

/// Time after an admission in which a failed join gets its use back.
const REFUND_TIME: Duration = Duration::from_secs(60);
/// Time for which an expired token is listed.
const LISTING_TIME: Duration = Duration::from_secs(86_400);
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

impl NodeInner {
    fn time_since_1970(&self) -> Duration {
        let now = self.admission.now();
        now.duration_since(UNIX_EPOCH).unwrap_or_default()
    }

    /// Returns a token with all changes that have arrived from other servers, and the roster.
    pub(super) async fn read_token(&self, id: &str) -> Result<Option<(TokenRecord, Roster)>> {
        if !TokenVerifier::is_id(id) {
            return Ok(None);
        }
        let key = token_key(id);
        let roster = self.discovery.roster().await?;
        let published = self.published_values(&key).await?;
        let mut view = self.view();
        view.check_can_share()?;
        for (owner, encoded) in published {
            if is_server(&roster, owner) {
                view.merge_token_record(&key, &encoded);
            }
        }
        let token = view.tokens.by_id.get(id).cloned();
        Ok(token.map(|token| (token, roster)))
    }

    pub(super) async fn token_status(&self, id: &str) -> Result<TokenStatus> {
        let Some((token, roster)) = self.read_token(id).await? else {
            let message = format!("the cluster has no token {id}");
            return Err(Error::new(ErrorKind::NotFound, message)
                .with_hint("arpanet2 token ls lists the tokens"));
        };
        Ok(token.status(id, &roster, self.time_since_1970()))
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
            self.view().change_token(id, |token| {
                // Another request to this seed can have taken the last use.
                is_taken = token.use_count() < token.max_uses;
                let counters = token.uses.entry(self.addr).or_default();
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
                let view = self.view();
                let token = view.tokens.by_id.get(id);
                token.map_or(0, |token| token.uses.range(..self.addr).take(8).count())
            };
            tokio::time::sleep(STAGGER * attempt * (rank as u32 + 1)).await;
        }
        let message = format!("other nodes are joining with the token {id} at the same time");
        Err(Error::new(ErrorKind::Conflict, message).with_hint("try again"))
    }

    async fn refund_token_use(&self, id: &str) {
        self.view().change_token(id, |token| {
            let counters = token.uses.entry(self.addr).or_default();
            counters.refunded = counters.refunded.saturating_add(1);
        });
        if let Err(error) = self.commit_shared_record(&token_key(id)).await {
            tracing::warn!(id, %error, "could not store that a token has its use back");
        }
    }

    /// Notes the node for which this seed has taken a use. Must follow the attempt to admit the node.
    pub(super) fn note_token_use(&self, id: &str, node: NodeAddr, public_key: NodePublicKey) {
        let uses = &mut self.view().tokens.recent_uses;
        uses.retain(|it| it.at.elapsed() < REFUND_TIME);
        uses.push(RecentUse {
            id: id.to_owned(),
            node,
            public_key,
            at: Instant::now(),
        });
    }

    /// Gives back the use that this seed has recently taken for a node, unless the node is a member. A second call does nothing.
    pub(super) async fn refund_failed_join(&self, node: NodeAddr, public_key: NodePublicKey) {
        let is_refundable = |it: &RecentUse| {
            it.node == node && it.public_key == public_key && it.at.elapsed() < REFUND_TIME
        };
        if !self.view().tokens.recent_uses.iter().any(is_refundable) {
            return;
        }
        let Ok(roster) = self.discovery.roster().await else {
            return;
        };
        if roster.holder(node).map(|it| it.public_key) == Some(public_key) {
            return;
        }
        let refund = {
            let uses = &mut self.view().tokens.recent_uses;
            let index = uses.iter().position(is_refundable);
            index.map(|index| uses.remove(index))
        };
        if let Some(refund) = refund {
            self.refund_token_use(&refund.id).await;
        }
    }
}

impl Cluster {
    /// Creates a token with which nodes can [join](Self::join) through any server. Each call creates another token.
    ///
    /// When this returns, this node has stored the token, and has sent it to the running servers. The token ends early if this node
    /// is removed or demoted. During a partition, each side with a server can grant all remaining uses.
    ///
    /// # Errors
    /// - [`ErrorKind::PermissionDenied`] on a client, and [`ErrorKind::Unavailable`] while this node is not in a cluster
    /// - [`ErrorKind::InvalidInput`] for a request beyond the limits of [`TokenRequest`]
    /// - [`ErrorKind::Exhausted`] if 256 tokens have not expired yet, including used and revoked ones
    /// - [`ErrorKind::Unsupported`] if the admission backend has no tokens, and those of the store
    pub async fn create_token(&self, request: &TokenRequest) -> Result<CreatedToken> {
        let node = &self.node;
        request.check()?;
        node.check_is_server("create tokens")?;
        let token = JoinToken::new(request.role, node.admission.generate_token_secret()?);
        let TokenVerifier { id, public_key } = node.admission.token_verifier(&token)?;
        let now = node.time_since_1970();
        let record = TokenRecord {
            public_key,
            issuer: node.current_membership()?.public_key,
            role: request.role,
            expires: now.as_secs() + u64::from(now.subsec_nanos() > 0) + request.ttl_s,
            max_uses: request.uses,
            revoked: false,
            uses: BTreeMap::new(),
        };
        {
            let mut view = node.view();
            view.check_can_share()?;
            let tokens = view.tokens.by_id.values();
            if tokens.filter(|it| it.expires > now.as_secs()).count() >= MAX_TOKENS {
                let message = format!(
                    "a cluster can have at most {MAX_TOKENS} tokens that have not expired, including used and revoked ones"
                );
                return Err(Error::new(ErrorKind::Exhausted, message).with_hint(
                    "join with the password, or wait until a token expires; with --uses, one token admits many nodes",
                ));
            }
            view.merge_token(&id, record);
        }
        node.commit_shared_record(&token_key(&id)).await?;
        let token = token.expose();
        Ok(CreatedToken { token, id })
    }

    /// Returns the tokens, sorted by expiry. A token is listed until one day after it has expired.
    ///
    /// # Errors
    /// [`ErrorKind::PermissionDenied`] on a client, and [`ErrorKind::Unavailable`] while this node is not in a cluster.
    pub async fn tokens(&self) -> Result<Vec<TokenStatus>> {
        let node = &self.node;
        node.check_is_server("list tokens")?;
        let roster = node.discovery.roster().await?;
        let now = node.time_since_1970();
        let view = node.view();
        let tokens = view.tokens.by_id.iter();
        let mut tokens: Vec<TokenStatus> = tokens
            .filter(|(_, token)| token.expires > now.saturating_sub(LISTING_TIME).as_secs())
            .map(|(id, token)| token.status(id, &roster, now))
            .collect();
        tokens.sort_by_key(|token| token.expires);
        Ok(tokens)
    }

    /// Revokes a token, given its id or its text. Nodes that have joined with it remain members. A second call does nothing.
    ///
    /// When this returns, this node has stored the change, and has sent it to the running servers. Other servers receive it when
    /// they reconnect.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidInput`] for a text that is neither an id nor a token, and [`ErrorKind::NotFound`] for an unknown token
    /// - those of [`tokens`](Self::tokens) and of the store
    pub async fn revoke_token(&self, id_or_token: &str) -> Result<()> {
        let node = &self.node;
        node.check_is_server("revoke tokens")?;
        let password = Password::new(id_or_token).ok();
        let id = match password.as_ref().and_then(JoinToken::from_password) {
            Some(token) => node.admission.token_verifier(&token)?.id,
            None => id_or_token.trim().to_ascii_lowercase(),
        };
        if !TokenVerifier::is_id(&id) {
            // The text is not quoted, because it can be most of a token.
            let message =
                "this is neither a whole token nor the id of one, which has 12 hexadecimal digits";
            return Err(Error::new(ErrorKind::InvalidInput, message)
                .with_hint("arpanet2 token ls lists the ids"));
        }
        node.token_status(&id).await?;
        node.view().change_token(&id, |token| token.revoked = true);
        node.commit_shared_record(&token_key(&id)).await
    }
}
