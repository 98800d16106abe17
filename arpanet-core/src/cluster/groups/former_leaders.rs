//! Decides when the connections to a former leader are reset.
//!
//! That happens only when another member passes its check. So a single failed check, or the restart of an agent, costs no connection.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::table::Groups;
use crate::cluster::claims::ClaimIndex;
use crate::leadership::Leadership;
use crate::{AppAddr, ContainerName};

/// Time for which several leaders keep their connections. The outdated record of a returning node is replaced sooner.
const CONFLICT_TIME: Duration = Duration::from_secs(1);

/// The arguments of [`Overlay::reset_connections`](crate::Overlay::reset_connections).
#[derive(Debug)]
pub(crate) struct Reset {
    pub(crate) servers: BTreeSet<AppAddr>,
    /// The members of the group, which must keep replicating.
    pub(crate) spared: BTreeSet<AppAddr>,
}

#[derive(Debug)]
struct Server {
    container: ContainerName,
    can_have_clients: bool,
}

/// The addresses at which a member has passed its check, by group.
#[derive(Debug, Default)]
pub(crate) struct FormerLeaders(BTreeMap<String, BTreeMap<AppAddr, Server>>);

impl FormerLeaders {
    /// Returns the resets that have become due, and whether a further one becomes due after some time.
    pub(crate) fn take_due(&mut self, groups: &Groups, claims: &ClaimIndex) -> (Vec<Reset>, bool) {
        let (mut resets, mut is_waiting) = (Vec::new(), false);
        self.0.retain(|id, _| groups.table.contains_key(id));
        for (id, entry) in &groups.table {
            let (group, servers) = (&entry.group, self.0.entry(id.clone()).or_default());
            let leader = group.leader();
            let mut running = BTreeSet::new();
            for member in entry.have_led.iter().map(|index| &group.members[*index]) {
                for addr in &member.addresses {
                    running.insert(*addr);
                    if leader == Some(member) || !servers.contains_key(addr) {
                        let server = Server {
                            container: member.container.clone(),
                            can_have_clients: true,
                        };
                        servers.insert(*addr, server);
                    }
                }
            }
            servers.retain(|addr, server| {
                let is_reassigned = (claims.holder(addr.ip()))
                    .is_some_and(|holder| holder.container.replica() != server.container.replica());
                running.contains(addr) || (server.can_have_clients && !is_reassigned)
            });
            let is_recent =
                (entry.leaderless_since).is_some_and(|since| since.elapsed() < CONFLICT_TIME);
            let kept = match group.leadership() {
                Leadership::None => continue,
                Leadership::One(leader) => &leader.addresses[..],
                Leadership::Several(_) if is_recent => {
                    is_waiting = true;
                    continue;
                }
                Leadership::Several(_) => &[],
            };
            let mut due = BTreeSet::new();
            for (addr, server) in servers.iter_mut().filter(|(addr, _)| !kept.contains(addr)) {
                due.extend(std::mem::take(&mut server.can_have_clients).then_some(*addr));
            }
            if !due.is_empty() {
                let members = group.members.iter().flat_map(|member| &member.addresses);
                resets.push(Reset {
                    servers: due,
                    spared: members.copied().collect(),
                });
            }
        }
        (resets, is_waiting)
    }

    /// Makes a reset due again, because it has failed.
    pub(crate) fn repeat(&mut self, reset: &Reset) {
        for (addr, server) in self.0.values_mut().flatten() {
            server.can_have_clients |= reset.servers.contains(addr);
        }
    }
}
