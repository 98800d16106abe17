//! Network namespaces that stand in for containers.

use std::path::PathBuf;

use arpanet_core::AppAddr;
use arpanet_core::overlay::{AttachAddr, Attachment, NetNamespace};
use arpanet_netlink::{Namespace, Netlink};
use tempfile::TempDir;

/// A pinned network namespace that stands in for a container. Dropping it removes the namespace.
#[derive(Debug)]
pub struct TestContainer {
    /// Name of the container.
    pub name: String,
    /// Network of the container.
    pub net: Netlink,
    path: PathBuf,
    _directory: TempDir,
}

impl TestContainer {
    /// Creates a namespace with a loopback link only.
    ///
    /// # Panics
    /// Panics if the namespace can't be created.
    pub async fn new(name: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(name);
        let namespace = Namespace::create().unwrap();
        namespace.pin(&path).unwrap();
        let net = namespace.netlink().unwrap();
        net.set_link_up("lo", true).await.unwrap();
        Self {
            name: name.to_owned(),
            net,
            path,
            _directory: directory,
        }
    }

    /// Returns the attachment of this container with an address such as `10.1.0.5/16`.
    ///
    /// # Panics
    /// Panics if the address is invalid.
    #[must_use]
    pub fn attachment(&self, addr: &str) -> Attachment {
        let addr: AppAddr = addr.parse().unwrap();
        let name = self.name.parse().unwrap();
        Attachment::new(name, self.namespace_path(), AttachAddr::Application(addr))
    }

    /// Returns the path at which the namespace is pinned.
    #[must_use]
    pub fn namespace_path(&self) -> NetNamespace {
        NetNamespace::Path(self.path.clone())
    }

    /// Returns the namespace.
    #[must_use]
    pub const fn namespace(&self) -> &Namespace {
        self.net.namespace()
    }
}

impl Drop for TestContainer {
    fn drop(&mut self) {
        let _ = Namespace::unpin(&self.path);
    }
}
