//! The claims of this host's containers, without I/O.
//!
//! A claim gets its logical time when its container starts, and keeps it until the container stops. A restart of the agent and a new
//! name of the container do not change it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::time::Duration;

use tokio::time::Instant;

use super::local::{ContainerRun, HostClaims, LocalClaims};
use crate::cluster::containers::{LOGICAL_TIME_LABEL, active_namespace, effective_addresses};
use crate::cluster::records::record;
use crate::runtime::Container;
use crate::{AppAddr, Claim, ContainerName};

/// Time that a claim must have won before it is renewed. The claims of a restarting agent can be missing for some seconds.
const RENEWAL_DELAY: Duration = Duration::from_secs(10);

/// Number of runs that are retained after their name has disappeared. A runtime reports a new name right after the removal of the old
/// name.
const MAX_UNNAMED_RUNS: usize = 32;

impl HostClaims<'_> {
    /// Restores the logical times of the addresses that are still attached from an earlier process.
    ///
    /// An attachment ends with the run of its container. So all other addresses were interrupted, and their reservations get a new time.
    pub(crate) fn adopt_claims(
        &mut self,
        attached: impl Iterator<Item = (ContainerName, AppAddr)>,
    ) {
        self.local_claims.clock.advance(self.claims);
        for (name, addr) in attached {
            let key = record::claim_key(addr.ip(), &name);
            // Each source can be from an earlier run, which has an earlier time.
            let times = [
                self.local_claims.claim_times.get(&addr),
                self.local_claims.reserved.get(&addr),
                (self.claims.claim(self.local_node, &key)).map(|claim| &claim.logical_time),
            ];
            let time = times.into_iter().flatten().max().copied();
            self.local_claims.adopted.insert(addr, (name, time));
        }
        for addr in self
            .local_claims
            .reserved
            .keys()
            .copied()
            .collect::<Vec<_>>()
        {
            let adopted = self.local_claims.adopted_time(addr);
            let time = adopted.unwrap_or_else(|| self.new_claim_time(addr.ip()));
            self.local_claims.reserved.insert(addr, time);
        }
        self.local_claims.claim_times.clear();
        let adopted = self.local_claims.adopted.keys().copied().collect();
        self.record_claim_times(adopted);
    }

    /// Returns the claim for an attachment of an earlier process, while its container is unknown.
    pub(crate) fn adopted_claim(&mut self, addr: AppAddr) -> Option<Claim> {
        let (name, time) = self.local_claims.adopted.get(&addr)?.clone();
        let time = time.unwrap_or_else(|| self.new_claim_time(addr.ip()));
        self.local_claims
            .adopted
            .insert(addr, (name.clone(), Some(time)));
        Some(Claim::new(addr, self.local_node, name, time))
    }

    /// Ends the claims of those named containers that have stopped, and adds the claims of new addresses.
    pub(crate) fn update_claims(&mut self, names: &BTreeSet<ContainerName>) {
        let mut addrs: BTreeSet<AppAddr> = self.local_claims.adopted.keys().copied().collect();
        addrs.extend(self.local_claims.addresses_of(names));
        for name in names {
            self.end_previous_run(name);
        }
        let containers = names.iter().filter_map(|name| self.containers.get(name));
        let mut containers: Vec<Container> = containers.cloned().collect();
        // New claims come last, so that they lose against all continued ones.
        containers.sort_by_cached_key(|container| {
            let mut addrs = effective_addresses(&container.spec).into_iter();
            !addrs.any(|(addr, added)| self.continued_time(container, addr, added).is_some())
        });
        for container in containers {
            self.update_run(container);
        }
        let unnamed = &mut self.local_claims.unnamed_runs;
        unnamed.drain(..unnamed.len().saturating_sub(MAX_UNNAMED_RUNS));
        if self.containers.are_known() {
            self.local_claims.adopted.clear();
        }
        addrs.extend(self.local_claims.addresses_of(names));
        self.record_claim_times(addrs);
    }

    fn end_previous_run(&mut self, name: &ContainerName) {
        let Some(run) = self.local_claims.runs.remove(name) else {
            return;
        };
        match self.containers.get(name) {
            Some(container) if run.is_of(container) => {
                self.local_claims.runs.insert(name.clone(), run);
            }
            Some(container) if container.id == run.id => {}
            _ => self.local_claims.unnamed_runs.push_back(run),
        }
    }

    fn update_run(&mut self, container: Container) {
        let Some(namespace) = active_namespace(&container).cloned() else {
            return;
        };
        let mut claim_times = BTreeMap::new();
        for (addr, added_time) in effective_addresses(&container.spec) {
            // The reservation is for the first container with the address.
            let reserved = self.local_claims.reserved.get(&addr).copied();
            let is_first = self.container_claims(addr.ip()).next().is_none();
            let time = reserved
                .filter(|_| is_first)
                .or_else(|| self.continued_time(&container, addr, added_time))
                .unwrap_or_else(|| self.new_claim_time(addr.ip()));
            claim_times.insert(addr, time);
        }
        let unnamed = &mut self.local_claims.unnamed_runs;
        unnamed.retain(|run| run.id != container.id);
        let run = ContainerRun {
            id: container.id,
            namespace,
            claim_times,
        };
        self.local_claims.runs.insert(container.name, run);
    }

    /// Returns the logical time that this run of the container has for an address already.
    fn continued_time(
        &self,
        container: &Container,
        addr: AppAddr,
        added_time: Option<u64>,
    ) -> Option<u64> {
        let named = self.local_claims.runs.get(&container.name).into_iter();
        let mut runs = named.chain(&self.local_claims.unnamed_runs);
        if let Some(run) = runs.find(|run| run.is_of(container)) {
            return run.claim_times.get(&addr).copied();
        }
        let (name, time) = self.local_claims.adopted.get(&addr)?;
        let mut users = self.containers.addresses_in(addr.ip().into());
        let is_renamed =
            self.containers.are_known() && !users.any(|(_, names)| names.contains(name));
        if *name != container.name && !is_renamed {
            return None;
        }
        // Earlier versions have stored the time only in labels.
        let label_time = || container.spec.labels.get(LOGICAL_TIME_LABEL)?.parse().ok();
        time.or(added_time).or_else(label_time)
    }

    /// Gives new times to claims from a period with a higher handicap, if they have won against all claims that are known now.
    ///
    /// Otherwise, a later container could win with a lower handicap.
    pub(crate) fn renew_outdated_claims(&mut self) {
        let times = self
            .local_claims
            .claim_times
            .iter()
            .chain(&self.local_claims.reserved);
        let outdated = times.filter(|(_, time)| self.local_claims.clock.is_outdated(**time));
        let outdated: BTreeSet<_> = outdated.map(|(addr, time)| (*addr, *time)).collect();
        let winning_since = std::mem::take(&mut self.local_claims.winning_since);
        for (addr, old) in outdated {
            let is_later =
                |claim: &Claim| (claim.logical_time, claim.node) >= (old, self.local_node);
            let local: Vec<Claim> = self.container_claims(addr.ip()).collect();
            let mut rivals = self
                .claims
                .remote_claims(self.local_node, addr.ip())
                .chain(&local);
            if !rivals.all(is_later) {
                continue;
            }
            drop(rivals);
            let since = winning_since
                .get(&addr)
                .copied()
                .unwrap_or_else(Instant::now);
            if since.elapsed() < RENEWAL_DELAY {
                self.local_claims.winning_since.insert(addr, since);
                continue;
            }
            let new = self.local_claims.clock.tick();
            let LocalClaims {
                runs,
                adopted,
                reserved,
                claim_times,
                ..
            } = &mut *self.local_claims;
            let holder = local.iter().min_by(|a, b| a.cmp_precedence(b));
            let run = holder.and_then(|holder| runs.get_mut(&holder.container));
            let times = [
                run.and_then(|run| run.claim_times.get_mut(&addr)),
                adopted.get_mut(&addr).and_then(|(_, time)| time.as_mut()),
                reserved.get_mut(&addr),
                claim_times.get_mut(&addr),
            ];
            for time in times.into_iter().flatten().filter(|time| **time == old) {
                *time = new;
            }
            self.claims.mark_address_changed(addr.ip());
        }
    }

    /// Copies the earliest logical time of each of these addresses to the state that is stored.
    fn record_claim_times(&mut self, addrs: BTreeSet<AppAddr>) {
        for addr in addrs {
            let users = self.containers.addresses_in(addr.ip().into());
            let names = users.flat_map(|(_, names)| names);
            let times = names.filter_map(|name| self.local_claims.time_of(name, addr));
            let adopted = self.local_claims.adopted_time(addr);
            match times.chain(adopted).min() {
                Some(earliest) => self.local_claims.claim_times.insert(addr, earliest),
                None => self.local_claims.claim_times.remove(&addr),
            };
        }
    }

    /// Iterates over the claims of this host's containers to an address. The published records can be older.
    pub(super) fn container_claims(&self, ip: Ipv4Addr) -> impl Iterator<Item = Claim> {
        let users = self.containers.addresses_in(ip.into());
        let users = users.flat_map(|(addr, names)| names.iter().map(move |name| (*addr, name)));
        users.filter_map(move |(addr, name)| {
            let time = self.local_claims.time_of(name, addr)?;
            Some(Claim::new(addr, self.local_node, name.clone(), time))
        })
    }

    /// Returns the logical time for a new claim, which loses against all known claims to the address.
    pub(super) fn new_claim_time(&mut self, ip: Ipv4Addr) -> u64 {
        let remote = self.claims.remote_claims(self.local_node, ip).cloned();
        let rivals = remote.chain(self.container_claims(ip));
        let latest = rivals.map(|claim| claim.logical_time).max();
        record::next_logical_time(latest).max(self.local_claims.clock.tick())
    }
}
