//! What the kernel of this host knows about the connections and the signals of a container's process.

use std::net::SocketAddrV4;
use std::time::Duration;

use tokio::fs::read_to_string;

/// The programs that only pass signals on to their child.
const INIT_PROGRAMS: [&str; 3] = ["docker-init", "tini", "dumb-init"];
const SIGTERM: u32 = 15;

/// The traffic of an established TCP connection so far.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Traffic {
    /// The port in the container.
    pub(crate) port: u16,
    pub(crate) remote: SocketAddrV4,
    pub(crate) sent_bytes: u64,
    pub(crate) received_bytes: u64,
    pub(crate) since_sent: Duration,
    pub(crate) since_received: Duration,
}

/// Returns the connections between the network namespace of a process and other ones. `None` if they are unknown.
pub(crate) async fn of_process(process: u32) -> Option<Vec<Traffic>> {
    let read = move || {
        let namespace = arpanet_netlink::Namespace::open(format!("/proc/{process}/ns/net")).ok()?;
        namespace.run(arpanet_netlink::tcp_traffic).ok()?.ok()
    };
    let mut all = tokio::task::spawn_blocking(read).await.ok()??;
    all.retain(|own| own.local.ip() != own.remote.ip() && !own.local.ip().is_loopback());
    Some(Vec::from_iter(all.into_iter().map(|own| Traffic {
        port: own.local.port(),
        remote: own.remote,
        sent_bytes: own.sent_bytes,
        received_bytes: own.received_bytes,
        since_sent: own.since_sent,
        since_received: own.since_received,
    })))
}

/// Whether the program of a container has a handler for SIGTERM, or waits for that signal. `None` if that is unknown.
pub(crate) async fn handles_termination(mut process: u32) -> Option<bool> {
    let name = read_to_string(format!("/proc/{process}/comm")).await.ok()?;
    if INIT_PROGRAMS.contains(&name.trim()) {
        let children = read_to_string(format!("/proc/{process}/task/{process}/children")).await;
        process = children.ok()?.split_whitespace().next()?.parse().ok()?;
    }
    let status = read_to_string(format!("/proc/{process}/status"))
        .await
        .ok()?;
    let masks = status.lines().filter_map(|line| {
        line.strip_prefix("SigCgt:")
            .or(line.strip_prefix("SigBlk:"))
    });
    let mut masks = masks.filter_map(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    Some(masks.any(|mask| mask >> (SIGTERM - 1) & 1 == 1))
}
