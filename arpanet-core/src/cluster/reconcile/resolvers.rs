//! Configures the DNS servers of attached containers.
//!
//! Attached containers use the router as their DNS server. Runtimes are called in background tasks, one call per container
//! at a time, so that a slow engine does not delay attachments.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::applied::AppliedContainers;
use crate::cluster::node::NodeContext;
use crate::cluster::traffic::DesiredContainer;
use crate::overlay::{AttachAddr, NetNamespace};
use crate::runtime::{ContainerState, ResolverConfig};
use crate::task::spawn_boxed;
use crate::{ContainerName, Error, ErrorKind, Result, Runtime};

/// The DNS servers that a container should use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ResolverTarget {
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
pub(crate) struct ResolverEntry {
    target: ResolverTarget,
    progress: UpdateProgress,
}

/// The DNS configuration of all containers. Clones share the same state.
#[derive(Debug, Clone)]
pub(crate) struct ContainerResolvers {
    entries: Arc<Mutex<BTreeMap<ContainerName, ResolverEntry>>>,
    /// Containers whose update has failed.
    failed: Arc<Mutex<BTreeSet<ContainerName>>>,
    runtime: Option<Arc<dyn Runtime>>,
    router: ResolverConfig,
    wake_reconciler: Arc<Notify>,
}

/// Interval between attempts after a failure.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl ContainerResolvers {
    pub(super) fn new(node: &NodeContext) -> Self {
        Self {
            entries: Arc::default(),
            failed: Arc::default(),
            runtime: node.runtime.clone(),
            router: node.resolver(),
            wake_reconciler: Arc::clone(&node.wake_reconciler),
        }
    }

    pub(crate) fn entries(&self) -> MutexGuard<'_, BTreeMap<ContainerName, ResolverEntry>> {
        self.entries.lock()
    }

    pub(crate) fn containers(&self) -> Vec<ContainerName> {
        self.entries().keys().cloned().collect()
    }

    /// Returns the containers whose update has failed since the last call.
    pub(super) fn take_failed(&self) -> BTreeSet<ContainerName> {
        std::mem::take(&mut self.failed.lock())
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

    pub(super) fn take_if_done(&self, name: &ContainerName) -> Option<ResolverEntry> {
        let mut entries = self.entries();
        let is_done = matches!(entries.get(name)?.progress, UpdateProgress::Done);
        is_done.then(|| entries.remove(name)).flatten()
    }

    /// Marks a detached container, so that its original DNS servers are restored if it has no other address.
    pub(super) fn mark_unknown(&self, name: &ContainerName) {
        self.entries().entry(name.clone()).or_insert(ResolverEntry {
            target: ResolverTarget::Unknown,
            progress: UpdateProgress::Done,
        });
    }

    /// Sets the router as the DNS server of a running container while it is attached, and restores the original servers
    /// otherwise.
    ///
    /// # Errors
    /// The error of the previous attempt. This call has started another one.
    pub(crate) fn update(
        &self,
        applied: &AppliedContainers,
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
        self.set_target(name, target)
    }

    pub(super) fn set_target(&self, name: &ContainerName, target: ResolverTarget) -> Result<()> {
        let Some(runtime) = &self.runtime else {
            return Ok(());
        };
        if !runtime.capabilities().resolver {
            return Ok(());
        }
        let mut entries = self.entries();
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
        spawn_boxed(self.clone().run(Arc::clone(runtime), name.clone()));
        previous_error.map_or(Ok(()), Err)
    }

    /// Updates one container, and repeats the update if the target changes meanwhile.
    pub(crate) async fn run(self, runtime: Arc<dyn Runtime>, name: ContainerName) {
        loop {
            let Some(target) = self.entries().get(&name).map(|entry| entry.target.clone()) else {
                return;
            };
            let router = matches!(target, ResolverTarget::Router(..)).then(|| self.router.clone());
            let result = set_resolver(&*runtime, &name, router).await;
            if result.is_err() {
                // The reconciler starts the next attempt as soon as it sees the error.
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            let mut entries = self.entries();
            let Some(entry) = entries.get_mut(&name) else {
                return;
            };
            if entry.target != target {
                continue;
            }
            match result {
                Ok(()) if target == ResolverTarget::EngineDefault => {
                    entries.remove(&name);
                }
                Ok(()) => entry.progress = UpdateProgress::Done,
                Err(error) => {
                    entry.progress = UpdateProgress::Failed(error);
                    self.failed.lock().insert(name.clone());
                    self.wake_reconciler.notify_one();
                }
            }
            return;
        }
    }

    /// Restores the DNS servers of all containers before the overlay stops.
    pub(super) async fn restore_all(&self) -> Result<()> {
        let entries = std::mem::take(&mut *self.entries());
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
