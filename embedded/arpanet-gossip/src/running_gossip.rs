//! The lifecycle of a gossip node, from its start to its stop.
//!
//! [`RunningGossip`] connects the engine, the view for callers and the state file.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arpanet_core::admission::{ClusterKeys, Membership, Secret};
use arpanet_core::roster::{ClusterId, NodePublicKey};
use arpanet_core::task::spawn_boxed;
use arpanet_core::{DatagramTransport, Error, ErrorKind, NodeAddr, Result, RosterEntry};
use rand::TryRng;
use rand::rngs::SysRng;
use tokio::sync::{Mutex, Notify, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::config::GossipConfig;
use crate::discovery_view::{DiscoveryView, InstanceIndex};
use crate::driver::{DriverEvent, EngineDriver, EventHandler};
use crate::engine::{GossipEngine, GossipEvent, GossipState};
use crate::state_file::StateFile;

/// Minimum interval between writes of the state file.
const WRITE_INTERVAL: Duration = Duration::from_millis(500);
const WRITE_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Time that a stopping node waits for the disk. The next start works without the latest state.
const FINAL_WRITE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time that a leaving node has to send its last datagrams.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Default)]
struct RunState {
    /// Whether the first synchronization has finished, with or without another member.
    is_synced: bool,
    /// Whether the state file was written, or a write has failed.
    is_saved: bool,
    /// The entry by which this node lost its address.
    evicted_by: Option<RosterEntry>,
    is_transport_closed: bool,
}

/// Signals to the task that writes the state file.
#[derive(Debug, Default)]
struct WriterSignals {
    state_changed: Notify,
    stop: CancellationToken,
}

pub(crate) struct RunningGossip {
    pub(crate) node: NodeAddr,
    public_key: NodePublicKey,
    cluster: ClusterId,
    pub(crate) driver: Arc<EngineDriver>,
    pub(crate) view: DiscoveryView,
    state: watch::Receiver<RunState>,
    pub(crate) keys: watch::Receiver<ClusterKeys>,
    has_begun_leaving: AtomicBool,
    writer_signals: Arc<WriterSignals>,
    state_writer: Mutex<Option<AbortOnDropHandle<()>>>,
}

impl RunningGossip {
    /// Starts a node. [`wait_until_ready`](Self::wait_until_ready) waits until it can answer calls.
    pub(crate) async fn start(
        config: GossipConfig,
        membership: &Membership,
        key: &Secret<32>,
        transport: Arc<dyn DatagramTransport>,
        file: Option<StateFile>,
    ) -> Result<Self> {
        let (cluster, public_key) = (membership.cluster, membership.public_key);
        let state = match &file {
            Some(file) => file.run(move |file| file.load(cluster, public_key)).await?,
            None => GossipState::default(),
        };
        let mut seed = [0; 32];
        SysRng.try_fill_bytes(&mut seed).map_err(|source| {
            Error::new(ErrorKind::Internal, "the system provides no random numbers")
                .with_source(source)
        })?;
        let view = DiscoveryView::default();
        let writer_signals = Arc::new(WriterSignals::default());
        let (run_state, watched) = watch::channel(RunState {
            is_saved: file.is_none(),
            ..RunState::default()
        });
        let (keys_sender, keys) = watch::channel(membership.keys());
        let handler = event_handler(
            membership.local_node.node,
            public_key,
            view.clone(),
            keys_sender,
            run_state.clone(),
            Arc::clone(&writer_signals),
        );
        let engine = GossipEngine::new(config, membership, key, &state, Duration::ZERO, seed)?;
        let driver = Arc::new(EngineDriver::spawn(transport, handler, engine));
        let writer = file.map(|file| {
            let task = write_state(
                file,
                (cluster, public_key),
                Arc::clone(&driver),
                run_state,
                Arc::clone(&writer_signals),
            );
            AbortOnDropHandle::new(spawn_boxed(task))
        });
        Ok(Self {
            node: membership.local_node.node,
            public_key,
            cluster,
            driver,
            view,
            state: watched,
            keys,
            has_begun_leaving: AtomicBool::new(false),
            writer_signals,
            state_writer: Mutex::new(writer),
        })
    }

    /// Whether this node runs with the given membership.
    pub(crate) fn belongs_to(&self, membership: &Membership) -> bool {
        self.public_key == membership.public_key
            && self.cluster == membership.cluster
            && self.node == membership.local_node.node
            && !self.is_leaving()
            && !self.state.borrow().is_transport_closed
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.has_begun_leaving.load(Ordering::Relaxed)
    }

    pub(crate) fn is_evicted(&self) -> bool {
        self.state.borrow().evicted_by.is_some()
    }

    /// Waits until the first synchronization has finished.
    pub(crate) async fn wait_until_ready(&self) -> Result<()> {
        let mut state = self.state.clone();
        let ended = state
            .wait_for(|state| {
                state.evicted_by.is_some()
                    || state.is_transport_closed
                    || (state.is_synced && state.is_saved)
            })
            .await
            .map(drop);
        match ended {
            Ok(()) => self.check_member(),
            Err(_) => Err(transport_closed_error()),
        }
    }

    /// Checks that the node is ready and still a member of the cluster.
    pub(crate) fn check_member(&self) -> Result<()> {
        self.check_ready()?;
        match &self.state.borrow().evicted_by {
            Some(entry) => Err(self.eviction_error(entry)),
            None => Ok(()),
        }
    }

    /// Checks that the node is ready.
    pub(crate) fn check_ready(&self) -> Result<()> {
        let state = self.state.borrow();
        if state.is_transport_closed {
            return Err(transport_closed_error());
        }
        if state.evicted_by.is_none() && !(state.is_synced && state.is_saved) {
            return Err(Error::new(
                ErrorKind::Unavailable,
                "gossip is still starting on this node",
            ));
        }
        Ok(())
    }

    fn eviction_error(&self, entry: &RosterEntry) -> Error {
        if entry.public_key == self.public_key {
            Error::new(
                ErrorKind::PermissionDenied,
                format!("{} was removed from its cluster", self.node),
            )
            .with_hint("arpanet2 rejoin joins the cluster again, and keeps the containers")
        } else {
            Error::new(
                ErrorKind::Conflict,
                format!("the address {} now belongs to {}", self.node, entry.name),
            )
            .with_hint("run arpanet2 reset, and join with another address")
        }
    }

    /// Announces that this node leaves, and stops. After a cancellation, another call continues.
    pub(crate) async fn leave(&self, limit: Duration) {
        self.has_begun_leaving.store(true, Ordering::Relaxed);
        if !self.is_evicted() {
            let leaving = async {
                // Only a synchronized node knows all of its records, which it has to remove.
                self.wait_until_ready().await?;
                self.driver
                    .run_operation(|engine, now| Ok(engine.leave(now)))
                    .await
            };
            // Leaving succeeds even if no member answers in time.
            let _ = tokio::time::timeout(limit, leaving).await;
        }
        self.stop_state_writer().await;
        if self
            .driver
            .call(|engine, now| engine.finish_leave(now))
            .is_ok()
        {
            self.driver.flush_and_stop(FLUSH_TIMEOUT).await;
        }
        self.view.close();
    }

    /// Stops without notice to other members.
    pub(crate) async fn stop(&self) {
        self.stop_state_writer().await;
        self.driver.stop().await;
        self.view.close();
    }

    /// Writes the latest state, and gives up if the disk is too slow.
    async fn stop_state_writer(&self) {
        self.writer_signals.stop.cancel();
        let mut writer = self.state_writer.lock().await;
        if let Some(writer) = writer.as_mut() {
            // The task logs its errors.
            if tokio::time::timeout(FINAL_WRITE_TIMEOUT, writer)
                .await
                .is_err()
            {
                tracing::warn!("timed out while writing the gossip state");
            }
        }
        *writer = None;
    }
}

impl Drop for RunningGossip {
    fn drop(&mut self) {
        self.view.close();
    }
}

fn transport_closed_error() -> Error {
    Error::new(ErrorKind::Unavailable, "the transport of gossip is closed")
        .with_hint("check that the tunnel is running and its UDP port is bound")
}

/// Returns a handler that applies the engine's events to the view, the run state and the keys.
fn event_handler(
    node: NodeAddr,
    public_key: NodePublicKey,
    view: DiscoveryView,
    keys: watch::Sender<ClusterKeys>,
    state: watch::Sender<RunState>,
    writer_signals: Arc<WriterSignals>,
) -> EventHandler {
    let mut instances = InstanceIndex::default();
    Box::new(move |driver_event| {
        let event = match driver_event {
            DriverEvent::Engine(event) => event,
            DriverEvent::TransportClosed => {
                view.set_stale(true);
                state.send_modify(|state| state.is_transport_closed = true);
                return;
            }
        };
        match &event {
            GossipEvent::Ready { is_synced } => {
                tracing::debug!(is_synced, "gossip is ready");
                state.send_modify(|state| state.is_synced = true);
                writer_signals.state_changed.notify_one();
            }
            GossipEvent::Roster(entry) => {
                if entry.node == node && entry.public_key == public_key && !entry.removed {
                    view.set_stale(false);
                    state.send_modify(|state| state.evicted_by = None);
                }
                writer_signals.state_changed.notify_one();
            }
            GossipEvent::Keys(new) => {
                keys.send_replace(new.clone());
            }
            GossipEvent::Member(_) => writer_signals.state_changed.notify_one(),
            GossipEvent::Evicted(entry) => {
                view.set_stale(true);
                state.send_modify(|state| state.evicted_by = Some(entry.clone()));
            }
            GossipEvent::OtherCluster { from, tag } => {
                let tag = format!("{:08x}", u32::from_be_bytes(*tag));
                tracing::warn!(%from, %tag, "received a datagram from another cluster");
            }
            _ => {}
        }
        view.apply_event(&mut instances, event);
    })
}

/// Writes the state file after each change.
async fn write_state(
    file: StateFile,
    (cluster, public_key): (ClusterId, NodePublicKey),
    driver: Arc<EngineDriver>,
    run_state: watch::Sender<RunState>,
    writer_signals: Arc<WriterSignals>,
) {
    let mut written = None;
    loop {
        let is_stopping = writer_signals.stop.is_cancelled();
        let Ok(state) = driver.call(|engine, _| engine.state()) else {
            return;
        };
        let mut failed = false;
        if written.as_ref() != Some(&state) {
            let stored = state.clone();
            let result = file.run(move |file| file.save(cluster, public_key, stored));
            match result.await {
                Ok(()) => written = Some(state),
                Err(error) => {
                    failed = true;
                    tracing::error!(%error, source = ?std::error::Error::source(&error), "failed to write the gossip state, which will be retried");
                }
            }
        }
        run_state.send_modify(|state| state.is_saved = true);
        if is_stopping {
            return;
        }
        tokio::select! {
            () = writer_signals.state_changed.notified() => {}
            () = writer_signals.stop.cancelled() => continue,
            () = tokio::time::sleep(WRITE_RETRY_INTERVAL), if failed => {}
        }
        tokio::select! {
            () = writer_signals.stop.cancelled() => {}
            () = tokio::time::sleep(WRITE_INTERVAL) => {}
        }
    }
}
