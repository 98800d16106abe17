//! Stores the [records](JobRecord) of jobs on a majority of the nodes. Each record is a register of CASPaxos.
//!
//! A write has two steps. The nodes first promise to accept no lower ballot, and return their copies. They then store the changed record.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use arpanet_core::NodeAddr;
use arpanet_core::blocking::PersistedValue;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::{Inventories, job_runs};
use crate::error::{Error, Result};
use crate::model::ServiceId;
use crate::model::job_record::{JobRecord, KnownJob, Quorum, Voters};
use crate::transport::{Call, Node, Reply, Site, peer_requests, state_file};

/// The time after which the claim of a node that is down expires. That node has stopped the run long before.
const EXPIRY_TIME: Duration = Duration::from_secs(3 * 60);
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_ATTEMPTS: usize = 5;
/// The seconds for which the record of a removed job stays, so that no old copy can take its place.
const TOMBSTONE_SECONDS: u64 = 35 * 24 * 60 * 60;
pub(crate) const NO_MAJORITY: &str = "no majority of the nodes is reachable";

peer_requests! {
    POST "jobs/prepare" since OPERATIONS: PrepareJob(id: String; ballot: Ballot) -> Promise;
    /// Returns whether the node has stored the record.
    POST "jobs/accept" since OPERATIONS: AcceptJob(id: String; proposal: Proposal) -> bool;
}

/// A count, and a random number that makes it unique.
type Ballot = (u64, u64);

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct Register {
    promised: Ballot,
    accepted: Ballot,
    record: JobRecord,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Promise {
    register: Register,
    ledger: u64,
    /// In milliseconds since 1970.
    clock: i64,
    /// That of the desired state of the job's service.
    generation: u64,
    known: Option<KnownJob>,
    /// Whether the node has [paused](job_runs::pause) the job.
    is_paused: bool,
    /// The members that have been down for [`EXPIRY_TIME`].
    absent: BTreeSet<NodeAddr>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Proposal {
    ballot: Ballot,
    record: JobRecord,
    /// The clock of the majority, in milliseconds since 1970.
    clock: i64,
}

/// What the majority of one write knows.
#[derive(Debug)]
pub(crate) struct Consensus {
    /// The latest second that the clocks of a majority have reached. So one wrong clock starts no run.
    pub(crate) now: u64,
    /// The highest generation of the desired state of the job's service.
    pub(crate) generation: u64,
    /// The job as this node knows it, with the time at which any of these nodes has first seen that.
    pub(crate) known: Option<KnownJob>,
    /// The members that none of these nodes has reached for [`EXPIRY_TIME`].
    pub(crate) absent: BTreeSet<NodeAddr>,
}

/// The content of `endpoint-jobs.json`. The keys are the ids of the jobs.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct StoredJobs {
    /// Distinguishes this file from one that the node has lost.
    id: u64,
    known: BTreeMap<String, KnownJob>,
    registers: BTreeMap<String, Register>,
}

/// This node's copies of the records, and the jobs that it knows.
#[derive(Debug)]
pub(crate) struct JobLedger {
    stored: PersistedValue<StoredJobs>,
    /// The milliseconds by which the clock of the last majority was ahead of this node's.
    clock_offset: AtomicI64,
    /// When each record has last arrived. A change of the live nodes or a jump of the clock clears this.
    pub(crate) arrivals: parking_lot::Mutex<BTreeMap<String, Instant>>,
    /// Wakes the scheduler.
    pub(crate) changed: Notify,
    /// See [`Claim::starter`](crate::model::job_record::Claim::starter).
    pub(crate) process: u64,
}

/// Returns the service and the name in the id of a job.
pub(crate) fn split_id(id: &str) -> (ServiceId, &str) {
    let (service, name) = id.rsplit_once('/').unwrap_or_default();
    (ServiceId::from_name(service), name)
}

fn clock(site: &Site) -> i64 {
    site.host.now().as_millis().try_into().unwrap_or_default()
}

/// Returns the nodes that store the records.
pub(crate) fn members(site: &Site) -> Vec<Node> {
    let is_member = |node: &&Node| node.takes_part() && !node.is(|info| info.is_hidden);
    site.nodes().iter().filter(is_member).cloned().collect()
}

pub(crate) fn has_majority(site: &Site) -> bool {
    let members = members(site);
    2 * members.iter().filter(|node| node.engine.is_some()).count() > members.len()
}

/// Returns the members that have been down for [`EXPIRY_TIME`].
pub(crate) fn absent(site: &Site) -> BTreeSet<NodeAddr> {
    let is_absent = |node: &&Node| {
        let downtime = site.cluster.downtime(node.address);
        node.engine.is_none() && downtime.unwrap_or(site.local.since.elapsed()) >= EXPIRY_TIME
    };
    let nodes = site.nodes();
    BTreeSet::from_iter(nodes.iter().filter(is_absent).map(|node| node.address))
}

/// Returns the replies of those nodes that respond in time.
async fn ask<R: Reply>(nodes: &[Node], call: impl Fn() -> Call<R>) -> BTreeMap<NodeAddr, R> {
    let mut requests = Vec::new();
    for engine in nodes.iter().filter_map(|node| node.engine.as_ref()) {
        let request = engine.within(REPLY_TIMEOUT, engine.ask(call()));
        requests.push(async move { Some((engine.node, request.await.ok()?)) });
    }
    join_all(requests).await.into_iter().flatten().collect()
}

impl JobLedger {
    pub(super) async fn open(state_dir: &Path) -> arpanet_core::Result<Self> {
        Ok(Self {
            stored: state_file::open(state_dir.join("endpoint-jobs.json")).await?,
            clock_offset: AtomicI64::new(0),
            arrivals: Default::default(),
            changed: Notify::new(),
            process: rand::random(),
        })
    }

    /// Returns the time since 1970 by the clock of the last majority.
    pub(crate) fn now(&self, site: &Site) -> Duration {
        let time = clock(site) + self.clock_offset.load(Ordering::Relaxed);
        Duration::from_millis(time.try_into().unwrap_or_default())
    }

    /// Returns the ids of the jobs that this node knows, or has a record of.
    pub(crate) fn ids(&self) -> BTreeSet<String> {
        let stored = self.stored.get();
        BTreeSet::from_iter(stored.known.keys().chain(stored.registers.keys()).cloned())
    }

    /// Returns this node's copy, which can be outdated.
    pub(crate) fn record(&self, id: &str) -> JobRecord {
        let stored = self.stored.get();
        (stored.registers.get(id)).map_or_else(JobRecord::default, |own| own.record.clone())
    }

    /// Returns a job, with its time by the clock of the last majority.
    pub(crate) fn known(&self, id: &str) -> Option<KnownJob> {
        let mut known = self.stored.get().known.get(id)?.clone();
        let offset = self.clock_offset.load(Ordering::Relaxed) / 1_000;
        known.since = known.since.saturating_add_signed(offset);
        Some(known)
    }

    /// Replaces the jobs of a service. Those without a change keep their time.
    pub(crate) async fn define(
        &self,
        site: &Site,
        service: &ServiceId,
        jobs: BTreeMap<String, KnownJob>,
    ) -> Result<()> {
        let expired = self.now(site).as_secs().saturating_sub(TOMBSTONE_SECONDS);
        let define = |StoredJobs {
                          known, registers, ..
                      }: &mut StoredJobs| {
            known.retain(|id, _| split_id(id).0 != *service || jobs.contains_key(id));
            for (id, job) in jobs {
                if !known.get(&id).is_some_and(|own| own.is_same(&job)) {
                    known.insert(id, job);
                }
            }
            registers.retain(|id, Register { record, .. }| {
                let is_in_use =
                    known.contains_key(id) || record.claim.is_some() || record.next().is_some();
                is_in_use || !(1..expired).contains(&record.settled)
            });
        };
        Ok(self.stored.change(define).await?)
    }
}

impl Inventories {
    /// Handles [`PrepareJob`].
    pub(crate) async fn prepare_job(
        &self,
        PrepareJob { id, ballot }: PrepareJob,
    ) -> Result<Promise> {
        let (generation, clock) = (
            self.desired(&split_id(&id).0).generation(),
            clock(&self.site),
        );
        let key = id.clone();
        let promise = self.jobs.stored.change(|stored| {
            if stored.id == 0 {
                stored.id = rand::random_range(1..=u64::MAX);
            }
            let register = stored.registers.entry(key).or_default();
            register.promised = register.promised.max(ballot);
            (register.clone(), stored.id)
        });
        let (register, ledger) = promise.await?;
        Ok(Promise {
            register,
            ledger,
            clock,
            generation,
            known: self.jobs.stored.get().known.get(&id).cloned(),
            is_paused: job_runs::is_paused(&self.site, &id),
            absent: absent(&self.site),
        })
    }

    /// Handles [`AcceptJob`].
    pub(crate) async fn accept_job(&self, AcceptJob { id, proposal }: AcceptJob) -> Result<bool> {
        let (ledger, offset) = (&self.jobs, proposal.clock - clock(&self.site));
        let accept = ledger.stored.change(|stored| {
            let register = stored.registers.get_mut(&id);
            let Some(register) = register.filter(|own| own.promised == proposal.ballot) else {
                return false;
            };
            (register.accepted, register.record) = (proposal.ballot, proposal.record);
            true
        });
        let is_accepted = accept.await?;
        if is_accepted {
            ledger.clock_offset.store(offset, Ordering::Relaxed);
            ledger.arrivals.lock().insert(id, Instant::now());
            ledger.changed.notify_one();
        }
        Ok(is_accepted)
    }

    /// Changes the latest record of a job, and returns it when a majority has it on disk. `change` runs again after a conflict.
    ///
    /// # Errors
    /// [`Fault::Unavailable`](crate::error::Fault::Unavailable) without a majority. The change can still take effect then.
    pub(crate) async fn change_job(
        &self,
        id: &str,
        mut change: impl FnMut(&mut JobRecord, &Consensus),
    ) -> Result<JobRecord> {
        let (site, stored) = (&*self.site, self.jobs.stored.get());
        let mut count = stored.registers.get(id).map_or(0, |own| own.promised.0);
        for attempt in 0..MAX_ATTEMPTS {
            if attempt > 0 {
                sleep(Duration::from_millis(rand::random_range(1..=50 << attempt))).await;
            }
            if !has_majority(site) {
                break;
            }
            let (mut nodes, ballot, start) =
                (members(site), (count + 1, rand::random()), clock(site));
            let mut promises = ask(&nodes, || PrepareJob::with(id, &ballot)).await;
            count =
                (promises.values()).fold(ballot.0, |count, own| count.max(own.register.promised.0));
            promises.retain(|_, promise| promise.register.promised == ballot);
            let Some(latest) = promises.values().max_by_key(|own| own.register.accepted) else {
                continue;
            };
            let mut record = latest.register.record.clone();
            let responders =
                Voters::from_iter(promises.iter().map(|(node, own)| (*node, own.ledger)));
            let addresses = BTreeSet::from_iter(nodes.iter().map(|node| node.address));
            let quorum = Quorum::new(&addresses, &responders, &record.voters);
            if !quorum.is_reached(|node| responders.contains_key(node)) {
                continue;
            }
            let mut clocks = Vec::from_iter(promises.values().map(|promise| promise.clock));
            clocks.sort_unstable_by(|left, right| right.cmp(left));
            let time = clocks[nodes.len() / 2];
            self.jobs
                .clock_offset
                .store(time - start, Ordering::Relaxed);
            let mut absent = latest.absent.clone();
            absent.retain(|node| promises.values().all(|own| own.absent.contains(node)));
            let mut known = self.jobs.known(id);
            for promise in promises.values() {
                if let Some((own, other)) = known.as_mut().zip(promise.known.as_ref())
                    && own.is_same(other)
                {
                    let since = other
                        .since
                        .saturating_add_signed((time - promise.clock) / 1_000);
                    own.since = own.since.min(since);
                }
            }
            record.paused_by.retain(|node| match promises.get(node) {
                Some(promise) => promise.is_paused,
                None => addresses.contains(node) && !absent.contains(node),
            });
            let consensus = Consensus {
                now: (time / 1_000).try_into().unwrap_or_default(),
                generation: promises
                    .values()
                    .fold(0, |highest, own| own.generation.max(highest)),
                known,
                absent,
            };
            if !quorum.knows_history {
                record.skip_until(
                    consensus.now,
                    "the nodes that knew whether it has run are gone",
                );
            }
            change(&mut record, &consensus);
            record.voters.clone_from(&quorum.present);
            let proposal = Proposal {
                ballot,
                record,
                clock: time + clock(site) - start,
            };
            nodes.retain(|node| responders.contains_key(&node.address));
            let replies = ask(&nodes, || AcceptJob::with(id, &proposal)).await;
            if quorum.is_reached(|node| replies.get(node) == Some(&true)) {
                return Ok(proposal.record);
            }
        }
        Err(Error::unavailable(format!("no majority of the nodes has stored the state of the job {id}"))
            .with_hint("start the nodes that are down, forget those that are lost, and free the disks that are full"))
    }
}
