//! Makes a client a server when all servers are lost.
//!
//! No server can sign this promotion, so the client signs it. Another node accepts the signature only if its operator
//! has confirmed the recovery.

use std::time::Duration;

use arpanet_core::roster::{RecoveryConfirmation, Role};
use arpanet_core::{Error, ErrorKind, NodeAddr, Result, RosterEntry};

use super::{GossipEngine, OperationId};

impl GossipEngine {
    /// Sets the client whose own signature this node accepts for its promotion. `None` accepts no client.
    pub fn expect_recovery(&mut self, now: Duration, confirmation: Option<RecoveryConfirmation>) {
        if let Some(promotion) = self.roster.expect_recovery(confirmation) {
            self.merge_roster_entry(promotion, now);
        }
    }

    /// Makes this client a server, and removes all other servers. The key is rotated a second later. Does nothing on a
    /// server.
    ///
    /// # Errors
    /// - [`Conflict`](ErrorKind::Conflict) if a server is alive
    /// - [`PermissionDenied`](ErrorKind::PermissionDenied) if this node was removed
    pub fn recover(&mut self, now: Duration) -> Result<OperationId> {
        let local = self.roster().holder(self.local_node);
        let Some(local) = local.filter(|local| local.public_key == self.public_key) else {
            let message = format!("{} was removed from its cluster", self.local_node);
            return Err(Error::new(ErrorKind::PermissionDenied, message));
        };
        if local.role.admits() {
            return Ok(self.completed_operation());
        }
        let promotion = local.with_next_role(Role::Server);
        let servers: Vec<NodeAddr> = self.roster().servers().map(|server| server.node).collect();
        if let Some(server) = servers.iter().find(|server| self.is_alive(**server)) {
            let message = format!("the server {server} is alive");
            return Err(Error::new(ErrorKind::Conflict, message));
        }
        let mut entries = Vec::from_iter(self.roster.sign_and_merge(promotion, &self.signing_key));
        self.handle_roster_change(self.local_node, now);
        // A former server that returned could otherwise remove this node, or replace the key.
        for server in servers {
            entries.extend(self.roster.remove(server, &self.signing_key));
            self.handle_roster_change(server, now);
        }
        Ok(self.broadcast_roster(entries, now))
    }

    /// Returns entries that clients have signed, each with its signer: the removal of this node, and recoveries that it
    /// does not expect.
    #[must_use]
    pub fn reported_entries(&self) -> Vec<(NodeAddr, RosterEntry)> {
        let reports = self.roster.reports();
        reports
            .map(|(signer, entry)| (signer, entry.clone()))
            .collect()
    }
}
