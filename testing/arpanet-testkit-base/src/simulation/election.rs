//! Simulated admission by the members: all alive members must approve a new node. Of competing admissions, all members
//! prefer the same one.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::discovery::{not_running, process};
use super::discovery_process::DiscoveryProcess;
use super::state::{HostHandle, WorldState};
use super::underlay_state::HostIndex;
use arpanet_core::discovery::MemberState;
use arpanet_core::roster::{NodePublicKey, Roster, RosterEntry};
use arpanet_core::{Error, ErrorKind, NodeAddr, Result};

/// Time after which an admission continues without unreachable members.
const ADMIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Withdraws the request when the call ends or is cancelled.
struct PendingAdmission<'a> {
    handle: &'a HostHandle,
    public_key: NodePublicKey,
    node: NodeAddr,
}

impl Drop for PendingAdmission<'_> {
    fn drop(&mut self) {
        // Fails if the process has ended, which also ends the request.
        let _ = self.handle.with_state(|state, host| {
            if let Some(process) = state.hosts[host].discovery.as_mut() {
                process
                    .pending_admissions
                    .retain(|entry| (entry.public_key, entry.node) != (self.public_key, self.node));
            }
            Ok(())
        });
    }
}

pub(super) async fn admit(handle: &HostHandle, entry: RosterEntry) -> Result<()> {
    let approved_at = handle.with_state(|state, host| {
        let now = Instant::now();
        let process = process(state, host)?;
        process.check_membership()?;
        if is_admitted(&process.roster, &entry) {
            return Ok(None);
        }
        check_available(process, &entry, now)?;
        process.pending_admissions.push(entry.clone());
        let peers = state.reachable_peers(host);
        let longest = peers
            .iter()
            .map(|other| state.network.delay(host, *other))
            .max();
        Ok(Some(now + longest.unwrap_or_default() * 2))
    })?;
    let Some(approved_at) = approved_at else {
        return Ok(());
    };
    let request = PendingAdmission {
        handle,
        public_key: entry.public_key,
        node: entry.node,
    };
    tokio::time::sleep_until(approved_at).await;
    wait_for_alive_members(handle).await?;
    let acknowledged_at = handle.with_state(|state, host| {
        let now = Instant::now();
        let peers = state.reachable_peers(host);
        for other in std::iter::once(host).chain(peers) {
            let Some(member) = state.discovery(other) else {
                continue;
            };
            if !is_admitted(&member.roster, &entry) {
                check_available(member, &entry, now)?;
            }
            check_rivals(member, other == host, &entry)?;
        }
        let process = process(state, host)?;
        let mut roster = Roster::clone(&process.roster);
        roster.merge(entry.clone());
        process.merge_roster(&Arc::new(roster), now);
        Ok(state.broadcast_roster(host, now))
    })?;
    drop(request);
    tokio::time::sleep_until(acknowledged_at).await;
    Ok(())
}

fn is_admitted(roster: &Roster, entry: &RosterEntry) -> bool {
    roster.holder(entry.node).is_some_and(|existing| {
        existing.public_key == entry.public_key && existing.generation >= entry.generation
    })
}

/// Rejects a taken address or name. The address of a dead node is available to the next generation, and the address of
/// a removed node to everyone else.
fn check_available(process: &DiscoveryProcess, entry: &RosterEntry, now: Instant) -> Result<()> {
    let taken_by = |what: String, existing: &RosterEntry| {
        let message = format!("{what} is taken by {} ({})", existing.name, existing.node);
        Err(Error::new(ErrorKind::AlreadyExists, message))
    };
    if let Some(existing) = process.roster.entry(entry.node) {
        let is_newer = entry.generation > existing.generation;
        let down = process
            .all_members(now)
            .get(&entry.node)
            .is_none_or(|member| member.state == MemberState::Down);
        if existing.removed && existing.public_key == entry.public_key {
            let message = format!("{} was removed from this cluster", entry.node);
            return Err(Error::new(ErrorKind::PermissionDenied, message)
                .with_hint("reset this node and join again"));
        }
        // The holder can join again with another name or role.
        let own = existing.public_key == entry.public_key;
        if !is_newer || !(existing.removed || down || own) {
            return taken_by(format!("the address {}", entry.node), existing);
        }
    }
    match process.roster.by_name(&entry.name) {
        Some(existing) if existing.node != entry.node => {
            taken_by(format!("the name {}", entry.name), existing)
        }
        _ => Ok(()),
    }
}

/// Of competing requests for an address or name, prefers the lowest logical time, then the lowest public key.
fn check_rivals(member: &DiscoveryProcess, own: bool, entry: &RosterEntry) -> Result<()> {
    let rank = |entry: &RosterEntry| (entry.logical_time, entry.public_key, entry.node);
    let rival = member.pending_admissions.iter().find(|other| {
        (other.node == entry.node && other.public_key != entry.public_key)
            || (other.name == entry.name && other.node != entry.node)
    });
    match rival {
        Some(rival) if rank(rival) < rank(entry) => {
            let admitting = if own { "this node" } else { "another member" };
            let message = format!("{admitting} is admitting {} to {}", rival.name, rival.node);
            Err(Error::new(ErrorKind::Conflict, message).with_hint("try again"))
        }
        _ => Ok(()),
    }
}

/// Waits until all alive members are reachable, or for [`ADMIT_TIMEOUT`].
async fn wait_for_alive_members(handle: &HostHandle) -> Result<()> {
    let limit = Instant::now() + ADMIT_TIMEOUT;
    loop {
        let is_missing = handle.with_state(|state, host| has_unreachable_member(state, host))?;
        if !is_missing || Instant::now() >= limit {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn has_unreachable_member(state: &WorldState, host: HostIndex) -> Result<bool> {
    let peers = state.reachable_peers(host);
    let now = Instant::now();
    let process = state.discovery(host).ok_or_else(not_running)?;
    Ok(process
        .all_members(now)
        .into_values()
        .filter(|member| member.state != MemberState::Down)
        .map(|member| member.node)
        .filter(|node| *node != process.membership.local_node.node)
        .any(|node| {
            process
                .roster
                .holder(node)
                .and_then(|entry| state.host_by_key(entry.public_key))
                .is_none_or(|other| !peers.contains(&other))
        }))
}
