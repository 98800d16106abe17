//! Keeps sockets and devices open while the agent restarts, so that queries and packets wait in the kernel.
//!
//! The agent sends a copy of each descriptor to a process of its own, the [`holder`]. The next agent takes the descriptors from it. This
//! also works after a crash, and without systemd, whose store is emptied by the `systemctl stop` of an upgrade.
//!
//! A descriptor's name contains all settings that it depends on. After a change of these, the next agent does not find it, and closes it.

mod channel;
pub(crate) mod holder;

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use arpanet_wireguard::DescriptorGuard;
use nix::sys::signal::Signal;
use parking_lot::Mutex;

use self::holder::Holder;
use super::helper_program::HelperProgram;
use crate::paths::Paths;

type Descriptors = BTreeMap<String, OwnedFd>;

/// The descriptors that this agent has inherited, and those that it leaves to the next one. Clones share them.
///
/// The store is only an optimization, so its failures are logged. The default store inherits and holds nothing.
#[derive(Debug, Clone, Default)]
pub(crate) struct DescriptorStore(Arc<Mutex<StoreState>>);

#[derive(Debug, Default)]
struct StoreState {
    /// `None` without a helper program, and after the store was closed.
    launch: Option<(Paths, HelperProgram)>,
    inherited: Descriptors,
    held: Descriptors,
    /// Runs while `held` is not empty.
    holder: Option<Holder>,
    is_kept: bool,
}

/// Removes a descriptor from the store when it is dropped, unless the store is [kept](DescriptorStore::keep).
#[derive(Debug)]
pub(crate) struct HeldDescriptor {
    store: DescriptorStore,
    name: String,
}

impl DescriptorStore {
    /// Takes the descriptors of the previous agent, and ends its holder. The caller must hold the agent lock.
    pub(crate) fn open(paths: &Paths, helper: Option<HelperProgram>) -> Self {
        Self(Arc::new(Mutex::new(StoreState {
            launch: helper.map(|helper| (paths.clone(), helper)),
            inherited: holder::take_descriptors(paths),
            ..StoreState::default()
        })))
    }

    /// Whether descriptors of the previous agent have not been taken yet.
    pub(crate) fn has_inherited(&self) -> bool {
        !self.0.lock().inherited.is_empty()
    }

    /// Whether the previous agent's descriptor of this name has not been taken yet.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.0.lock().inherited.contains_key(name)
    }

    /// Closes the descriptors of the previous agent that have not been taken.
    pub(crate) fn close_inherited(&self) {
        self.0.lock().inherited.clear();
    }

    /// Takes the previous agent's descriptor of this name, or creates one, and holds it.
    pub(crate) fn take_or_create<T: AsFd + From<OwnedFd>>(
        &self,
        name: &str,
        create: impl FnOnce() -> io::Result<T>,
    ) -> io::Result<(T, HeldDescriptor)> {
        let inherited = self.0.lock().inherited.remove(name);
        let descriptor = inherited.map_or_else(create, |inherited| Ok(inherited.into()))?;
        let held = self.hold(name, descriptor.as_fd());
        Ok((descriptor, held))
    }

    /// Keeps a copy of a descriptor open beyond the end of this process. The name must be unique.
    fn hold(&self, name: &str, descriptor: BorrowedFd<'_>) -> HeldDescriptor {
        if let Err(error) = self.insert(name, descriptor) {
            tracing::warn!(%error, name, "a descriptor will not stay open during a restart");
        }
        HeldDescriptor {
            store: self.clone(),
            name: name.to_owned(),
        }
    }

    fn insert(&self, name: &str, descriptor: BorrowedFd<'_>) -> io::Result<()> {
        let mut state = self.0.lock();
        if state.launch.is_none() {
            return Ok(());
        }
        let copy = descriptor.try_clone_to_owned()?;
        state.held.insert(name.to_owned(), copy);
        match &state.holder {
            Some(holder) => holder.send(name, Some(descriptor)),
            None => self.start_holder(&mut state),
        }
    }

    /// Starts a holder with all held descriptors, and another one if it is killed.
    fn start_holder(&self, state: &mut StoreState) -> io::Result<()> {
        let Some((paths, helper)) = &state.launch else {
            return Ok(());
        };
        let store = self.clone();
        let holder = Holder::start(paths, helper, move |signal: Signal| {
            tracing::warn!(%signal, "the holder of the agent's sockets was killed");
            let mut state = store.0.lock();
            if state.holder.take().is_some()
                && let Err(error) = store.start_holder(&mut state)
            {
                tracing::warn!(%error, "sockets will not stay open during a restart");
            }
        })?;
        let holder = state.holder.insert(holder);
        let mut held = state.held.iter();
        held.try_for_each(|(name, descriptor)| holder.send(name, Some(descriptor.as_fd())))
    }

    /// Leaves all descriptors to the next agent, also those that this agent releases during its shutdown.
    pub(crate) fn keep(&self) {
        self.0.lock().is_kept = true;
    }

    /// Whether the next agent gets the descriptors after a shutdown.
    pub(crate) fn is_kept(&self) -> bool {
        let state = self.0.lock();
        state.is_kept && state.holder.as_ref().is_some_and(Holder::is_running)
    }

    /// Ends this agent's use of the store. If it is [kept](Self::keep), the holder starts to wait for the next agent.
    pub(crate) fn release(&self) {
        let mut state = self.0.lock();
        if state.is_kept {
            *state = StoreState::default();
        }
        drop(state);
        self.close();
    }

    /// Closes all copies, and waits for the end of the holder. Afterwards, the store holds nothing. A second call does nothing.
    pub(crate) fn close(&self) {
        let state = std::mem::take(&mut *self.0.lock());
        if let Some(holder) = state.holder {
            holder.stop(state.held.keys());
        }
    }
}

impl arpanet_wireguard::DescriptorStore for DescriptorStore {
    fn contains(&self, prefix: &str) -> bool {
        self.0
            .lock()
            .inherited
            .keys()
            .any(|name| name.starts_with(prefix))
    }

    fn take(&self, prefix: &str) -> Vec<OwnedFd> {
        let mut state = self.0.lock();
        let taken = state
            .inherited
            .extract_if(.., |name, _| name.starts_with(prefix));
        taken.map(|(_, descriptor)| descriptor).collect()
    }

    fn hold(&self, name: &str, descriptor: BorrowedFd<'_>) -> DescriptorGuard {
        Box::new(self.hold(name, descriptor))
    }

    fn is_kept(&self) -> bool {
        self.is_kept()
    }
}

impl Drop for HeldDescriptor {
    fn drop(&mut self) {
        let mut state = self.store.0.lock();
        if state.is_kept || state.held.remove(&self.name).is_none() {
            return;
        }
        let is_last = state.held.is_empty();
        if let Some(holder) = state.holder.take_if(|_| is_last) {
            holder.stop([&self.name]);
        } else if let Some(holder) = &state.holder {
            // After a failure, the holder is gone or is being replaced.
            let _ = holder.send(&self.name, None);
        }
    }
}
