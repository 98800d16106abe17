//! Removes links, firewall rules and files that a weave router leaves on the host. Weave's own `reset` is a script that needs
//! Docker.

use std::fs::File;
use std::io::ErrorKind::{DirectoryNotEmpty, NotFound};
use std::path::Path;

use arpanet_core::blocking::run_blocking;
use arpanet_core::{ErrorKind, Result};
use arpanet_netlink::Netlink;

use crate::error::{backend_error, file_error};
use crate::firewall::remove_rules;
use crate::router_record::{RouterRecord, remove_file};

/// The links that weave creates in addition to its bridge (net/bridge.go).
const LINKS: [&str; 4] = [
    "vethwe-bridge",
    "vethwe-pcap",
    "vethwe-datapath",
    "vethwedu",
];
/// The datapath of Open vSwitch, which only the tools of Open vSwitch can remove.
pub(crate) const DATAPATH: &str = "datapath";
/// Files in the router's directory.
pub(crate) const DATABASE: &str = "weavedata.db";
pub(crate) const RESTART_SENTINEL: &str = "restart.sentinel";
pub(crate) const LOG: &str = "weaver.log";

/// Removes weave's bridge, links and firewall rules. Tries all steps, and returns the first error.
///
/// `image` is the mount namespace of the router's container.
pub(crate) async fn remove_network(
    host: &Netlink,
    bridge: &str,
    image: Option<File>,
) -> Result<()> {
    let mut result = Ok(());
    for link in [bridge].into_iter().chain(LINKS) {
        result = result.and(host.delete_link(link).await);
    }
    let namespace = host.namespace().clone();
    let bridge = bridge.to_owned();
    result =
        result.and(run_blocking(move || remove_rules(&namespace, &bridge, image.as_ref())).await);
    if host.link(DATAPATH).await?.is_some() && host.delete_link(DATAPATH).await.is_err() {
        result = result.and(Err(backend_error(
            ErrorKind::Unsupported,
            format!("the Open vSwitch datapath {DATAPATH:?} of weave can be removed only with the tools of Open vSwitch"),
        )
        .with_hint("run ovs-dpctl del-dp datapath, or reboot")));
    }
    result
}

/// Deletes the router's files, and its directory if it is then empty.
pub(crate) fn remove_files(directory: &Path) -> Result<()> {
    for file in [DATABASE, RESTART_SENTINEL, LOG] {
        remove_file(&directory.join(file))?;
    }
    RouterRecord::remove(directory)?;
    match std::fs::remove_dir(directory) {
        Err(error) if !matches!(error.kind(), NotFound | DirectoryNotEmpty) => {
            Err(file_error("delete", directory, error))
        }
        _ => Ok(()),
    }
}
