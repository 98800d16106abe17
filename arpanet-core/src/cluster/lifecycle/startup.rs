//! Startup of a node: creates a cluster, joins one, or resumes a stored membership.
//!
//! [`run_startup_steps`] has the steps in order. If one fails, [`rollback`](super::rollback) undoes the earlier ones.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join;

use super::rollback::{JoinParams, RollbackStep};
use super::{AppliedRole, Lifecycle};
use crate::addr::PluginBlock;
use crate::admission::{Membership, NodeInfo, Password, Seed};
use crate::cluster::record::{self, NodeRecord};
use crate::cluster::{Cluster, NodeInner, SubsystemContext};
use crate::discovery::Instance;
use crate::roster::Role;
use crate::{Error, ErrorKind, NodeAddr, Result, SystemSubnet};

/// Time that a joining node waits for the seed, first for its records and then for its overlay.
const SEED_TIMEOUT: Duration = Duration::from_secs(7);

/// How a node starts.
enum StartMode<'a> {
    Boot(&'a Password),
    Join(JoinParams<'a>),
    Resume(Box<Membership>),
}

/// Adds the failed step to an error. Kind and hint stay the same.
trait StepContext<T> {
    fn step_context(self, step: &str) -> Result<T>;
}

impl<T> StepContext<T> for Result<T> {
    fn step_context(self, step: &str) -> Result<T> {
        self.map_err(|error| error.context(format!("could not {step}")))
    }
}

impl Cluster {
    /// Creates a cluster with this node as its first member. When this returns, the node is ready.
    ///
    /// If a step fails, the earlier ones are undone.
    ///
    /// # Errors
    /// [`ErrorKind::AlreadyExists`] if this node is in a cluster, [`ErrorKind::InvalidInput`] if the password is a token, and those
    /// of the failed step, which the message names.
    pub async fn boot(&self, password: &Password) -> Result<()> {
        password.check_not_token()?;
        self.start(StartMode::Boot(password)).await
    }

    /// Joins the cluster of `seed` as a server or client. When this returns, the seed is reachable over the overlay.
    ///
    /// The password can be a [token](Self::create_token). `replace` takes the address over from a dead node. If a step fails, the
    /// earlier ones are undone, and the token gets its use back.
    ///
    /// # Errors
    /// - [`ErrorKind::InvalidInput`] for the role of a boot node
    /// - those of [`boot`](Self::boot) and [`Admission::join`](crate::admission::Admission::join)
    pub async fn join(
        &self,
        password: &Password,
        role: Role,
        seed: Seed,
        replace: bool,
    ) -> Result<()> {
        if role == Role::Boot {
            return Err(Error::new(
                ErrorKind::InvalidInput,
                "a node can join only as a server or client",
            ));
        }
        let join = JoinParams {
            password,
            info: self.node.node_info(role),
            seed,
            replace,
        };
        self.start(StartMode::Join(join)).await
    }

    /// Starts with a stored membership. This needs no password, and no other node has to be reachable.
    ///
    /// # Errors
    /// Same as [`boot`](Self::boot). The stored state is kept.
    pub async fn resume(&self, membership: Membership) -> Result<()> {
        self.start(StartMode::Resume(Box::new(membership))).await
    }

    async fn start(&self, mode: StartMode<'_>) -> Result<()> {
        let mut applied_role = self.node.applied_role.lock().await;
        let mut lifecycle = self.node.lifecycle.lock().await;
        if matches!(*lifecycle, Lifecycle::Up { .. }) {
            return Err(Error::new(
                ErrorKind::AlreadyExists,
                format!("node {} is already in a cluster", self.node.addr),
            ));
        }
        *applied_role = AppliedRole::default();
        let mut rollback = Vec::new();
        match run_startup_steps(&self.node, &mode, &mut rollback).await {
            Ok(running) => {
                *lifecycle = running;
                drop(lifecycle);
                // The reconciler continues with work that needs a started node.
                self.node.wake_reconciler.notify_one();
                Ok(())
            }
            Err(error) => {
                self.node.roll_back(rollback).await;
                Err(error)
            }
        }
    }
}

impl NodeInner {
    fn node_info(&self, role: Role) -> NodeInfo {
        NodeInfo::new(self.addr, self.name.clone(), role).advertise(self.advertise)
    }

    /// Publishes this node's record, with the plugin subnets in which it has a container.
    pub(crate) async fn publish_node_record(&self, plugins: BTreeSet<PluginBlock>) -> Result<()> {
        let value = record::encode(&NodeRecord {
            version: self.version.clone(),
            discovery: Some(self.discovery.name().to_owned()),
            overlay: Some(self.overlay.name().to_owned()),
            plugins: Some(plugins),
            has_network_table: true,
            has_role_changes: true,
            serves_calls: self.transport.is_some(),
            runtime: (self.transport.as_ref().and(self.runtime.as_ref()))
                .map(|runtime| (runtime.name().to_owned(), runtime.capabilities())),
        })?;
        self.discovery
            .publish(record::NODE_KEY, value)
            .await
            .map(drop)
    }

    /// Waits until the seed is reachable: its records must have arrived, and its overlay must respond.
    async fn wait_for_seed(&self, join: &JoinParams<'_>) -> Result<()> {
        let (password, seed) = (join.password, join.seed);
        let result = tokio::time::timeout(SEED_TIMEOUT, self.wait_for_seed_record(seed.node));
        if let Ok(result) = result.await {
            result?;
        } else {
            let seen_by_seed = self.admission.withdraw(password, &join.info, seed).await;
            return Err(udp_unreachable_error(seed, seen_by_seed));
        }
        self.overlay.wait_reachable(seed.node, SEED_TIMEOUT).await
    }

    /// Waits until the seed is configured as a peer. Fails if the seed's cluster is not compatible.
    async fn wait_for_seed_record(&self, seed: NodeAddr) -> Result<()> {
        let (mut reconcile_count, mut connected) = (
            self.reconcile_count.subscribe(),
            self.connected_peers.subscribe(),
        );
        loop {
            let has_record = self.check_compatibility(seed)?;
            if has_record && connected.borrow_and_update().contains(&seed) {
                return Ok(());
            }
            // `self` keeps the senders alive.
            let _ = tokio::select! {
                changed = connected.changed() => changed,
                changed = reconcile_count.changed() => changed,
            };
        }
    }

    /// Checks that the cluster uses the same overlay and discovery backends as this node.
    ///
    /// Nodes with different backends would not see each other or their services. Returns `false` while the seed's record is
    /// missing.
    fn check_compatibility(&self, seed: NodeAddr) -> Result<bool> {
        if !self.discovery.capabilities().records {
            return Ok(true);
        }
        let Some(node_record) = self.view().records.node_record(seed) else {
            return Ok(false);
        };
        for (layer, local, remote) in [
            ("overlay", self.overlay.name(), node_record.overlay),
            ("discovery", self.discovery.name(), node_record.discovery),
        ] {
            if let Some(remote) = remote.filter(|remote| remote != local) {
                let message =
                    format!("this node's {layer} is {local}, and the cluster's is {remote}");
                return Err(Error::new(ErrorKind::Incompatible, message)
                    .with_hint(format!("join with --{layer} {remote}")));
            }
        }
        Ok(true)
    }
}

/// Describes a seed that is reachable over TCP but not over UDP. `seen_by_seed` is whether the seed has received packets of
/// this node.
fn udp_unreachable_error(seed: Seed, seen_by_seed: Result<bool>) -> Error {
    let (node, ip, port) = (seed.node, seed.endpoint.ip(), seed.endpoint.port());
    let silence = format!("nothing from {ip} port {port}/udp arrives here");
    let seconds = SEED_TIMEOUT.as_secs();
    let problem = match seen_by_seed {
        // UDP is blocked in both directions, or this node stopped sending because it received no answer.
        Ok(false) => format!("{silence}, and the seed does not see this node"),
        Ok(true) => format!("{silence}, while the seed sees this node"),
        Err(_) => format!("no UDP packets from {ip} port {port} arrived within {seconds} s"),
    };
    let hint = match seen_by_seed {
        Ok(true) => format!("allow UDP from {ip} port {port} to this host"),
        _ => format!("allow UDP in both directions between this host and {ip} port {port}"),
    };
    let message = format!("the seed {node} admitted this node over tcp, but {problem}");
    Error::new(ErrorKind::Timeout, message).with_hint(format!(
        "{hint}; to find where packets are dropped, run on both hosts: tcpdump -ni any udp port {port}"
    ))
}

/// Runs the startup steps. Adds the rollback of each step to `rollback` before the step begins.
async fn run_startup_steps<'a>(
    node: &Arc<NodeInner>,
    mode: &'a StartMode<'a>,
    rollback: &mut Vec<RollbackStep<'a>>,
) -> Result<Lifecycle> {
    // After a failure, a resuming node keeps its state for another attempt. A new member removes it.
    let is_resuming = matches!(mode, StartMode::Resume(_));
    node.progress("checking this host");
    node.overlay
        .preflight(node.addr)
        .await
        .step_context("prepare this host")?;
    let membership = match mode {
        StartMode::Boot(password) => {
            node.progress("creating the cluster");
            node.admission
                .create_cluster(password, &node.node_info(Role::Boot))
                .await
                .step_context("create a cluster")?
        }
        StartMode::Join(join) => {
            node.progress("authenticating with the seed");
            node.admission
                .join(join.password, &join.info, join.seed, join.replace)
                .await
                .step_context("join the cluster")?
        }
        StartMode::Resume(membership) => {
            node.progress("resuming the cluster membership");
            (**membership).clone()
        }
    };

    if !is_resuming {
        rollback.push(RollbackStep::ClearStore);
    }
    if let StartMode::Join(join) = mode {
        // A withdrawal needs the identity from the store, so it must run before the store is cleared.
        rollback.push(RollbackStep::WithdrawAdmission(join));
    }
    // Waits for a write of the previous session.
    node.membership.idle().await;
    let save_result = node
        .store
        .save(&membership)
        .await
        .step_context("store the membership");
    let is_stored = save_result.is_ok();
    match save_result {
        // The store has a membership already, so a full disk does not prevent a restart.
        Err(error) if is_resuming => node.warn(&error),
        save_result => save_result?,
    }

    rollback.push(if is_resuming {
        RollbackStep::StopOverlay
    } else {
        RollbackStep::ResetOverlay
    });
    node.progress("launching the overlay");
    let announcement = node
        .overlay
        .launch(&membership)
        .await
        .step_context("launch the overlay")?;
    for subnet in [SystemSubnet::Docker, SystemSubnet::Discovery] {
        let configured = match node.disabled_addresses.contains(&subnet) {
            true => node.overlay.disable_address(subnet).await,
            false => node.overlay.enable_address(subnet).await,
        };
        configured.step_context("configure the node's addresses")?;
    }

    rollback.push(if is_resuming {
        RollbackStep::StopDiscovery
    } else {
        RollbackStep::LeaveDiscovery
    });
    node.progress("starting discovery");
    node.discovery
        .start(&membership)
        .await
        .step_context("start discovery")?;
    // From now on, the node can remove itself from the cluster. Only the seed can give a token its use back.
    rollback.retain(|step| match step {
        RollbackStep::WithdrawAdmission(join) => join.password.token_role().is_some(),
        _ => true,
    });
    if node.discovery.capabilities().records {
        // Each of them waits for the acknowledgements of all members.
        let node_record = async {
            let published = node.publish_node_record(BTreeSet::new()).await;
            published.step_context("publish the node's record")
        };
        let announcement = async {
            let published = node
                .discovery
                .publish(record::ANNOUNCEMENT_KEY, announcement.0);
            published
                .await
                .step_context("publish the overlay's announcement")
        };
        try_join(node_record, announcement).await?;
        if !membership.labels.is_empty() {
            node.publish_labels(&membership.labels)
                .await
                .step_context("publish the node's labels")?;
        }
    }

    rollback.push(RollbackStep::ClearState);
    {
        let mut view = node.view();
        view.ipam = membership.ipam.clone();
        view.ingress.stored = membership.ingress.clone();
        view.ingress.labels = membership.labels.clone();
        view.allocator.stored = membership.ipam.ranges.clone();
        view.subnets.pool = node.subnet_pool.clone();
        view.bindings.unnamed = membership.ipam.bound_networks.keys().copied().collect();
        view.restore_shared_records(&membership.shared_records);
        if node.discovery.capabilities().records {
            view.roster = membership.roster.clone();
        }
    }
    let task = node
        .spawn_reconciler()
        .await
        .step_context("watch the cluster")?;
    let remaining_steps = async {
        if let StartMode::Join(join) = mode {
            node.progress("connecting to the seed over the overlay");
            node.wait_for_seed(join)
                .await
                .step_context("connect to the seed over the overlay")?;
        }
        node.discovery
            .start_after_overlay(is_resuming)
            .await
            .step_context("start discovery over the overlay")?;
        let context = SubsystemContext {
            membership: membership.clone(),
            discovery: Arc::clone(&node.discovery),
            cluster: Cluster {
                node: Arc::clone(node),
            }
            .downgrade(),
            events: node.events.clone(),
            foreign_subnets: node.foreign_subnets.subscribe(),
        };
        for (index, subsystem) in node.subsystems.iter().enumerate() {
            rollback.push(RollbackStep::StopSubsystem(index));
            node.progress(format!("starting {}", subsystem.name()));
            subsystem
                .start(&context)
                .await
                .step_context(&format!("start {}", subsystem.name()))?;
        }
        // Some container engines need a subsystem, such as DNS, before they can list their containers.
        node.wait_for_containers().await;
        node.discovery
            .register(Instance::new(
                format!("{}:arpanet2", node.addr).parse()?,
                "arpanet2".parse()?,
                node.addr.overlay(),
                0,
                node.addr,
            ))
            .await
            .step_context("register the node")?;
        rollback.push(RollbackStep::StopAdmission);
        node.serve_admission(&membership)
            .await
            .step_context("serve admission requests")
    };
    if let Err(error) = remaining_steps.await {
        task.abort();
        return Err(error);
    }
    let served_keys = membership.keys();
    node.membership.open(membership, is_stored);
    node.view().shared.is_open = true;
    let tasks = [task, node.spawn_role_follower()];
    Ok(Lifecycle::Up { tasks, served_keys })
}
