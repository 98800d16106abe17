//! Keeps Consul's servers equal to the servers of the roster.
//!
//! Consul changes its servers only while it has a leader. If the roster has lost so many of them that no majority can return, the
//! remaining ones restart with a `peers.json` that lists the roster's servers. Removed nodes are cut off from the overlay, so they
//! cannot keep a second leader.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use arpanet_core::admission::Membership;
use arpanet_core::roster::Roster;
use arpanet_core::{Discovery, Result};
use futures_util::future::join_all;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::process::ConsulProcess;
use super::{ConsulAgent, STOP_TIMEOUT, config, files, not_running};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time without a leader before a server acts. A leader contacts a server that has just started sooner.
const LEADERLESS_TIME: Duration = Duration::from_secs(5);
const RPC_PORT: u16 = 8300;

/// Item of `/v1/agent/members`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SerfAgent {
    name: String,
    addr: Ipv4Addr,
    status: u8,
    tags: BTreeMap<String, String>,
}

impl SerfAgent {
    /// See `MemberStatus` in Serf.
    const ALIVE: u8 = 1;
    const FAILED: u8 = 4;

    /// Returns the Raft id of a live server.
    fn server_id(&self) -> Option<&String> {
        let is_server = self.tags.get("role").is_some_and(|role| role == "consul");
        self.tags
            .get("id")
            .filter(|_| is_server && self.status == Self::ALIVE)
    }
}

/// What a server without a leader does.
#[derive(Debug, PartialEq, Eq)]
enum Remedy {
    Wait,
    /// Creates Consul's cluster, unless another server has data (`bootstrap_expect`).
    Bootstrap,
    /// Replaces the servers with those of this `peers.json`.
    Recover(Value),
}

/// `voters` are the servers in this server's data, or `None` if it has none. `servers` are those of the roster.
fn choose_remedy(
    voters: Option<&[Ipv4Addr]>,
    servers: &BTreeSet<Ipv4Addr>,
    agents: &[SerfAgent],
) -> Remedy {
    let peers = servers.iter().map(|ip| {
        let mut agents = agents.iter().filter(|agent| agent.addr == *ip);
        let id = agents.find_map(SerfAgent::server_id)?;
        Some(json!({ "id": id, "address": format!("{ip}:{RPC_PORT}"), "non_voter": false }))
    });
    // A server that is down may have the latest data.
    let Some(peers) = peers.collect::<Option<Value>>() else {
        return Remedy::Wait;
    };
    let Some(voters) = voters else {
        return Remedy::Bootstrap;
    };
    let remaining = voters.iter().filter(|ip| servers.contains(ip)).count();
    match 2 * remaining > voters.len() {
        true => Remedy::Wait,
        false => Remedy::Recover(peers),
    }
}

/// Parses `[{Suffrage:Voter ID:… Address:10.253.0.1:8300} …]`. Returns `None` for a server without data.
fn parse_voters(configuration: &str) -> Option<Vec<Ipv4Addr>> {
    let servers = configuration.split('{').skip(1);
    let voters = servers
        .filter(|server| server.starts_with("Suffrage:Voter "))
        .filter_map(|server| {
            let address = server.split_once("Address:")?.1.split('}').next()?;
            Some(*address.parse::<SocketAddrV4>().ok()?.ip())
        });
    Some(voters.collect()).filter(|voters: &Vec<Ipv4Addr>| !voters.is_empty())
}

/// Returns the addresses of the agents on the nodes of a roster, and whether they are servers.
fn roles(roster: &Roster) -> BTreeMap<Ipv4Addr, bool> {
    let holders = roster.holders();
    holders
        .map(|entry| (entry.node.discovery(), entry.role.admits()))
        .collect()
}

impl ConsulAgent {
    /// Adapts Consul to the roster of `discovery`, until the future is dropped. Failed steps are repeated every second.
    ///
    /// - Restarts the process as a server or client when the role of this node changes.
    /// - Removes the agents of removed nodes.
    /// - Restores the quorum if removed servers are needed for it, as soon as all remaining servers are reachable. Changes that
    ///   only the removed servers had are lost. If no remaining server has data, Consul starts empty.
    pub async fn follow_roster(&self, discovery: &dyn Discovery) {
        let (mut applied, mut leaderless_since) = (None, None);
        loop {
            if let Ok(roster) = discovery.roster().await
                && applied.as_ref() != Some(&roles(&roster))
            {
                applied = match self.apply_roster(&roster, &mut leaderless_since).await {
                    Ok(is_done) => is_done.then(|| roles(&roster)),
                    Err(error) => {
                        tracing::debug!(%error, "could not adapt Consul to the roster");
                        None
                    }
                };
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Whether the process runs as a server.
    pub async fn is_server(&self) -> bool {
        let running = self.running.lock().await;
        running
            .as_ref()
            .is_some_and(|running| running.membership.local_node.role.admits())
    }

    /// Returns whether nothing remains to be done.
    async fn apply_roster(
        &self,
        roster: &Roster,
        leaderless_since: &mut Option<Instant>,
    ) -> Result<bool> {
        let was_server = self.is_server().await;
        let process = ConsulProcess::find_recorded(&self.config.process_file());
        let membership = self.store_roster(roster).await?;
        let is_server = membership.local_node.role.admits();
        if is_server != was_server {
            tracing::info!(is_server, "restarting Consul for the new role of this node");
            if let Some(process) = process.as_ref().filter(|_| was_server) {
                self.ask_to_leave(process).await;
            }
            return self.restart(process).await.map(|()| false);
        }
        if !is_server {
            return Ok(true);
        }
        let roles = roles(roster);
        let servers = roles.iter().filter(|(_, is_server)| **is_server);
        let servers: BTreeSet<Ipv4Addr> = servers.map(|(ip, _)| *ip).collect();
        let agents = self.client.http.get("/v1/agent/members").fetch().await?;
        let agents: Vec<SerfAgent> = agents.value;
        let voters = self.local_voters().await?;
        if self.client.has_leader().await? {
            *leaderless_since = None;
            self.finish_bootstrap().await?;
            let failed = agents
                .iter()
                .filter(|agent| agent.status == SerfAgent::FAILED);
            for agent in failed.filter(|agent| !roles.contains_key(&agent.addr)) {
                self.cluster_client.remove_node(&agent.name).await?;
            }
            if servers.len() == 1 {
                // A server without data knows no clients, and they retry only every 30 s.
                let unknown = roles
                    .keys()
                    .filter(|ip| agents.iter().all(|agent| agent.addr != **ip));
                let joins = join_all(unknown.map(|ip| self.client.join(*ip)));
                let _ = timeout(CHECK_INTERVAL, joins).await;
            }
            return Ok(voters.is_some_and(|voters| voters.iter().all(|ip| servers.contains(ip))));
        }
        if leaderless_since.get_or_insert_with(Instant::now).elapsed() < LEADERLESS_TIME {
            return Ok(false);
        }
        match choose_remedy(voters.as_deref(), &servers, &agents) {
            Remedy::Bootstrap if !self.config.bootstrap_marker().exists() => {
                tracing::warn!(
                    "this Consul server has no data, and creates an empty cluster unless another one has"
                );
                files::touch(&self.config.bootstrap_marker())?;
                self.store_roster(roster).await?;
            }
            Remedy::Recover(peers) => {
                tracing::warn!(
                    "Consul's majority was removed, so it continues with the remaining servers"
                );
                files::write_config(&config::peers_file(&self.config.directory), &peers).await?;
            }
            Remedy::Bootstrap | Remedy::Wait => return Ok(false),
        }
        *leaderless_since = None;
        self.restart(process).await.map(|()| false)
    }

    /// Reads the voters from the server's own state. After a restart without a leader, the operator's API does not answer.
    async fn local_voters(&self) -> Result<Option<Vec<Ipv4Addr>>> {
        let agent: Value = self.client.http.get("/v1/agent/self").fetch().await?.value;
        let configuration = agent["Stats"]["raft"]["latest_configuration"].as_str();
        Ok(parse_voters(configuration.ok_or_else(not_running)?))
    }

    /// Stores the roster, and this node's role in it, for later starts of the process.
    async fn store_roster(&self, roster: &Roster) -> Result<Membership> {
        let mut running = self.running.lock().await;
        let running = running.as_mut().ok_or_else(not_running)?;
        let membership = with_roster(&running.membership, roster);
        self.store_config(&membership).await?;
        running
            .other_servers
            .send_replace(config::other_servers(&membership));
        running.membership = membership.clone();
        running.follows_roster = true;
        Ok(membership)
    }

    /// Ends the process. The supervisor starts it with the stored configuration.
    pub(super) async fn restart(&self, process: Option<ConsulProcess>) -> Result<()> {
        if let Some(process) = process {
            process.terminate(STOP_TIMEOUT).await;
        }
        self.finish_key_rotation()
    }
}

pub(super) fn with_roster(membership: &Membership, roster: &Roster) -> Membership {
    let mut membership = membership.clone();
    if let Some(entry) = roster.holder(membership.local_node.node) {
        membership.local_node.role = entry.role;
        membership.roster = roster.clone();
    }
    membership
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ip(number: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 253, 0, number)
    }

    fn remedy(voters: &[u8], servers: &[u8], alive: &[u8]) -> Remedy {
        let agents = (1..=5).map(|number| SerfAgent {
            name: format!("node{number}"),
            addr: ip(number),
            status: match alive.contains(&number) {
                true => SerfAgent::ALIVE,
                false => SerfAgent::FAILED,
            },
            tags: serde_json::from_value(json!({ "role": "consul", "id": format!("id{number}") }))
                .unwrap(),
        });
        let voters: Vec<Ipv4Addr> = voters.iter().copied().map(ip).collect();
        choose_remedy(
            Some(voters.as_slice()).filter(|voters| !voters.is_empty()),
            &servers.iter().copied().map(ip).collect(),
            &agents.collect::<Vec<_>>(),
        )
    }

    #[test]
    fn recovers_only_if_no_majority_can_return() {
        // Lost servers that are still in the roster can return.
        assert_eq!(remedy(&[1, 2, 3], &[1, 2, 3], &[1]), Remedy::Wait);
        assert_eq!(remedy(&[1, 2, 3], &[1, 2], &[1]), Remedy::Wait);
        assert_eq!(remedy(&[1, 2, 3], &[1, 2], &[1, 2]), Remedy::Wait);
        assert_eq!(remedy(&[1, 2, 3, 4, 5], &[1, 2], &[1]), Remedy::Wait);
        let peer = |number| json!({ "id": format!("id{number}"), "address": format!("10.253.0.{number}:8300"), "non_voter": false });
        assert_eq!(
            remedy(&[1, 2], &[1], &[1]),
            Remedy::Recover(json!([peer(1)]))
        );
        assert_eq!(
            remedy(&[1, 2, 3], &[1, 4], &[1, 4]),
            Remedy::Recover(json!([peer(1), peer(4)]))
        );
    }

    #[test]
    fn bootstraps_only_if_all_servers_are_reachable() {
        assert_eq!(remedy(&[], &[1, 2], &[2]), Remedy::Wait);
        assert_eq!(remedy(&[], &[2], &[2]), Remedy::Bootstrap);
    }

    #[test]
    fn parses_the_configuration_of_raft() {
        let text = "[{Suffrage:Voter ID:a Address:10.253.0.1:8300} {Suffrage:Nonvoter ID:b Address:10.253.0.2:8300} \
            {Suffrage:Voter ID:c Address:10.253.0.3:8300}]";
        assert_eq!(parse_voters(text), Some(vec![ip(1), ip(3)]));
        assert_eq!(parse_voters("[]"), None);
    }
}
