//! The problems of groups whose name leads to no member.

use arpanet_core::leadership::{Group, GroupMember, Leadership};

use super::ProblemLevel::Failure;
use super::{ClusterState, Problem, ProblemKind, Subject, abbreviate};

/// A planned change of leader takes less than this number of seconds.
const SWITCHOVER_SECONDS: u64 = 10;

pub(super) fn of_groups(state: &ClusterState) -> Vec<Problem> {
    let describe = |member: &GroupMember| {
        let node = state.node_name(member.node);
        format!("{} on {node}: {}", member.container, member.role)
    };
    let to_problem = |group: &Group| {
        let name = group.name();
        let (message, hint) = match group.leadership() {
            Leadership::Several(_) => (
                format!("the group {name} has several leaders, so none gets its connections"),
                "make all but one of them a standby, or stop them; their label arpanet.leader must be a check that standbys fail",
            ),
            _ => (
                format!("the group {name} has no leader, so its name does not resolve"),
                "`arpanet2 logs CONTAINER` shows why its members elect none; if one does lead, correct their label arpanet.leader",
            ),
        };
        let members = abbreviate(group.members.iter().map(describe), "; ");
        Problem::new(ProblemKind::Leader, Failure, message, hint)
            .detail(format!("{members}."))
            .about([Subject::new("group", &name)])
    };
    let groups = state.status.groups.iter();
    let leaderless = groups.filter(|group| group.leaderless_s >= Some(SWITCHOVER_SECONDS));
    leaderless.map(to_problem).collect()
}
