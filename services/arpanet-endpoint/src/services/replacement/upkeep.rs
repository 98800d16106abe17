//! Ends what clients and other nodes have left on this one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::application::ServingState;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::driver::Driver;
use super::{members, retirement};
use crate::decisions::steps::Situation;

use crate::error::Error;
use crate::inventory::Inventories;
use crate::model::{AnyContainer, ContainerSummary, EngineInfo, Member, Place, ServiceId};
use crate::model::{Caller, CallerKind};
use crate::services::Services;
use crate::services::reconciler::{Duty, Wake};
use crate::services::relocation::failover;
use crate::transport::{LocalLock, Node, Site};

/// How often a node checks whether it must continue the deploys of its containers.
const RESUME_INTERVAL: Duration = Duration::from_secs(3);

/// The pause after a failed attempt, unless something changes.
const RETRY_INTERVAL: Duration = Duration::from_secs(15);

/// Retires the replaced containers of this node, removes its abandoned ones, and continues their deploys.
#[derive(Debug, Default)]
pub(crate) struct Upkeep {
    /// When the unsettled services are continued. Their clients get the first chance.
    due: Option<Instant>,
    /// The last attempt for each unsettled service.
    attempts: BTreeMap<ServiceId, Arc<Mutex<Option<Attempt>>>>,
}

/// An attempt to continue a deploy that has ended. Without a change, another one would end in the same way.
#[derive(Debug)]
struct Attempt {
    snapshot: ServiceSnapshot,
    failed_at: Option<Instant>,
}

/// What the inventories show of a service, and whether this node has a majority.
type ServiceSnapshot = (Vec<Member>, bool);

fn take_snapshot(site: &Site, service: &ServiceId) -> ServiceSnapshot {
    let mut members = Vec::new();
    for node in site.nodes().iter() {
        let responds = node.engine.is_some() && node.is(EngineInfo::responds);
        let own = node.containers().filter(|known| known.is_in_unit(service));
        members.extend(own.map(|known| Member {
            is_broken: known.can_have_defect(),
            is_lost: !responds,
            ..Member::published(node.address, known)
        }));
    }
    (members, site.cluster.has_quorum())
}

/// Whether the engines must be asked. Most of the time, a deploy only waits for its client.
fn can_need_step((members, _): &ServiceSnapshot) -> bool {
    let situation = Situation {
        members,
        requested: &[],
        verdicts: &BTreeMap::new(),
    };
    situation.next_step().is_some() || members.iter().any(|member| member.is_lost)
}

impl Duty for Upkeep {
    async fn pass(&mut self, services: &Arc<Services>) -> Wake {
        let (site, mut unsettled) = (&services.site, BTreeSet::new());
        for known in site.inventory().containers.values() {
            match known.place() {
                Place::Current if !has_failed_over(&services.inventories, known) => continue,
                Place::Current => drop(members::remove(&site.local, &known.id).await),
                Place::Temporary if known.state() == ServingState::Crashed => {
                    drop(end_abandoned(site, known).await)
                }
                Place::Old if known.is_running => {
                    retirement::begin(&services.inventories, &known.id)
                }
                _ => {}
            }
            unsettled.insert(known.unit());
        }
        self.attempts
            .retain(|service, _| unsettled.contains(service));
        if self.due.take_if(|time| *time <= Instant::now()).is_some() {
            for service in &unsettled {
                let attempt = self.attempts.entry(service.clone()).or_default();
                resume(&services.inventories, service, attempt);
            }
        }
        let next = self.due.unwrap_or_else(|| Instant::now() + RESUME_INTERVAL);
        self.due = (!unsettled.is_empty()).then_some(next);
        let (limit, inventory) = (self.due.map(|time| time - Instant::now()), site.inventory());
        // Only the inventories of other nodes show that such a container has been replaced.
        let can_have_failed_over = |own| is_from_before_join(&services.inventories, own);
        match inventory.containers.values().any(can_have_failed_over) {
            true => Wake::AtChange(limit),
            false => Wake::AtMajorChange(limit),
        }
    }
}

/// Removes a successor whose caller has ended. One of Compose gets the suffix `next` instead, so that a later start deploys it.
async fn end_abandoned(site: &Site, known: &ContainerSummary) -> Result<(), Error> {
    match Caller::of(known.labels()).is_some_and(|caller| caller.kind == CallerKind::Compose) {
        true => {
            members::rename(
                &site.local,
                &Member::published(site.local.node, known),
                Place::Next,
            )
            .await
        }
        false => members::remove(&site.local, &known.id).await,
    }
}

/// Whether a container of this node has a successor from the time when the node was no member. The cluster has given up its removal.
///
/// A node that has hidden its Docker API does not trust the others' lists.
fn has_failed_over(inventories: &Inventories, own: &ContainerSummary) -> bool {
    let (site, nodes) = (&inventories.site, inventories.site.nodes());
    let is_successor = |other: &ContainerSummary| {
        other.name == own.name
            && other.is_placed()
            && other.is_running
            && other.placed_at() > own.placed_at()
    };
    let others = nodes
        .iter()
        .filter(|node| node.address != site.local.node && node.engine.is_some());
    !site.is_hidden()
        && own.data.is_none()
        && is_from_before_join(inventories, own)
        && failover::is_requested(site, own)
        && others.flat_map(Node::containers).any(is_successor)
}

fn is_from_before_join(inventories: &Inventories, own: &ContainerSummary) -> bool {
    let joined_millis = u64::try_from(inventories.joined).unwrap_or_default();
    own.is_placed() && own.placed_at() < joined_millis.saturating_mul(1_000_000)
}

/// Applies the steps that need no client in the background, unless that is under way, or nothing has changed since the `last` attempt.
fn resume(inventories: &Arc<Inventories>, service: &ServiceId, last: &Arc<Mutex<Option<Attempt>>>) {
    let site = &inventories.site;
    let Ok(lock) = site.mutex(LocalLock::Resumption(service)).try_lock_owned() else {
        return;
    };
    let current = take_snapshot(site, service);
    let is_futile = |last: &Attempt| {
        last.snapshot == current
            && last
                .failed_at
                .is_none_or(|time| time.elapsed() < RETRY_INTERVAL)
    };
    if !can_need_step(&current) || last.lock().as_ref().is_some_and(is_futile) {
        return;
    }
    let (shared, service, last) = (Arc::clone(inventories), service.clone(), Arc::clone(last));
    site.spawn(async move {
        let run = async {
            let mut driver = Driver::lock(&shared, service.clone()).await?;
            // The holder of the lock has usually ended the deploy.
            let snapshot = take_snapshot(&shared.site, &service);
            if can_need_step(&snapshot) {
                driver.run(None).await?;
            }
            Ok::<_, Error>((snapshot, driver.has_pending_names().then(Instant::now)))
        };
        let (snapshot, failed_at) = match run.await {
            Ok(result) => result,
            Err(error) => {
                tracing::debug!(%error, %service, "could not continue a deploy");
                (current, Some(Instant::now()))
            }
        };
        *last.lock() = Some(Attempt {
            snapshot,
            failed_at,
        });
        drop(lock);
    });
}
