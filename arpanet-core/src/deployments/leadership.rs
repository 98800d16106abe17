//! Groups whose name and public ports lead only to the member that passes the check in the label [`LEADER`](crate::label::LEADER).
//!
//! The members elect that leader themselves. [`Cluster::groups`](crate::Cluster::groups) returns the results of their checks.

use derive_more::Display;
use serde::{Deserialize, Serialize};

use crate::conventions::{group_host_name, group_name};
use crate::{AppAddr, ContainerName, NodeAddr};

/// The running containers of a project that have a leader check, and the same label `arpanet.group`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Group {
    /// `PROJECT/@NAME`.
    pub id: String,
    /// The members, sorted by node. Those of a node that is down are included.
    pub members: Vec<GroupMember>,
    /// The time since which this node has seen no leader or several, in seconds. Missing while the group has exactly one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leaderless_s: Option<u64>,
    /// The latest member that this node has seen as the only leader, by the name that its containers have outside of a deploy. It might no longer run.
    #[serde(skip)]
    pub latest_leader: Option<String>,
}

/// A running container with a leader check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct GroupMember {
    /// The container's node.
    pub node: NodeAddr,
    /// The container's current name.
    pub container: ContainerName,
    /// The value that identifies a container of the cluster endpoint across its renamings. Empty for other containers.
    #[serde(skip)]
    pub key: String,
    /// The container's addresses.
    pub addresses: Vec<AppAddr>,
    /// The result of its leader check.
    pub role: MemberRole,
}

/// The result of a member's leader check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Display, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
#[display(rename_all = "lowercase")]
pub enum MemberRole {
    /// The member passes the check.
    Leader,
    /// The member fails the check.
    Standby,
    /// The member's node is down.
    Unreachable,
    /// The check has not finished since the start of the member or of its agent.
    #[serde(other)]
    Unknown,
}

/// The members of a group that pass their leader checks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Leadership<'a> {
    /// No member passes, so none gets the group's traffic.
    None,
    /// This member gets the group's traffic.
    One(&'a GroupMember),
    /// No member gets the group's traffic, because writes to the wrong one would be lost.
    Several(Vec<&'a GroupMember>),
}

impl Group {
    /// Returns `PROJECT/NAME`, or only the name outside of a project.
    #[must_use]
    pub fn name(&self) -> String {
        group_name(&self.id)
    }

    /// Returns its name in DNS.
    #[must_use]
    pub fn host_name(&self) -> &str {
        group_host_name(&self.id)
    }

    /// Iterates over the members that pass their leader checks.
    pub fn passing(&self) -> impl Iterator<Item = &GroupMember> {
        (self.members.iter()).filter(|member| member.role == MemberRole::Leader)
    }

    /// Counts the members that pass their leader checks.
    #[must_use]
    pub fn leadership(&self) -> Leadership<'_> {
        let passing = Vec::from_iter(self.passing());
        match passing[..] {
            [] => Leadership::None,
            [leader] => Leadership::One(leader),
            _ => Leadership::Several(passing),
        }
    }

    /// Returns the member that gets the group's traffic.
    #[must_use]
    pub fn leader(&self) -> Option<&GroupMember> {
        match self.leadership() {
            Leadership::One(leader) => Some(leader),
            _ => None,
        }
    }

    /// Returns the role of the member with this [key](GroupMember::key), or `None` if it does not run.
    #[must_use]
    pub fn role_of(&self, key: &str) -> Option<MemberRole> {
        let member = self.members.iter().find(|member| member.key == key)?;
        Some(member.role)
    }
}
