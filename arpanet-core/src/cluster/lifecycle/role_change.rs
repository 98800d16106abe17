//! Promotion of clients and demotion of servers, by a server.
//!
//! The server admits the node again with its next role. The node [follows](super::role_follower) its roster entry.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::admission::Membership;
use crate::cluster::node_view::NodeView;
use crate::cluster::record::{self, RoleRecord};
use crate::cluster::{Cluster, NodeInner};
use crate::discovery::MemberState;
use crate::roster::{NodeRef, Role, RosterEntry};
use crate::{Error, ErrorKind, NodeAddr, NodeName, Result};

/// Time that a node has to store its new role.
const STORE_TIMEOUT: Duration = Duration::from_secs(15);

/// The role of a node after a call that changes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct RoleChange {
    /// The node's address.
    pub address: NodeAddr,
    /// The node's name.
    pub name: NodeName,
    /// The node's role now.
    pub role: Role,
    /// Whether the role has changed during the call.
    pub changed: bool,
    /// Whether the node is a server that admits no nodes until a password is set on it.
    pub needs_password: bool,
    /// The nodes that have not confirmed a recovery yet.
    pub unconfirmed: Vec<NodeAddr>,
}

impl NodeView {
    /// Whether a member is not known to be down or stopped.
    pub(super) fn is_running(&self, node: NodeAddr) -> bool {
        let member = self.members.get(&node);
        member.is_some_and(|member| member.state != MemberState::Down)
    }

    pub(super) fn running_servers(&self) -> impl Iterator<Item = &RosterEntry> {
        let servers = self.roster.servers();
        servers.filter(|server| self.is_running(server.node))
    }

    pub(super) fn role_record(&self, node: NodeAddr) -> Option<RoleRecord> {
        record::decode(&self.records.get(node, record::ROLE_KEY)?.value)
    }

    /// Checks that no running member has a release that drops the records of a node with a new role.
    pub(super) fn check_role_changes_supported(&self) -> Result<()> {
        let mut holders = self.roster.holders();
        let outdated = holders.find(|holder| {
            let node_record = self.records.node_record(holder.node);
            self.is_running(holder.node) && node_record.is_some_and(|it| !it.has_role_changes)
        });
        let Some(RosterEntry { node, name, .. }) = outdated else {
            return Ok(());
        };
        let message = format!("node {node} ({name}) runs a release in which roles cannot change");
        Err(Error::new(ErrorKind::Incompatible, message)
            .with_hint("upgrade all running nodes first: arpanet2 upgrade FILE"))
    }

    pub(super) fn role_change(&self, entry: &RosterEntry, changed: bool) -> RoleChange {
        let role_record = self.role_record(entry.node);
        RoleChange {
            address: entry.node,
            name: entry.name.clone(),
            role: entry.role,
            changed,
            needs_password: entry.role.admits() && role_record.is_some_and(|it| !it.has_password),
            unconfirmed: Vec::new(),
        }
    }
}

impl NodeInner {
    pub(crate) fn current_membership(&self) -> Result<Arc<Membership>> {
        self.membership.current().ok_or_else(|| {
            let message = format!("node {} is not in a cluster", self.addr);
            Error::new(ErrorKind::Unavailable, message)
        })
    }

    /// Fails on a client. `action` completes the sentence "a client cannot".
    pub(super) fn check_is_server(&self, action: &str) -> Result<()> {
        if self.current_membership()?.local_node.role.admits() {
            return Ok(());
        }
        let message = format!("node {} is a client and cannot {action}", self.addr);
        let view = self.view();
        let hint = match view.running_servers().next() {
            Some(_) => "do it on a boot or server node".to_owned(),
            None => format!("no server is reachable: {}", view.recovery_hint()),
        };
        Err(Error::new(ErrorKind::PermissionDenied, message).with_hint(hint))
    }

    /// Waits until a node has stored a role, and a password verifier if `with_password` is set.
    pub(super) async fn wait_for_role(
        &self,
        entry: &RosterEntry,
        with_password: bool,
    ) -> Result<()> {
        let RosterEntry {
            node, name, role, ..
        } = entry;
        let is_stored = |role_record: RoleRecord| {
            role_record.generation >= entry.generation
                && (role_record.has_password || !with_password)
        };
        let mut reconcile_count = self.reconcile_count.subscribe();
        let stored = async {
            while !self.view().role_record(*node).is_some_and(is_stored) {
                // `self` keeps the sender alive.
                let _ = reconcile_count.changed().await;
            }
        };
        let result = tokio::time::timeout(STORE_TIMEOUT, stored).await;
        result.map_err(|_| {
            let seconds = STORE_TIMEOUT.as_secs();
            let message =
                format!("node {node} ({name}) has not stored the role {role} within {seconds} s");
            Error::new(ErrorKind::Timeout, message)
                .with_hint("the change continues; run arpanet2 doctor on that node")
        })
    }
}

/// Describes a node that a call needs, and that is down or stopped.
pub(super) fn node_down_error(entry: &RosterEntry) -> Error {
    let RosterEntry { node, name, .. } = entry;
    let message = format!("node {node} ({name}) is down");
    Error::new(ErrorKind::Unavailable, message)
}

impl Cluster {
    /// Makes a client a server. Its containers are not affected. A second call does nothing.
    ///
    /// When this returns, both nodes have stored the change. The password verifier is sent with a new cluster key; without key
    /// rotation, the result has [`needs_password`](RoleChange::needs_password). Cancellation does not undo the change.
    ///
    /// # Errors
    /// - [`ErrorKind::PermissionDenied`] on a client
    /// - [`ErrorKind::NotFound`] if the node is not in the cluster, and [`ErrorKind::Unavailable`] if it is down
    /// - [`ErrorKind::Incompatible`] while a running member has a release without changes of roles
    /// - [`ErrorKind::Timeout`] if the node has not stored the change after 15 s; it then does so later
    pub async fn promote(&self, node: NodeAddr) -> Result<RoleChange> {
        self.change_role(node, Role::Server).await
    }

    /// Makes a boot or server node a client, which deletes its password verifier. A second call does nothing.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`] if no other server is running, and those of [`promote`](Self::promote).
    pub async fn demote(&self, node: NodeAddr) -> Result<RoleChange> {
        self.change_role(node, Role::Client).await
    }

    async fn change_role(&self, address: NodeAddr, role: Role) -> Result<RoleChange> {
        let node = &self.node;
        let holder = self.find_holder(address).await?;
        if holder.role.admits() == role.admits() {
            return Ok(node.view().role_change(&holder, false));
        }
        node.check_is_server("change roles")?;
        {
            let view = node.view();
            if !view.is_running(address) {
                return Err(node_down_error(&holder).with_hint(format!(
                    "start it first, or remove it if it is lost: arpanet2 forget {address}"
                )));
            }
            view.check_role_changes_supported()?;
            if !role.admits() && view.running_servers().all(|server| server.node == address) {
                let message = format!("node {address} is the last server that is running");
                return Err(Error::new(ErrorKind::Conflict, message)
                    .with_hint("make another node a server first: arpanet2 promote NODE"));
            }
        }
        let entry = holder.with_next_role(role);
        node.discovery.admit(entry.clone()).await?;
        let has_rotation = node.discovery.capabilities().key_rotation;
        let verifier = match role.admits() && has_rotation {
            true => node.admission.password_verifier()?,
            false => None,
        };
        let with_password = verifier.is_some();
        // Discovery would otherwise rotate the key after this call has returned.
        if has_rotation && address != node.addr {
            self.rotate_key(verifier).await?;
        }
        self.store_roster_and_keys().await?;
        node.wait_for_role(&entry, with_password).await?;
        Ok(node.view().role_change(&entry, true))
    }

    pub(super) async fn find_holder(&self, node: NodeAddr) -> Result<RosterEntry> {
        let roster = self.node.discovery.roster().await?;
        let holder = roster.holder(node).cloned();
        holder.ok_or_else(|| NodeRef::Address(node).not_found())
    }
}
