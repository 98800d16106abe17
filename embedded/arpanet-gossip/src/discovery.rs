//! Implements [`Discovery`] with a gossip engine.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::admission::{ClusterKeys, Membership, PasswordVerifier, Secret};
use arpanet_core::discovery::{
    Discovery, DiscoveryCapabilities, Health, Instance, Member, Record, RecordKey, Selector,
    ServiceSummary, WriteResult, summarize,
};
use arpanet_core::roster::RecoveryConfirmation;
use arpanet_core::watch::Watch;
use arpanet_core::{
    DatagramTransport, Error, ErrorKind, InstanceId, NodeAddr, Result, Roster, RosterEntry,
    ServiceName,
};
use arpanet_macros::async_impl;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::config::GossipConfig;
use crate::discovery_view::{encode_instance, instance_key, record_key};
use crate::engine::{GossipEngine, OperationId, RejectionCounters};
use crate::running_gossip::RunningGossip;
use crate::state_file::StateFile;

const BACKEND: &str = "gossip";

/// Service discovery by gossip.
///
/// Runs on any [`DatagramTransport`]: the port that it shares with the tunnel, or its own socket
/// ([`UdpTransport`](crate::UdpTransport)). Dropping it stops the node without notice to the others, like
/// [`stop`](Discovery::stop).
#[derive(derive_more::Debug)]
pub struct GossipDiscovery {
    config: GossipConfig,
    #[debug(skip)]
    key: Secret<32>,
    transport: Arc<dyn DatagramTransport>,
    file: Option<StateFile>,
    #[debug(skip)]
    running: Mutex<Option<Arc<RunningGossip>>>,
    /// Held during `start`, `stop` and `leave`.
    #[debug(skip)]
    start_stop_lock: tokio::sync::Mutex<()>,
}

impl GossipDiscovery {
    /// Creates a stopped instance without a state file. `key` is the seed of the node's Ed25519 key.
    ///
    /// # Errors
    /// None at present.
    pub fn new(
        config: GossipConfig,
        key: Secret<32>,
        transport: Arc<dyn DatagramTransport>,
    ) -> Result<Self> {
        Ok(Self {
            config,
            key,
            transport,
            file: None,
            running: Mutex::new(None),
            start_stop_lock: tokio::sync::Mutex::new(()),
        })
    }

    /// Stores signed roster entries, the endpoints of members and the number of starts in this file, which speeds up
    /// the next start. The file contains no secrets, and only its owner can read it.
    ///
    /// [`start`](Discovery::start) rejects a damaged file. Failed writes are logged and retried every 10 s.
    #[must_use]
    pub fn with_state_file(mut self, file: impl Into<PathBuf>) -> Self {
        self.file = Some(StateFile::new(file.into()));
        self
    }

    /// Returns how many datagrams, records and entries were rejected since the start, by reason.
    ///
    /// # Errors
    /// [`Unavailable`](ErrorKind::Unavailable) while gossip is not running.
    pub fn rejections(&self) -> Result<RejectionCounters> {
        let rejections = self
            .running()
            .and_then(|running| running.driver.read(GossipEngine::rejections));
        rejections.map_err(|error| with_context("read the rejection counters", error))
    }

    /// Creates a datagram that makes a member contact its sender. It can be sent to any address, also as a broadcast.
    ///
    /// If it is sent from another socket than the transport, `reply_port` must be the port of the transport. Returns `None` if the
    /// node is not a member, or gossip is not running.
    #[must_use]
    pub fn solicitation(&self, node: NodeAddr, reply_port: Option<u16>) -> Option<Vec<u8>> {
        self.running()
            .ok()?
            .driver
            .call(|engine, _| engine.solicitation(node, reply_port))
            .ok()?
    }

    /// Replaces the set of members that only other nodes can reach; see [`GossipEngine::set_unroutable_members`].
    ///
    /// # Errors
    /// [`Unavailable`](ErrorKind::Unavailable) while gossip is not running.
    pub fn set_unroutable_members(&self, members: BTreeSet<NodeAddr>) -> Result<()> {
        self.running()?
            .driver
            .call(|engine, now| engine.set_unroutable_members(now, members))
    }

    /// Lets the running node use relays, until it stops; see [`GossipEngine::enable_relays`].
    ///
    /// # Errors
    /// [`Unavailable`](ErrorKind::Unavailable) while gossip is not running.
    pub fn enable_relays(&self) -> Result<()> {
        self.running()?
            .driver
            .call(|engine, _| engine.enable_relays())
    }

    /// See [`GossipEngine::relay_key`]. Returns `None` while gossip is not running, too.
    #[must_use]
    pub fn relay_key(&self, node: NodeAddr) -> Option<Secret<32>> {
        self.running()
            .ok()?
            .driver
            .call(|engine, _| engine.relay_key(node))
            .ok()?
    }

    /// See [`GossipEngine::probe`]. Does nothing while gossip is not running.
    pub fn probe(&self, node: NodeAddr) {
        if let Ok(running) = self.running() {
            let _ = running.driver.call(|engine, now| engine.probe(now, node));
        }
    }

    /// Returns the running node, even if it was evicted from the cluster.
    fn running(&self) -> Result<Arc<RunningGossip>> {
        let running = self.running.lock().clone();
        let running = running
            .filter(|running| !running.is_leaving())
            .ok_or_else(|| {
                Error::new(ErrorKind::Unavailable, "gossip is not running on this node")
            })?;
        running.check_ready()?;
        Ok(running)
    }

    /// Returns the running node if it is a member of the cluster.
    fn running_member(&self) -> Result<Arc<RunningGossip>> {
        let running = self.running()?;
        running.check_member()?;
        Ok(running)
    }

    async fn run_operation(
        &self,
        operation: &'static str,
        call: impl FnOnce(&mut GossipEngine, Duration) -> Result<OperationId>,
    ) -> Result<WriteResult> {
        let result = async { self.running_member()?.driver.run_operation(call).await };
        result.await.map_err(|error| with_context(operation, error))
    }

    fn read<R>(
        &self,
        operation: &'static str,
        call: impl FnOnce(&RunningGossip) -> R,
    ) -> Result<R> {
        match self.running_member() {
            Ok(running) => Ok(call(&running)),
            Err(error) => Err(with_context(operation, error)),
        }
    }
}

fn with_context(operation: &'static str, error: Error) -> Error {
    error.operation(operation).backend(BACKEND)
}

#[async_impl]
impl Discovery for GossipDiscovery {
    fn name(&self) -> &'static str {
        BACKEND
    }

    fn capabilities(&self) -> DiscoveryCapabilities {
        let all = DiscoveryCapabilities::all();
        if self.config.has_fixed_key {
            all
        } else {
            all.with_key_rotation()
        }
    }

    async fn start(&self, membership: &Membership) -> Result<()> {
        let _guard = self.start_stop_lock.lock().await;
        let previous = self.running.lock().clone();
        let running = match previous {
            // This includes a previous start whose caller was cancelled.
            Some(running) if running.belongs_to(membership) => {
                let keys = membership.keys();
                running
                    .driver
                    .call(|engine, now| engine.install_keys(now, keys))
                    .map_err(|error| with_context("start", error))?;
                running
            }
            previous => {
                if let Some(previous) = previous {
                    previous.stop().await;
                    *self.running.lock() = None;
                }
                let running = RunningGossip::start(
                    self.config.clone(),
                    membership,
                    &self.key,
                    Arc::clone(&self.transport),
                    self.file.clone(),
                )
                .await
                .map_err(|error| with_context("start", error))?;
                let running = Arc::new(running);
                *self.running.lock() = Some(Arc::clone(&running));
                running
            }
        };
        let ready = running.wait_until_ready().await;
        if ready.is_err() {
            running.stop().await;
            *self.running.lock() = None;
        }
        ready.map_err(|error| with_context("start", error))
    }

    async fn register(&self, instance: Instance) -> Result<WriteResult> {
        self.run_operation("register", |engine, now| {
            if instance.node != engine.node() {
                return Err(Error::new(
                    ErrorKind::InvalidInput,
                    format!(
                        "{} runs on {}, but {} can only register its own instances",
                        instance.id,
                        instance.node,
                        engine.node()
                    ),
                ));
            }
            engine.publish(now, &instance_key(&instance.id), encode_instance(&instance))
        })
        .await
    }

    async fn deregister(&self, id: &InstanceId) -> Result<()> {
        self.run_operation("deregister", |engine, now| {
            Ok(engine.retract(now, &instance_key(id)))
        })
        .await
        .map(drop)
    }

    async fn lookup(&self, service: &ServiceName) -> Result<Vec<Instance>> {
        self.read("lookup", |running| {
            running.view.instances.with(|instances| {
                instances
                    .values()
                    .filter(|instance| {
                        instance.service == *service && instance.health == Health::Passing
                    })
                    .cloned()
                    .collect()
            })
        })
    }

    async fn services(&self) -> Result<Vec<ServiceSummary>> {
        self.read("list services", |running| {
            running
                .view
                .instances
                .with(|instances| summarize(instances.values()))
        })
    }

    async fn members(&self) -> Result<Vec<Member>> {
        self.read("list members", |running| {
            running
                .view
                .members
                .with(|members| members.values().cloned().collect())
        })
    }

    async fn watch(&self, selector: Selector) -> Result<Watch<InstanceId, Instance>> {
        self.read("watch", |running| {
            running
                .view
                .instances
                .watch_where(move |_, instance| selector.matches(instance))
        })
    }

    async fn watch_members(&self) -> Result<Watch<NodeAddr, Member>> {
        self.read("watch members", |running| running.view.members.watch())
    }

    async fn publish(&self, key: &str, value: Bytes) -> Result<WriteResult> {
        self.run_operation("publish", |engine, now| {
            engine.publish(now, &record_key(key)?, value)
        })
        .await
    }

    async fn retract(&self, key: &str) -> Result<()> {
        self.run_operation("retract", |engine, now| {
            // No record has an invalid key, so an empty key retracts nothing, too.
            let key = record_key(key).unwrap_or_default();
            Ok(engine.retract(now, &key))
        })
        .await
        .map(drop)
    }

    async fn watch_records(&self, prefix: &str) -> Result<Watch<(NodeAddr, RecordKey), Record>> {
        let prefix = prefix.to_owned();
        self.read("watch records", |running| {
            running
                .view
                .records
                .watch_where(move |(_, key), _| key.starts_with(&prefix))
        })
    }

    async fn admit(&self, entry: RosterEntry) -> Result<()> {
        self.run_operation("admit", |engine, now| engine.admit(now, entry))
            .await
            .map(drop)
    }

    async fn roster(&self) -> Result<Roster> {
        self.running()
            .and_then(|running| running.driver.read(|engine| engine.roster().clone()))
            .map_err(|error| with_context("read the roster", error))
    }

    async fn remove_member(&self, node: NodeAddr) -> Result<()> {
        let result = async {
            let running = self.running()?;
            let removal = running
                .driver
                .run_operation(|engine, now| engine.remove_member(now, node));
            removal.await.map(drop)
        };
        result
            .await
            .map_err(|error| with_context("remove a member", error))
    }

    async fn expect_recovery(&self, confirmation: Option<RecoveryConfirmation>) -> Result<()> {
        let driver = &self.running_member()?.driver;
        driver.call(|engine, now| engine.expect_recovery(now, confirmation))
    }

    async fn recover(&self) -> Result<()> {
        self.run_operation("recover", GossipEngine::recover)
            .await
            .map(drop)
    }

    async fn reported_entries(&self) -> Result<Vec<(NodeAddr, RosterEntry)>> {
        let driver = &self.running()?.driver;
        driver.read(GossipEngine::reported_entries)
    }

    async fn rotate_key(&self, password_verifier: Option<PasswordVerifier>) -> Result<WriteResult> {
        self.run_operation("rotate the key", |engine, now| {
            engine.rotate_key(now, password_verifier)
        })
        .await
    }

    async fn watch_keys(&self) -> Result<watch::Receiver<ClusterKeys>> {
        self.running()
            .map(|running| running.keys.clone())
            .map_err(|error| with_context("watch the keys", error))
    }

    async fn leave(&self, limit: Duration) -> Result<()> {
        let _guard = self.start_stop_lock.lock().await;
        let Some(running) = self.running.lock().clone() else {
            return Ok(());
        };
        let is_evicted = running.is_evicted();
        running.leave(limit).await;
        *self.running.lock() = None;
        match &self.file {
            Some(file) if is_evicted => file
                .run(StateFile::remove)
                .await
                .map_err(|error| with_context("leave", error)),
            _ => Ok(()),
        }
    }

    async fn stop(&self) -> Result<()> {
        let _guard = self.start_stop_lock.lock().await;
        let Some(running) = self.running.lock().clone() else {
            return Ok(());
        };
        running.stop().await;
        *self.running.lock() = None;
        Ok(())
    }
}
