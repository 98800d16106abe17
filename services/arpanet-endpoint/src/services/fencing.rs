//! Stops the cluster's containers with data on a node that was removed. Their clients would otherwise write to outdated data.
//!
//! The containers lose their restart policies, so that they stay stopped after a reboot. They get them back when the node has joined again.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::blocking::PersistedValue;
use arpanet_core::cluster::MembershipProblemKind;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Services;
use super::reconciler::{Duty, Wake};
use crate::docker::{Container, ContainerIdBuf, Settings, Status};
use crate::error::{Error, Fault, Optional, Result};
use crate::inventory::cluster_networks;
use crate::model::{AnyContainer, DataKind, networks_of_labels};
use crate::transport::{Engine, Selection, Site, state_file};

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The content of `endpoint-fenced.json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Fenced {
    /// The restart policies that the containers have had.
    policies: BTreeMap<ContainerIdBuf, Value>,
    /// Whether all containers were stopped. A user can then start them on the engine's own socket, to rescue data.
    is_complete: bool,
}

async fn open(state_dir: &Path) -> Result<PersistedValue<Fenced>> {
    Ok(state_file::open(state_dir.join("endpoint-fenced.json")).await?)
}

pub(crate) async fn is_removed(site: &Site) -> Result<bool> {
    let problems = site.cluster.membership_problems().await?;
    Ok(problems
        .iter()
        .any(|it| it.kind == MembershipProblemKind::Removed))
}

/// Fails before the start of a container with data if this node was removed.
pub(super) async fn check_is_member(site: &Site, container: &Container) -> Result<()> {
    if is_removed(site).await != Ok(true) {
        return Ok(());
    }
    let (name, node) = (container.name(), &site.local.name);
    let message =
        format!("{name} might have outdated data, because {node} was removed from its cluster");
    Err(Error::conflict(message).with_hint(format!(
        "run arpanet2 rejoin; to read its data without the cluster, run docker --context default start {name}"
    )))
}

/// Stops the cluster's containers with data on an engine. A second call does nothing, until the node has joined again.
pub(crate) async fn fence(engine: &Engine, state_dir: &Path) -> Result<()> {
    let stored = open(state_dir).await?;
    if stored.get().is_complete {
        return Ok(());
    }
    let networks = cluster_networks(engine).await?;
    let mut all = engine.containers(Selection::All).await?;
    all.retain(|listed| {
        let is_in_cluster = listed.is_placed()
            || listed.networks().any(|name| networks.contains(name))
            || networks_of_labels(listed.labels()).next().is_some();
        is_in_cluster && !listed.is_keeper() && !listed.data().is_empty()
    });
    let stops = all.iter().map(|listed| stop(engine, &stored, listed));
    for result in join_all(Vec::from_iter(stops)).await {
        result.unless(Fault::NotFound)?;
    }
    Ok(stored.change(|fenced| fenced.is_complete = true).await?)
}

async fn stop(engine: &Engine, stored: &PersistedValue<Fenced>, listed: &Container) -> Result<()> {
    let (id, container) = (listed.id(), engine.inspect(listed.id()).await?);
    let policy = container.settings().restart_policy().clone();
    let disable = async {
        let note = |fenced: &mut Fenced| _ = fenced.policies.entry(id.to_owned()).or_insert(policy);
        stored.change(note).await?;
        engine.set_restart_policy(id, None).await
    };
    // A full disk must not keep the container running.
    let disabled = disable.await;
    let has_anonymous = container
        .data()
        .iter()
        .any(|data| data.kind == DataKind::Anonymous);
    // The engine would delete the anonymous volumes of a transient container at its end.
    if !(container.is_transient() && has_anonymous) {
        engine.stop(id).await?;
    } else if container.status() == Status::Running {
        engine.pause(id).await?;
    }
    if container.is_running() {
        tracing::warn!(name = %container.name(), "stopped a container with data, because this node was removed");
    }
    disabled
}

/// Gives each container its restart policy back when a user has started it. Returns whether any still waits for that.
///
/// With its policy, the engine or the network driver would start it, although another node can have newer data.
async fn lift(engine: &Engine, state_dir: &Path) -> Result<bool> {
    let (stored, mut rest) = (open(state_dir).await?, Fenced::default());
    for (id, policy) in &stored.get().policies {
        match engine.inspect(id).await.unless(Fault::NotFound)? {
            Some(container) if container.is_running() => {
                let json = json!({"HostConfig": {"RestartPolicy": policy}});
                let settings = Settings { json };
                let restored = engine.set_restart_policy(id, Some(&settings)).await;
                restored.unless(Fault::NotFound)?;
            }
            Some(_) => _ = rest.policies.insert(id.clone(), policy.clone()),
            None => {}
        }
    }
    let is_waiting = !rest.policies.is_empty();
    if *stored.get() != rest {
        stored.change(|fenced| *fenced = rest).await?;
    }
    Ok(is_waiting)
}

#[derive(Debug, Default)]
pub(super) struct Fencing {
    /// Whether the node was removed at the last complete pass.
    was_removed: Option<bool>,
    /// Whether a stopped container still lacks its restart policy.
    is_waiting: bool,
}

impl Duty for Fencing {
    async fn pass(&mut self, services: &Arc<Services>) -> Wake {
        let (site, state_dir) = (&services.site, &services.site.config.state_dir);
        let apply = async {
            let is_removed = is_removed(site).await?;
            match self.was_removed {
                Some(true) if is_removed => {}
                _ if is_removed => fence(&site.local, state_dir).await?,
                Some(false) if !self.is_waiting => {}
                _ => self.is_waiting = lift(&site.local, state_dir).await?,
            }
            Ok::<_, Error>(is_removed)
        };
        self.was_removed = apply.await.ok();
        // A removed node reaches no other one, and major changes are reported each second while a node is away.
        let must_repeat = self.was_removed.is_none() || self.is_waiting;
        Wake::AtMajorChange(must_repeat.then_some(RETRY_INTERVAL))
    }
}
