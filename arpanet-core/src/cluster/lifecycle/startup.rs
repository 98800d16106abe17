//! Startup of a node: creates a cluster, joins one, or resumes a stored membership.
//!
//! [`run_startup_steps`] has the steps in order. If one fails, [`rollback`](super::rollback) undoes the earlier ones.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::try_join;

use super::rollback::{JoinParams, RollbackStep, roll_back};
use super::seed::wait_for_seed;
use super::versions::check_versions;
use crate::admission::{Membership, NodeInfo, Password};
use crate::cluster::access::{AppliedRole, serve_admission};
use crate::cluster::handle::{Cluster, SubsystemContext};
use crate::cluster::node::{Lifecycle, NodeContext};
use crate::cluster::records::record;
use crate::discovery::{Instance, REBOOT_KEY};
use crate::roster::Role;
use crate::{Error, ErrorKind, Result, SystemSubnet};

/// How a node starts.
pub(crate) enum StartMode<'a> {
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

/// Starts a node, or undoes the steps of its startup.
pub(crate) async fn start_node(cluster: &Cluster, mode: StartMode<'_>) -> Result<()> {
    let node = cluster.node();
    let mut applied_role = cluster.parts.role_follower.applied.lock().await;
    let mut lifecycle = node.lifecycle.lock().await;
    if matches!(*lifecycle, Lifecycle::Up { .. }) {
        return Err(Error::new(
            ErrorKind::AlreadyExists,
            format!("node {} is already in a cluster", node.addr),
        ));
    }
    *applied_role = AppliedRole::default();
    let mut rollback = Vec::new();
    match run_startup_steps(cluster, &mode, &mut rollback).await {
        Ok(running) => {
            *lifecycle = running;
            drop(lifecycle);
            // The reconciler continues with work that needs a started node.
            node.wake_reconciler.notify_one();
            Ok(())
        }
        Err(error) => {
            roll_back(cluster, rollback).await;
            Err(error)
        }
    }
}

pub(crate) fn node_info(node: &NodeContext, role: Role) -> NodeInfo {
    NodeInfo::new(node.addr, node.identity.name.clone(), role).advertise(node.identity.advertise)
}

/// Whether this node had containers, and none is attached any more. A restart of the agent alone leaves them attached.
async fn has_lost_containers(node: &NodeContext, membership: &Membership) -> bool {
    !membership.ipam.container_addrs.is_empty()
        && node.overlay.capabilities().attach
        && (node.overlay.attached().await).is_ok_and(|attached| attached.is_empty())
}

/// Runs the startup steps. Adds the rollback of each step to `rollback` before the step begins.
async fn run_startup_steps<'a>(
    cluster: &Cluster,
    mode: &'a StartMode<'a>,
    rollback: &mut Vec<RollbackStep<'a>>,
) -> Result<Lifecycle> {
    let (node, reconciler, settings) =
        (cluster.node(), cluster.reconciler(), &cluster.parts.startup);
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
                .create_cluster(password, &node_info(node, Role::Boot))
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
    let save_result = settings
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
        let configured = match settings.disabled_addresses.contains(&subnet) {
            true => node.overlay.disable_address(subnet).await,
            false => node.overlay.enable_address(subnet).await,
        };
        configured.step_context("configure the node's addresses")?;
    }

    let has_rebooted = is_resuming && has_lost_containers(node, &membership).await;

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
        if has_rebooted {
            let published = node.discovery.publish(REBOOT_KEY, Bytes::new()).await;
            published.step_context("publish the node's record")?;
        }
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
        view.restore(&membership, settings.subnet_pool.clone());
        view.has_rebooted = has_rebooted;
        if node.discovery.capabilities().records {
            view.members.set_roster(membership.roster.clone());
        }
    }
    let task = reconciler.spawn().await.step_context("watch the cluster")?;
    let remaining_steps = async {
        if let StartMode::Join(join) = mode {
            node.progress("connecting to the seed over the overlay");
            wait_for_seed(reconciler, join)
                .await
                .step_context("connect to the seed over the overlay")?;
        }
        check_versions(node).await?;
        node.discovery
            .start_after_overlay(is_resuming)
            .await
            .step_context("start discovery over the overlay")?;
        let group_names = node.view().groups.names.subscribe();
        let context = SubsystemContext {
            membership: membership.clone(),
            discovery: Arc::clone(&node.discovery),
            cluster: cluster.downgrade(),
            events: node.events.clone(),
            foreign_subnets: reconciler.foreign_subnets(),
            group_names,
        };
        for (index, subsystem) in settings.subsystems.iter().enumerate() {
            rollback.push(RollbackStep::StopSubsystem(index));
            node.progress(format!("starting {}", subsystem.name()));
            subsystem
                .start(&context)
                .await
                .step_context(&format!("start {}", subsystem.name()))?;
        }
        // Some container engines need a subsystem, such as DNS, before they can list their containers.
        reconciler
            .wait_for_containers(settings.runtime_timeout)
            .await;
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
        serve_admission(reconciler, &membership)
            .await
            .step_context("serve admission requests")
    };
    let policy = remaining_steps.await.inspect_err(|_| task.abort())?;
    let served_keys = membership.keys();
    node.membership.open(membership, is_stored);
    node.view().shared.open();
    let tasks = [task, cluster.parts.role_follower.spawn()];
    Ok(Lifecycle::Up {
        tasks,
        served_keys,
        policy,
    })
}
