//! Brings this node to the state that the inventories demand, without a client.
//!
//! Each [`Duty`] compares what is with what should be, makes one step, and says when it must look again. It keeps no state that a
//! restart would miss. The duties run side by side, so that a slow copy of an image delays no failover.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use tokio::time::{Instant, sleep, sleep_until};

use super::Services;
use super::fencing::Fencing;
use super::hooks::DueHooks;
use super::image_copies::ImageCopies;
use super::logs::excerpts::CrashLogs;
use super::relocation::deputies::Deputies;
use super::relocation::failover::Failover;
use super::relocation::standby::Standby;
use super::relocation::transfer::arrivals::Arrivals;
use super::removals::PendingRemovals;
use super::replacement::upkeep::Upkeep;
use super::restarts::Restarts;
use super::revisions::custody::Custody;
use super::revisions::recorder::Recorder;
use super::sizes::DiskUsers;
use super::spares::Spares;
use super::stops::PendingStops;
use super::sweep::Sweep;
use super::urls::closed_ports::ClosedPorts;
use super::volume_removals::PendingVolumeRemovals;
use super::workloads::spread::Originals;

/// When a duty must look again.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Wake {
    After(Duration),
    /// When any node or its inventory changes, or else after this time.
    AtChange(Option<Duration>),
    /// The same, but only for [major changes](crate::inventory::Inventories::major_changes).
    AtMajorChange(Option<Duration>),
    /// When the inventory of this node changes, or else after this time.
    AtLocalChange(Option<Duration>),
    /// The same, and also when a spare changes. Only one duty can use this.
    AtSpareChange(Option<Duration>),
    /// At the first multiple of `interval` after any change, or else after `limit`. This equals polling, without the needless passes.
    ///
    /// The changes are those of the inventories, of the cluster logic and of [recipes](crate::inventory::Inventories::recipe_changes).
    PollOnChange {
        interval: Duration,
        limit: Option<Duration>,
    },
}

pub(crate) trait Duty: Default + Send + 'static {
    /// Runs once, before the first pass.
    fn prepare(&mut self, _services: &Services) -> impl Future<Output = ()> + Send {
        async {}
    }

    fn pass(&mut self, services: &Arc<Services>) -> impl Future<Output = Wake> + Send;
}

pub(super) fn start(services: &Arc<Services>) {
    run::<Fencing>(services);
    run::<Upkeep>(services);
    run::<PendingRemovals>(services);
    run::<PendingStops>(services);
    run::<PendingVolumeRemovals>(services);
    run::<DiskUsers>(services);
    run::<Spares>(services);
    run::<Deputies>(services);
    run::<Standby>(services);
    run::<Failover>(services);
    run::<Arrivals>(services);
    run::<Originals>(services);
    run::<Restarts>(services);
    run::<DueHooks>(services);
    run::<Recorder>(services);
    run::<CrashLogs>(services);
    run::<Custody>(services);
    run::<ImageCopies>(services);
    run::<ClosedPorts>(services);
    run::<Sweep>(services);
}

/// Runs a duty until the endpoint stops.
pub(crate) fn run<D: Duty>(services: &Arc<Services>) {
    let shared = Arc::clone(services);
    services.site.spawn(async move {
        let (site, mut duty) = (&shared.site, D::default());
        let mut changes = site.nodes.subscribe();
        let mut major_changes = shared.inventories.major_changes.subscribe();
        let mut recipe_changes = shared.inventories.recipe_changes.subscribe();
        let mut cluster_changes = site.cluster.plumbing().changes();
        duty.prepare(&shared).await;
        loop {
            let inventory = site.inventory();
            let wake = duty.pass(&shared).await;
            match wake {
                Wake::After(time) => sleep(time).await,
                Wake::AtChange(limit) => tokio::select! {
                    _ = changes.changed() => {}
                    () = sleep(limit.unwrap_or_default()), if limit.is_some() => {}
                },
                Wake::AtMajorChange(limit) => tokio::select! {
                    _ = major_changes.changed() => {}
                    () = sleep(limit.unwrap_or_default()), if limit.is_some() => {}
                },
                Wake::AtLocalChange(limit) | Wake::AtSpareChange(limit) => tokio::select! {
                    () = async { while site.inventory() == inventory && major_changes.changed().await.is_ok() {} } => {}
                    () = shared.inventories.spares_changed.notified(), if matches!(wake, Wake::AtSpareChange(_)) => {}
                    () = sleep(limit.unwrap_or_default()), if limit.is_some() => {}
                },
                Wake::PollOnChange { interval, limit } => {
                    let since = Instant::now();
                    let poll = async {
                        tokio::select! {
                            _ = changes.changed() => {}
                            _ = recipe_changes.changed() => {}
                            _ = cluster_changes.next() => {}
                        }
                        let intervals = since.elapsed().div_duration_f64(interval).floor() + 1.0;
                        sleep_until(since + interval.mul_f64(intervals)).await;
                    };
                    tokio::select! {
                        () = poll => {}
                        () = sleep(limit.unwrap_or_default()), if limit.is_some() => {}
                    }
                    changes.mark_unchanged();
                    recipe_changes.mark_unchanged();
                }
            }
        }
    });
}
