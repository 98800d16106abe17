//! Configures the DNS servers of attached containers.
//!
//! Attached containers use the router as their DNS server. Runtimes are called in background tasks, one call per container
//! at a time, so that a slow engine does not delay attachments.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::desired_state::DesiredContainer;
use super::{AppliedState, ReconcileReport};
use crate::addr::ROUTER_ADDRESS;
use crate::cluster::NodeInner;
use crate::overlay::{AttachAddr, NetNamespace};
use crate::runtime::{Container, ContainerState, ResolverConfig};
use crate::task::spawn_boxed;
use crate::{ContainerName, Error, ErrorKind, Result, Runtime};

/// The DNS servers that a container should use.
#[derive(Debug, Clone, PartialEq, Eq)]
enum ResolverTarget {
    /// The router. It must be set again after a restart, which changes the namespace. It must also be set when the addresses
    /// change, because engines rewrite the configuration when a container joins a network.
    Router(NetNamespace, BTreeSet<AttachAddr>),
    /// The servers that the engine has configured.
    EngineDefault,
    /// Unknown, because an earlier process may have changed them.
    Unknown,
}

#[derive(Debug)]
enum UpdateProgress {
    Running,
    Done,
    Failed(Error),
}

#[derive(Debug)]
struct ResolverEntry {
    target: ResolverTarget,
    progress: UpdateProgress,
}

/// The DNS configuration of all containers. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub(crate) struct ContainerResolvers {
    entries: Arc<Mutex<BTreeMap<ContainerName, ResolverEntry>>>,
    /// Containers whose update has failed. The reconciler clears this.
    pub(super) failed: Arc<Mutex<BTreeSet<ContainerName>>>,
}

impl ContainerResolvers {
    fn entries(&self) -> MutexGuard<'_, BTreeMap<ContainerName, ResolverEntry>> {
        self.entries.lock()
    }

    pub(super) fn containers(&self) -> Vec<ContainerName> {
        self.entries().keys().cloned().collect()
    }

    pub(crate) fn clear(&self) {
        self.entries().clear();
    }

    /// A renamed container keeps its DNS servers.
    pub(super) fn rename(&self, earlier: &ContainerName, name: &ContainerName) {
        let is_free = !self.entries().contains_key(name);
        match is_free.then(|| self.take_if_done(earlier)).flatten() {
            Some(entry) => drop(self.entries().insert(name.clone(), entry)),
            None => self.mark_unknown(earlier),
        }
    }

    fn take_if_done(&self, name: &ContainerName) -> Option<ResolverEntry> {
        let mut entries = self.entries();
        let is_done = matches!(entries.get(name)?.progress, UpdateProgress::Done);
        is_done.then(|| entries.remove(name)).flatten()
    }

    /// Marks a detached container, so that its original DNS servers are restored if it has no other address.
    pub(crate) fn mark_unknown(&self, name: &ContainerName) {
        self.entries().entry(name.clone()).or_insert(ResolverEntry {
            target: ResolverTarget::Unknown,
            progress: UpdateProgress::Done,
        });
    }
}

/// Updates one container, and repeats the update if the target changes meanwhile.
struct ResolverUpdater {
    resolvers: ContainerResolvers,
    runtime: Arc<dyn Runtime>,
    router: ResolverConfig,
    name: ContainerName,
    wake_reconciler: Arc<Notify>,
}

impl ResolverUpdater {
    async fn run(self) {
        loop {
            let Some(target) = self.target() else { return };
            let router = matches!(target, ResolverTarget::Router(..)).then(|| self.router.clone());
            let result = set_resolver(&*self.runtime, &self.name, router).await;
            if result.is_err() {
                // The reconciler starts the next attempt as soon as it sees the error.
                tokio::time::sleep(super::event_loop::RETRY_INTERVAL).await;
            }
            let mut entries = self.resolvers.entries();
            let Some(entry) = entries.get_mut(&self.name) else {
                return;
            };
            if entry.target != target {
                continue;
            }
            match result {
                Ok(()) if target == ResolverTarget::EngineDefault => {
                    entries.remove(&self.name);
                }
                Ok(()) => entry.progress = UpdateProgress::Done,
                Err(error) => {
                    entry.progress = UpdateProgress::Failed(error);
                    self.resolvers.failed.lock().insert(self.name.clone());
                    self.wake_reconciler.notify_one();
                }
            }
            return;
        }
    }

    fn target(&self) -> Option<ResolverTarget> {
        let entries = self.resolvers.entries();
        entries.get(&self.name).map(|entry| entry.target.clone())
    }
}

async fn set_resolver(
    runtime: &dyn Runtime,
    name: &ContainerName,
    router: Option<ResolverConfig>,
) -> Result<()> {
    match runtime.set_resolver(name, router).await {
        Ok(uses_router) => {
            tracing::debug!(%name, uses_router, "set the DNS servers of a container");
            Ok(())
        }
        // The container has exited or was removed.
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Unavailable) => {
            tracing::debug!(%name, %error, "could not set the DNS servers of a container that has exited");
            Ok(())
        }
        Err(error) => Err(error.context("could not set its DNS servers")),
    }
}

impl NodeInner {
    /// Returns the DNS configuration of attached containers.
    pub(crate) fn resolver(&self) -> ResolverConfig {
        ResolverConfig::new([ROUTER_ADDRESS]).search(format!("service.{}", self.domain))
    }

    /// Sets the router as the DNS server of a running container while it is attached, and restores the original servers
    /// otherwise.
    ///
    /// # Errors
    /// The error of the previous attempt. This call has started another one.
    pub(crate) fn update_resolver(
        &self,
        applied: &AppliedState,
        container: &DesiredContainer,
    ) -> Result<()> {
        let name = &container.name;
        if container.state != ContainerState::Running {
            return Ok(());
        }
        let is_attached = |addr: &AttachAddr| {
            let namespace = applied.attached.get(&(name.clone(), *addr));
            namespace.is_some_and(|namespace| namespace.as_ref() == Some(&container.namespace))
        };
        let addrs: BTreeSet<AttachAddr> = container.attach_addrs().filter(is_attached).collect();
        let target = match addrs.is_empty() {
            true => ResolverTarget::EngineDefault,
            false => ResolverTarget::Router(container.namespace.clone(), addrs),
        };
        self.set_resolver_target(name, target)
    }

    fn set_resolver_target(&self, name: &ContainerName, target: ResolverTarget) -> Result<()> {
        let Some(runtime) = &self.runtime else {
            return Ok(());
        };
        if !runtime.capabilities().resolver {
            return Ok(());
        }
        let mut entries = self.resolvers.entries();
        let previous_error = match entries.get_mut(name) {
            None if target == ResolverTarget::EngineDefault => return Ok(()),
            None => None,
            Some(entry) => {
                let is_new = std::mem::replace(&mut entry.target, target.clone()) != target;
                match std::mem::replace(&mut entry.progress, UpdateProgress::Running) {
                    // The running task notices the new target.
                    UpdateProgress::Running => return Ok(()),
                    UpdateProgress::Done if !is_new => {
                        entry.progress = UpdateProgress::Done;
                        return Ok(());
                    }
                    UpdateProgress::Done => None,
                    UpdateProgress::Failed(error) => Some(error),
                }
            }
        };
        entries.entry(name.clone()).or_insert(ResolverEntry {
            target,
            progress: UpdateProgress::Running,
        });
        drop(entries);
        let updater = ResolverUpdater {
            resolvers: self.resolvers.clone(),
            runtime: Arc::clone(runtime),
            router: self.resolver(),
            name: name.clone(),
            wake_reconciler: Arc::clone(&self.wake_reconciler),
        };
        spawn_boxed(updater.run());
        previous_error.map_or(Ok(()), Err)
    }

    /// Restores the DNS servers of containers that are no longer in the cluster.
    pub(crate) fn restore_stale_resolvers(
        &self,
        changed: &BTreeSet<ContainerName>,
        desired: &[DesiredContainer],
        report: &mut ReconcileReport,
    ) {
        let desired: BTreeSet<&ContainerName> =
            desired.iter().map(|container| &container.name).collect();
        for name in changed
            .iter()
            .filter(|name| !desired.contains(name))
            .cloned()
        {
            // The engine writes its own servers at the next start.
            let has_exited = |it: &Container| matches!(it.state, ContainerState::Exited { .. });
            if self.view().containers.get(&name).is_some_and(has_exited) {
                self.resolvers.take_if_done(&name);
            }
            if let Err(error) = self.set_resolver_target(&name, ResolverTarget::EngineDefault) {
                report.release_errors.insert(name, error);
            }
        }
    }

    /// Restores the DNS servers of all containers before the overlay stops.
    pub(crate) async fn restore_resolvers(&self) -> Result<()> {
        let entries = std::mem::take(&mut *self.resolvers.entries());
        let Some(runtime) = &self.runtime else {
            return Ok(());
        };
        let mut results = Vec::new();
        for name in entries.into_keys() {
            if runtime.capabilities().resolver {
                // The runtime serializes this with a call in progress for the same container.
                results.push(set_resolver(&**runtime, &name, None).await);
            }
        }
        results.into_iter().collect()
    }
}
