//! Keeps the address of a container that restarts on this host, for the clients that have resolved it. Without I/O.
//!
//! Docker releases the address, and its next request names no container. If only one container can be restarting, that request gets its
//! address. A container that gets another address keeps the earlier one as a former address, which is redirected.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::index::ClaimIndex;
use crate::cluster::containers::{LocalContainers, effective_addresses};
use crate::runtime::{Container, ContainerState};
use crate::watch::Change;
use crate::{AppAddr, AppNet, Claim, ContainerName, NodeAddr};

/// Docker waits up to a minute before it applies a restart policy.
const RESTART_TIME: Duration = Duration::from_secs(90);

/// Limits the claims of a container that restarts repeatedly.
const MAX_EARLIER_ADDRESSES: usize = 4;

/// The addresses of this host's containers across their restarts.
#[derive(Debug, Default)]
pub(crate) struct Restarts {
    last_runs: BTreeMap<ContainerName, Run>,
    /// The addresses that this process has chosen. Others can be fixed addresses, which their containers request by themselves.
    chosen: BTreeSet<AppAddr>,
    released: BTreeMap<AppAddr, Instant>,
}

#[derive(Debug, Default)]
pub(crate) struct Run {
    /// `None` for a run that only the claims of an earlier process show.
    id: Option<String>,
    addresses: Vec<AppAddr>,
    /// The addresses of the runs before, the latest first.
    earlier: Vec<AppAddr>,
}

impl Restarts {
    /// Notes a change of this host's containers.
    pub(crate) fn note_change(&mut self, change: &Change<ContainerName, Container>) {
        match change {
            Change::Snapshot(containers) => {
                containers.values().for_each(|it| self.note_container(it))
            }
            Change::Upsert(_, container) => self.note_container(container),
            Change::Removed(name) => drop(self.last_runs.remove(name)),
            Change::Stale | Change::Fresh => {}
        }
    }

    fn note_container(&mut self, container: &Container) {
        let id = container.run_id();
        if id.is_none() || container.name.is_in_replacement() {
            return;
        }
        let run = self.last_runs.entry(container.name.clone()).or_default();
        if std::mem::replace(&mut run.id, id) != run.id {
            run.earlier.retain(|addr| !run.addresses.contains(addr));
            run.earlier.splice(..0, run.addresses.drain(..));
            run.earlier.truncate(MAX_EARLIER_ADDRESSES);
        }
        let addresses = effective_addresses(&container.spec).into_iter();
        let known = std::mem::replace(
            &mut run.addresses,
            addresses.map(|(addr, _)| addr).collect(),
        );
        // A container with labels has got a released address without a reservation, and keeps it when it ends.
        for addr in run.addresses.iter().filter(|addr| !known.contains(addr)) {
            if self.released.remove(addr).is_some() {
                self.chosen.remove(addr);
            }
        }
        run.earlier.retain(|addr| !run.addresses.contains(addr));
    }

    pub(super) fn note_reservation(&mut self, addr: AppAddr, is_chosen: bool) {
        self.released.remove(&addr);
        match is_chosen {
            true => self.chosen.insert(addr),
            false => self.chosen.remove(&addr),
        };
    }

    pub(crate) fn note_release(&mut self, addr: AppAddr) {
        let is_expired = |_: &AppAddr, time: &mut Instant| time.elapsed() >= RESTART_TIME;
        for (expired, _) in self.released.extract_if(.., is_expired) {
            self.chosen.remove(&expired);
        }
        self.released.insert(addr, Instant::now());
    }

    /// Notes an address that a container had before a reboot.
    pub(super) fn adopt_claim(&mut self, claim: &Claim) {
        let run = self.last_runs.entry(claim.container.clone()).or_default();
        match &run.id {
            None => run.addresses.push(claim.addr),
            Some(_) if run.addresses.contains(&claim.addr) => {}
            Some(_) => run.earlier.push(claim.addr),
        }
    }

    /// Iterates over the addresses of a container's predecessors, and of its own earlier runs.
    pub(crate) fn former_addresses(&self, container: &Container) -> impl Iterator<Item = AppAddr> {
        let mut former = Vec::from_iter(container.former_addresses());
        let run = self.last_runs.get(&container.name);
        for addr in run.into_iter().flat_map(|run| &run.earlier) {
            former.extend((!former.contains(addr)).then_some(*addr));
        }
        former.into_iter()
    }

    /// Iterates over the former addresses of this host's containers. As in Docker, a container that has merely exited keeps none.
    pub(crate) fn kept_addresses(
        &self,
        containers: &LocalContainers,
    ) -> impl Iterator<Item = AppAddr> {
        let keeps = |it: &&Container| {
            !matches!(it.state, ContainerState::Exited { .. }) || it.name.is_in_replacement()
        };
        let containers = containers.values().filter(keeps);
        containers.flat_map(|container| self.former_addresses(container))
    }

    /// Returns the address of the only container of a network that can be restarting.
    pub(crate) fn restarting_address(
        &self,
        local_node: NodeAddr,
        net: AppNet,
        containers: &LocalContainers,
        claims: &ClaimIndex,
    ) -> Option<AppAddr> {
        let is_free = |addr: &&AppAddr| {
            let released = self.released.get(addr);
            addr.net() == Some(net) && released.is_some_and(|time| time.elapsed() < RESTART_TIME)
        };
        let mut candidates = self.last_runs.iter().flat_map(|(name, run)| {
            let free = run.addresses.iter().filter(is_free);
            free.map(move |addr| (name, *addr))
        });
        let (name, addr) = candidates.next().filter(|_| candidates.next().is_none())?;
        let can_be_fixed = containers.get(name).is_some_and(|container| {
            let has_address = !effective_addresses(&container.spec).is_empty();
            has_address && !self.chosen.contains(&addr)
        });
        let is_kept_by_other = containers.values().any(|other| {
            let current = effective_addresses(&other.spec)
                .into_iter()
                .map(|(own, _)| own);
            other.name != *name
                && current
                    .chain(self.former_addresses(other))
                    .any(|it| it == addr)
        });

        let is_claimed_by_other = (claims.claims_in(addr.ip().into()))
            .any(|claim| claim.node != local_node || claim.container != *name);

        (!can_be_fixed && !is_kept_by_other && !is_claimed_by_other).then_some(addr)
    }
}
