//! Recovery of a cluster that has lost all servers: one of its clients becomes a server.
//!
//! The operator of each remaining node confirms the same client, the *candidate*. Nodes store their confirmations and publish
//! them. When the candidate has all of them, it promotes itself and removes the former servers. A node accepts this only with its
//! own confirmation, so the candidate gains no authority over any other node.

use super::role_change::{RoleChange, node_down_error};
use crate::cluster::Cluster;
use crate::cluster::node_view::NodeView;
use crate::roster::{RecoveryConfirmation, Role, RosterEntry};
use crate::{Error, ErrorKind, NodeAddr, Result};

impl NodeView {
    /// Returns the clients whose confirmation has not arrived.
    pub(super) fn unconfirmed_clients(&self, confirmation: RecoveryConfirmation) -> Vec<NodeAddr> {
        let clients = self.roster.holders().filter(|holder| !holder.role.admits());
        let has_confirmed = |node| {
            let role_record = self.role_record(node);
            role_record.is_some_and(|role_record| role_record.recovery == Some(confirmation))
        };
        let clients = clients.map(|client| client.node);
        clients.filter(|node| !has_confirmed(*node)).collect()
    }

    /// Whether a confirmation is still needed. After a power failure, a candidate that had not stored its role needs it again.
    pub(super) fn needs_confirmation(&self, confirmation: RecoveryConfirmation) -> bool {
        let RecoveryConfirmation { node, generation } = confirmation;
        let role_record = self.role_record(node);
        let is_stored = role_record.is_some_and(|role_record| role_record.generation > generation);
        let candidate = self.roster.holder(node);
        !is_stored
            && candidate.is_some_and(|candidate| {
                candidate.generation == generation || candidate.role.admits()
            })
            && self.running_servers().all(|server| server.node == node)
    }

    /// Describes the ways out for a client that reaches no server. All clients name the same candidate.
    pub(super) fn recovery_hint(&self) -> String {
        let running = || {
            let holders = self.roster.holders();
            holders.filter(|holder| self.is_running(holder.node))
        };
        let confirmed = running().find_map(|holder| self.role_record(holder.node)?.recovery);
        let confirmed = confirmed.and_then(|confirmation| self.roster.holder(confirmation.node));
        let candidate = confirmed.or_else(|| running().next());
        let candidate = candidate.map_or("NODE", |candidate| candidate.name.as_str());
        format!(
            "start a server, or if all are lost for good, run on each remaining node: arpanet2 promote {candidate} --recover"
        )
    }
}

impl Cluster {
    /// Confirms on this node that the client `candidate` becomes a server, because all servers are lost.
    ///
    /// The confirmation is stored when this returns, and replaces an earlier one. It ends if a server returns. When all clients have
    /// confirmed, the candidate becomes a server without a password, and the former servers are removed. The call that completes the
    /// confirmations waits for that; earlier calls return the [unconfirmed](RoleChange::unconfirmed) nodes.
    ///
    /// With `ignore_down`, the candidate does not wait for clients that are down. They can confirm when they return.
    ///
    /// # Errors
    /// - [`ErrorKind::Conflict`] if another server is running
    /// - [`ErrorKind::NotFound`] if the candidate is not in the cluster, and [`ErrorKind::Unavailable`] if it is down
    /// - [`ErrorKind::InvalidInput`] for `ignore_down` on another node than the candidate
    /// - [`ErrorKind::Incompatible`] and [`ErrorKind::Timeout`] as for [`promote`](Self::promote), and those of the store
    pub async fn confirm_recovery(
        &self,
        candidate: NodeAddr,
        ignore_down: bool,
    ) -> Result<RoleChange> {
        let node = &self.node;
        node.current_membership()?;
        let holder = self.find_holder(candidate).await?;
        let reported = node.discovery.reported_entries().await?;
        let has_recovered = (reported.iter())
            .any(|(signer, entry)| *signer == candidate && entry.node == candidate);
        {
            let view = node.view();
            if holder.role.admits() && view.is_running(candidate) {
                return Ok(view.role_change(&holder, false));
            }
            if let Some(RosterEntry { node, name, .. }) = view.running_servers().next() {
                let message = format!("the server {node} ({name}) is running");
                return Err(Error::new(ErrorKind::Conflict, message)
                    .with_hint(format!("run there: arpanet2 promote {}", holder.name)));
            }
            if !view.is_running(candidate) && !has_recovered {
                return Err(node_down_error(&holder).with_hint(view.recovery_hint()));
            }
            view.check_role_changes_supported()?;
        }
        if ignore_down && candidate != node.addr {
            let message = "only the new server can ignore nodes that are down";
            return Err(
                Error::new(ErrorKind::InvalidInput, message).with_hint(format!(
                    "omit --ignore-down here, and use it last, on {}",
                    holder.name
                )),
            );
        }
        let confirmation = RecoveryConfirmation::from(&holder);
        node.set_recovery(Some(confirmation));
        node.membership.flush().await?;
        // Two operators who confirm at once must not both miss the other confirmation.
        node.follow_role().await?;
        {
            let view = node.view();
            let mut unconfirmed = view.unconfirmed_clients(confirmation);
            unconfirmed
                .retain(|other| *other != node.addr && (!ignore_down || view.is_running(*other)));
            let is_client = view.running_servers().next().is_none();
            if is_client && !unconfirmed.is_empty() && !has_recovered {
                return Ok(RoleChange {
                    unconfirmed,
                    ..view.role_change(&holder, false)
                });
            }
        }
        if candidate == node.addr {
            node.discovery.recover().await?;
        }
        let entry = holder.with_next_role(Role::Server);
        node.wait_for_role(&entry, false).await?;
        self.store_roster_and_keys().await?;
        Ok(node.view().role_change(&entry, true))
    }
}
