//! Decides which nodes can join the cluster.

use std::sync::{Arc, Weak};

use arpanet_macros::async_impl;

use super::token_uses::{TokenUses, rejection};
use crate::admission::{AdmissionPolicy, Membership, TokenState};
use crate::cluster::membership::MembershipWriter;

use crate::cluster::reconcile::Reconciler;
use crate::cluster::records::record;
use crate::discovery::MemberState;
use crate::roster::{NodePublicKey, Role, Roster, RosterEntry};
use crate::watch::Change;
use crate::{Discovery, Error, ErrorKind, NodeAddr, Result};

/// Admits nodes by the roster. Other members can reject an admission.
#[derive(Debug)]
struct RosterAdmissionPolicy {
    /// The role during the startup, before the membership has been opened.
    initial_role: Role,
    local_node: NodeAddr,
    discovery: Arc<dyn Discovery>,
    membership: MembershipWriter,
    /// The policy must not keep the node alive.
    reconciler: Weak<Reconciler>,
}

impl RosterAdmissionPolicy {
    fn token_uses(&self) -> Result<TokenUses> {
        let message = || format!("node {} has stopped", self.local_node);
        let uses = self.reconciler.upgrade().map(TokenUses);
        uses.ok_or_else(|| Error::new(ErrorKind::Unavailable, message()))
    }

    async fn is_down(&self, node: NodeAddr) -> Result<bool> {
        let members = self.discovery.members().await?;
        Ok(members
            .iter()
            .find(|member| member.node == node)
            .is_none_or(|member| member.state == MemberState::Down))
    }

    /// Checks that another node may take the address of `holder`: only on request, and only if the holder is down.
    async fn check_replaceable(&self, holder: &RosterEntry, replace: bool) -> Result<()> {
        let (state, hint) = match self.is_down(holder.node).await? {
            true if replace => return Ok(()),
            true => (
                "down",
                "replace the node, which is down, with --replace, or choose another address",
            ),
            false => ("alive", "choose another address"),
        };
        let RosterEntry { node, name, .. } = holder;
        let message = format!("the address {node} is held by {name}, which is {state}");
        Err(Error::new(ErrorKind::AlreadyExists, message).with_hint(hint))
    }

    /// Stores and returns the roster. Without that, the cluster could reject an admitted node after a power failure.
    async fn store_roster(&self) -> Result<Roster> {
        let roster = self.discovery.roster().await?;
        if !matches!(self.membership.save_roster(&roster), Ok(true)) {
            let seed = self.local_node;
            let context =
                |error: Error| error.context(format!("node {seed} could not record the admission"));
            self.membership.flush().await.map_err(context)?;
        }
        Ok(roster)
    }

    /// Whether a record of the node has arrived here.
    async fn has_announced(&self, node: NodeAddr) -> Result<bool> {
        let mut records = self.discovery.watch_records(record::NODE_KEY).await?;
        Ok(match records.next().await {
            Some(Change::Snapshot(records)) => records.keys().any(|(owner, _)| *owner == node),
            _ => false,
        })
    }

    /// Checks a request against the roster. Returns the roster, or `None` if it has the requested entry already.
    async fn check_request(
        &self,
        joining_node: &RosterEntry,
        replace: bool,
    ) -> Result<Option<Roster>> {
        let membership = self.membership.current();
        if !membership
            .map_or(self.initial_role, |it| it.local_node.role)
            .admits()
        {
            return Err(Error::new(
                ErrorKind::PermissionDenied,
                format!("node {} is a client and admits nobody", self.local_node),
            ));
        }
        if joining_node.role == Role::Boot {
            return Err(Error::new(
                ErrorKind::InvalidInput,
                "a node can join only as a server or client",
            ));
        }
        let roster = self.discovery.roster().await?;
        if let Some(other) = roster.by_name(&joining_node.name)
            && other.node != joining_node.node
        {
            let message = format!("the name {} is held by node {}", other.name, other.node);
            return Err(Error::new(ErrorKind::AlreadyExists, message)
                .with_hint("choose another name with --name"));
        }
        if let Some(holder) = roster.holder(joining_node.node) {
            if holder.public_key != joining_node.public_key {
                self.check_replaceable(holder, replace).await?;
            } else if holder.name == joining_node.name && holder.role == joining_node.role {
                return Ok(None);
            }
        }
        Ok(Some(roster))
    }

    /// Removes a node that has failed to start. Returns whether discovery has received any message from it.
    async fn remove_withdrawn(&self, node: NodeAddr, identity: NodePublicKey) -> Result<bool> {
        let roster = self.discovery.roster().await?;
        if roster
            .holder(node)
            .is_none_or(|entry| entry.public_key != identity)
        {
            return Ok(false);
        }
        let was_seen = !self.is_down(node).await? || self.has_announced(node).await?;
        match self.discovery.remove_member(node).await {
            // The node is still connected, so it removes itself.
            Err(error) if was_seen => {
                tracing::debug!(%node, %error, "the withdrawn node removes itself")
            }
            result => result?,
        }
        Ok(was_seen)
    }
}

#[async_impl]
impl AdmissionPolicy for RosterAdmissionPolicy {
    async fn admit(&self, joining_node: RosterEntry, replace: bool) -> Result<Roster> {
        let Some(roster) = self.check_request(&joining_node, replace).await? else {
            return self.store_roster().await;
        };
        let previous = roster.entry(joining_node.node);
        let latest = roster.entries().map(|entry| entry.logical_time).max();
        let entry = RosterEntry {
            generation: previous.map_or(1, |previous| previous.generation.saturating_add(1)),
            logical_time: record::next_logical_time(latest),
            removed: false,
            ..joining_node
        };
        let node = entry.node;
        self.discovery.admit(entry).await?;
        let roster = self.store_roster().await;
        if roster.is_err()
            && let Err(error) = self.discovery.remove_member(node).await
        {
            tracing::warn!(%node, %error, "could not undo an admission that was not stored");
        }
        roster
    }

    async fn withdraw(&self, node: NodeAddr, identity: NodePublicKey) -> Result<bool> {
        let was_seen = self.remove_withdrawn(node, identity).await?;
        if let Ok(seed) = self.token_uses() {
            seed.refund_failed_join(node, identity).await;
        }
        Ok(was_seen)
    }

    async fn token_public_key(&self, id: &str) -> Result<Option<NodePublicKey>> {
        let token = self.token_uses()?.read_token(id).await?;
        Ok(token.map(|(token, _)| token.public_key))
    }

    async fn admit_with_token(
        &self,
        id: &str,
        joining_node: RosterEntry,
        replace: bool,
    ) -> Result<Roster> {
        let seed = self.token_uses()?;
        let (node, public_key) = (joining_node.node, joining_node.public_key);
        let token = seed.token_status(id).await?;
        if matches!(token.state, TokenState::Revoked | TokenState::Expired) {
            return Err(rejection(&token));
        }
        let needs_server_token = |action: &str| {
            let message = format!("the token {id} is for clients, and cannot {action}");
            Error::new(ErrorKind::PermissionDenied, message)
                .with_hint("create a token for servers: arpanet2 token create --role server")
        };
        if joining_node.role.admits() && !token.role.admits() {
            return Err(needs_server_token("admit a server"));
        }
        let roster = match self.check_request(&joining_node, replace).await {
            // The response to the node's first request was lost.
            Ok(None) => return self.store_roster().await,
            _ if token.state == TokenState::Used => return Err(rejection(&token)),
            Ok(Some(roster)) => roster,
            Err(error) => return Err(error),
        };
        if !token.role.admits() && roster.holder(node).is_some_and(|it| it.role.admits()) {
            return Err(needs_server_token(&format!("replace the server {node}")));
        }
        seed.take_token_use(id).await?;
        let roster = self.admit(joining_node, replace).await;
        seed.node.view().tokens.note_use(id, node, public_key);
        if roster.is_err() {
            seed.refund_failed_join(node, public_key).await;
        }
        roster
    }
}

/// Starts to admit other nodes. Returns the policy that decides.
pub(crate) async fn serve_admission(
    reconciler: &Arc<Reconciler>,
    membership: &Membership,
) -> Result<Arc<dyn AdmissionPolicy>> {
    let node = &reconciler.node;
    let policy: Arc<dyn AdmissionPolicy> = Arc::new(RosterAdmissionPolicy {
        initial_role: membership.local_node.role,
        local_node: node.addr,
        discovery: Arc::clone(&node.discovery),
        membership: node.membership.clone(),
        reconciler: Arc::downgrade(reconciler),
    });
    node.admission
        .serve(membership, Arc::clone(&policy))
        .await?;
    Ok(policy)
}
