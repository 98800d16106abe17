//! Checks whether programs of this host resolve names of the cluster.

use std::net::{IpAddr, ToSocketAddrs};
use std::time::Duration;

use arpanet_node::explain_host_dns_failure;

use super::Finding;
use crate::context::CommandContext;

/// Time limit of the lookup. The agent answers at once, but other servers of the host may not respond.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Looks up the name of this node like any other program. Returns `None` without a running agent, or if `host_dns` is disabled.
pub(super) async fn check_lookup(context: &CommandContext) -> Option<Finding> {
    let status = context.client().ok()?.status().await.ok()?;
    // A node that was removed has no name.
    let mut nodes = status.nodes.into_iter();
    let node = nodes.find(|node| node.address == status.node.address)?;
    let (cause, advice) = explain_host_dns_failure(&context.config, node.address)?;
    let domain = context.config.domain.as_deref().unwrap_or("consul");
    let name = format!("{}.node.{}.", node.name, domain.trim_matches('.'));
    Some(
        match resolves_to(name, node.address.overlay().into()).await {
            true => Finding::pass(
                "host-dns",
                "programs of this host resolve names of the cluster",
            ),
            false => {
                let message =
                    format!("programs of this host do not resolve names of the cluster: {cause}");
                Finding::note("host-dns", message, advice)
            }
        },
    )
}

async fn resolves_to(name: String, ip: IpAddr) -> bool {
    let (sender, result) = tokio::sync::oneshot::channel();
    // The runtime would wait for a blocking task when it shuts down.
    std::thread::spawn(move || {
        let mut addresses = (name, 0).to_socket_addrs().into_iter().flatten();
        sender.send(addresses.any(|address| address.ip() == ip))
    });
    matches!(
        tokio::time::timeout(LOOKUP_TIMEOUT, result).await,
        Ok(Ok(true))
    )
}

/// Detects the SELinux label that `resolv.conf` gets when a program replaces it without copying its label.
pub(super) fn check_label() -> Option<Finding> {
    let mut label = [0; 256];
    let length =
        rustix::fs::getxattr("/etc/resolv.conf", "security.selinux", &mut label[..]).ok()?;
    String::from_utf8_lossy(&label[..length])
        .contains(":etc_t:")
        .then(|| {
            let message =
                "/etc/resolv.conf has the SELinux type etc_t, so network managers cannot write it";
            Finding::note("host-dns", message, "run: restorecon /etc/resolv.conf")
        })
}
