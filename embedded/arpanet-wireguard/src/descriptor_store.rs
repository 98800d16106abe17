//! Lets the tunnel continue in another process.

use std::fmt;
use std::os::fd::{BorrowedFd, OwnedFd};

/// Removes a descriptor from its [`DescriptorStore`] when it is dropped, unless the store is kept.
pub type DescriptorGuard = Box<dyn fmt::Debug + Send + Sync>;

/// Passes open file descriptors to the next process by their names, like the file descriptor store of systemd.
///
/// Packets then wait in the tunnel's device and sockets during a restart. Some descriptors contain secret keys.
pub trait DescriptorStore: fmt::Debug + Send + Sync + 'static {
    /// Whether [`take`](Self::take) would return a descriptor.
    fn contains(&self, prefix: &str) -> bool;

    /// Returns the descriptors of the previous process whose names begin with `prefix`.
    ///
    /// The store must keep no copy: a second call returns nothing, also in a later process.
    fn take(&self, prefix: &str) -> Vec<OwnedFd>;

    /// Keeps a copy of a descriptor for the next process. Names are unique, and have at most 255 bytes. Failures are not reported.
    fn hold(&self, name: &str, descriptor: BorrowedFd<'_>) -> DescriptorGuard;

    /// Whether this process is shutting down for a restart. A tunnel that stops now leaves its state to the next process.
    fn is_kept(&self) -> bool;
}

/// A store that passes nothing on.
#[derive(Debug)]
pub(crate) struct NoStore;

impl DescriptorStore for NoStore {
    fn contains(&self, _: &str) -> bool {
        false
    }

    fn take(&self, _: &str) -> Vec<OwnedFd> {
        Vec::new()
    }

    fn hold(&self, _: &str, _: BorrowedFd<'_>) -> DescriptorGuard {
        Box::new(())
    }

    fn is_kept(&self) -> bool {
        false
    }
}

/// Takes the descriptors of one kind that were made with these settings, and closes the others of that kind.
pub(crate) fn take_matching(
    store: &dyn DescriptorStore,
    kind: &str,
    settings: impl fmt::Display,
) -> Vec<OwnedFd> {
    let matching = store.take(&prefix(kind, settings));
    drop(store.take(&format!("wireguard/{kind}/")));
    matching
}

/// Holds descriptors for [`take_matching`].
pub(crate) fn hold_all<'a>(
    store: &dyn DescriptorStore,
    kind: &str,
    settings: impl fmt::Display,
    descriptors: impl IntoIterator<Item = BorrowedFd<'a>>,
) -> Vec<DescriptorGuard> {
    let prefix = prefix(kind, settings);
    let numbered = descriptors.into_iter().enumerate();
    numbered
        .map(|(number, descriptor)| store.hold(&format!("{prefix}{number}"), descriptor))
        .collect()
}

pub(crate) fn prefix(kind: &str, settings: impl fmt::Display) -> String {
    format!("wireguard/{kind}/{settings}/")
}

/// The sockets of a tunnel in userspace, by their port.
pub(crate) const SOCKETS: &str = "udp";
/// The queues of its device.
pub(crate) const QUEUES: &str = "tun";
/// A file in memory with its keys and peers, by their owner. A new format needs a new name.
pub(crate) const SESSIONS: &str = "sessions";
