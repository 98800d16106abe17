//! Identifies the current boot of the host, so that stored data of earlier boots can be discarded.

use std::fs;
use std::sync::OnceLock;

use crate::sandbox::with_host_mounts;

/// The identifiers of one boot.
///
/// LXC and systemd-nspawn mount an identifier of their own over the kernel's. A sandboxed service in such a container has a new
/// `/proc` without that mount, so it sees another identifier than the commands of the same host.
#[derive(Debug, Clone)]
pub struct BootId {
    host: String,
    sandbox: String,
}

impl BootId {
    /// Returns the boot of this process. Its identifier is empty if `/proc` is not mounted.
    pub fn current() -> &'static Self {
        static CURRENT: OnceLock<BootId> = OnceLock::new();
        CURRENT.get_or_init(|| {
            let read = || fs::read_to_string("/proc/sys/kernel/random/boot_id");
            let sandbox = read().unwrap_or_default();
            let host = with_host_mounts(read).unwrap_or_else(|_| sandbox.clone());
            Self {
                host: host.trim().to_owned(),
                sandbox: sandbox.trim().to_owned(),
            }
        })
    }

    /// Returns the identifier to store. It is the same inside and outside of a sandbox.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.host
    }

    /// Whether a stored identifier belongs to this boot. Earlier releases store that of the sandbox.
    #[must_use]
    pub fn matches(&self, stored: &str) -> bool {
        stored == self.host || stored == self.sandbox
    }
}

impl From<&str> for BootId {
    fn from(id: &str) -> Self {
        Self {
            host: id.to_owned(),
            sandbox: id.to_owned(),
        }
    }
}
