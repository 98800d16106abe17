//! Finds states of the membership in which the operator has to act.

use serde::{Deserialize, Serialize};

use crate::cluster::Cluster;
use crate::cluster::node_view::NodeView;
use crate::roster::RosterEntry;
use crate::{NodeAddr, Result};

const REJOIN_HINT: &str = "arpanet2 rejoin joins the cluster again, and keeps the containers";

/// The kind of a [`MembershipProblem`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum MembershipProblemKind {
    /// This node was removed from its cluster, or another host has replaced it.
    Removed,
    /// This client reaches no server.
    NoServer,
    /// This server has no password verifier.
    NoPassword,
    /// The cluster has several nodes, but only one server.
    SingleServer,
}

impl MembershipProblemKind {
    /// Whether a function of the cluster is unavailable. The other kinds are risks.
    #[must_use]
    pub const fn is_failure(self) -> bool {
        !matches!(self, Self::SingleServer)
    }
}

/// A problem of this node's membership, or of the servers of its cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct MembershipProblem {
    /// The kind of the problem.
    pub kind: MembershipProblemKind,
    /// Describes the problem.
    pub message: String,
    /// Describes the next step.
    pub hint: String,
}

impl MembershipProblem {
    fn new(kind: MembershipProblemKind, message: String, hint: impl Into<String>) -> Self {
        let hint = hint.into();
        Self {
            kind,
            message,
            hint,
        }
    }
}

impl NodeView {
    /// Describes a removal that a client has reported. A client that still gossips with this node contradicts its report.
    fn reported_removal(
        &self,
        local_node: NodeAddr,
        reported: &[(NodeAddr, RosterEntry)],
    ) -> Option<MembershipProblem> {
        let (signer, _) = reported
            .iter()
            .find(|(signer, entry)| entry.node == local_node && !self.is_running(*signer))?;
        let message =
            format!("node {signer} reports that {local_node} was removed from its cluster");
        let kind = MembershipProblemKind::Removed;
        Some(MembershipProblem::new(kind, message, REJOIN_HINT))
    }

    fn missing_server(
        &self,
        local_node: NodeAddr,
        reported: &[(NodeAddr, RosterEntry)],
    ) -> Option<MembershipProblem> {
        if self.running_servers().next().is_some() {
            return None;
        }
        let (message, hint) = match reported.iter().find(|(_, entry)| entry.node != local_node) {
            Some((_, RosterEntry { node, name, .. })) => (
                format!("node {node} ({name}) reports that it has replaced the lost servers"),
                format!("if you have ordered that, confirm it: arpanet2 promote {name} --recover"),
            ),
            None => (
                "no server is reachable, so nodes can neither join nor be forgotten".to_owned(),
                self.recovery_hint(),
            ),
        };
        let kind = MembershipProblemKind::NoServer;
        Some(MembershipProblem::new(kind, message, hint))
    }

    fn single_server(&self) -> Option<MembershipProblem> {
        let [RosterEntry { node, name, .. }] = self.roster.servers().collect::<Vec<_>>()[..] else {
            return None;
        };
        let clients = self.roster.holders().filter(|holder| !holder.role.admits());
        let client = &clients.min_by_key(|it| !self.is_running(it.node))?.name;
        Some(MembershipProblem::new(
            MembershipProblemKind::SingleServer,
            format!("node {node} ({name}) is the only server, and no node can join without it"),
            format!("add a server by running on {name}: arpanet2 promote {client}"),
        ))
    }
}

impl Cluster {
    /// Returns the problems of this node's membership, the most severe first. Also works on a node that was removed.
    ///
    /// # Errors
    /// [`Unavailable`](crate::ErrorKind::Unavailable) while this node is not in a cluster, and those of discovery.
    pub async fn membership_problems(&self) -> Result<Vec<MembershipProblem>> {
        let (node, local_node) = (&self.node, self.node.addr);
        let membership = node.current_membership()?;
        let roster = node.discovery.roster().await?;
        let holder = roster.holder(local_node);
        if holder.is_none_or(|holder| holder.public_key != membership.public_key) {
            let message = match holder {
                None => format!("{local_node} was removed from its cluster"),
                Some(RosterEntry { name, .. }) => format!(
                    "this host was removed from its cluster, and {name} has its address {local_node}"
                ),
            };
            let hint = match holder {
                None => REJOIN_HINT,
                Some(_) => "run arpanet2 reset, and join with another address",
            };
            let kind = MembershipProblemKind::Removed;
            return Ok(vec![MembershipProblem::new(kind, message, hint)]);
        }
        let reported = node.discovery.reported_entries().await?;
        let view = node.view();
        let isolation = view.reported_removal(local_node, &reported);
        if let Some(problem) = isolation.or_else(|| view.missing_server(local_node, &reported)) {
            return Ok(vec![problem]);
        }
        let needs_password = holder.is_some_and(|it| view.role_change(it, false).needs_password);
        let no_password = needs_password.then(|| {
            MembershipProblem::new(
                MembershipProblemKind::NoPassword,
                "this server has no password, so no node can join through it".to_owned(),
                "arpanet2 passwd sets one",
            )
        });
        Ok(no_password
            .into_iter()
            .chain(view.single_server())
            .collect())
    }
}
