//! Finds states of the membership in which the operator has to act.

use serde::{Deserialize, Serialize};

use super::roles::Roles;
use crate::NodeAddr;
use crate::roster::RosterEntry;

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

impl Roles<'_> {
    /// Returns the problems of a node that is in the roster, the most severe first.
    ///
    /// `reported` has the roster entries that clients have signed, each with its signer.
    pub(crate) fn problems(
        &self,
        local: &RosterEntry,
        reported: &[(NodeAddr, RosterEntry)],
    ) -> Vec<MembershipProblem> {
        let isolation = self.reported_removal(local.node, reported);
        if let Some(problem) = isolation.or_else(|| self.missing_server(local.node, reported)) {
            return vec![problem];
        }
        let no_password = self.role_change(local, false).needs_password.then(|| {
            MembershipProblem::new(
                MembershipProblemKind::NoPassword,
                "this server has no password, so no node can join through it".to_owned(),
                "arpanet2 passwd sets one",
            )
        });
        no_password
            .into_iter()
            .chain(self.single_server())
            .collect()
    }

    /// Describes a removal that a client has reported. A client that still gossips with this node contradicts its report.
    fn reported_removal(
        &self,
        local_node: NodeAddr,
        reported: &[(NodeAddr, RosterEntry)],
    ) -> Option<MembershipProblem> {
        let (signer, _) = reported.iter().find(|(signer, entry)| {
            entry.node == local_node && !self.members.is_running(*signer)
        })?;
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
        if self.members.running_servers().next().is_some() {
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
        let [RosterEntry { node, name, .. }] =
            self.members.roster().servers().collect::<Vec<_>>()[..]
        else {
            return None;
        };
        let clients = self
            .members
            .roster()
            .holders()
            .filter(|holder| !holder.role.admits());
        let client = &clients
            .min_by_key(|it| !self.members.is_running(it.node))?
            .name;
        Some(MembershipProblem::new(
            MembershipProblemKind::SingleServer,
            format!("node {node} ({name}) is the only server, and no node can join without it"),
            format!("add a server by running on {name}: arpanet2 promote {client}"),
        ))
    }
}

/// Describes the removal of this node. `holder` has its address now.
pub(crate) fn removal_problem(
    local_node: NodeAddr,
    holder: Option<&RosterEntry>,
) -> MembershipProblem {
    let (message, hint) = match holder {
        None => (
            format!("{local_node} was removed from its cluster"),
            REJOIN_HINT,
        ),
        Some(RosterEntry { name, .. }) => (
            format!(
                "this host was removed from its cluster, and {name} has its address {local_node}"
            ),
            "run arpanet2 reset, and join with another address",
        ),
    };
    MembershipProblem::new(MembershipProblemKind::Removed, message, hint)
}
