//! Decides how long a new first node listens for a cluster that still knows its host.
//!
//! Members contact a lost node at least twice per second. While no agent runs, the kernel counts these datagrams as sent to a closed
//! port. If it has counted none, a short wait is enough.

use std::fs;
use std::time::Duration;

use arpanet_util::process::ProcessStat;

use crate::Paths;

/// Time in which a cluster contacts a lost node.
pub const CLUSTER_DETECTION_TIME: Duration = Duration::from_millis(550);
/// Less than the password hash takes, which runs at the same time.
const SHORT_DETECTION_TIME: Duration = Duration::from_millis(50);
/// `USER_HZ`, the unit of times in `/proc`.
const TICKS_PER_SECOND: f64 = 100.0;

pub(crate) fn detection_time(paths: &Paths) -> Duration {
    let is_unknown = !paths.started_marker().exists()
        && closed_port_datagrams() == Some(0)
        && uptime_seconds() > Some(1.0);
    match is_unknown {
        true => SHORT_DETECTION_TIME,
        false => CLUSTER_DETECTION_TIME,
    }
}

fn closed_port_datagrams() -> Option<u64> {
    let snmp = fs::read_to_string("/proc/thread-self/net/snmp").ok()?;
    let mut rows = snmp
        .lines()
        .filter(|line| line.starts_with("Udp:"))
        .map(str::split_whitespace);
    let (_, count) = rows
        .next()?
        .zip(rows.next()?)
        .find(|(name, _)| *name == "NoPorts")?;
    // A kernel without IPv6 lacks this file.
    let snmp6 = fs::read_to_string("/proc/thread-self/net/snmp6").unwrap_or_default();
    let count6 = snmp6
        .lines()
        .find_map(|line| line.strip_prefix("Udp6NoPorts"));
    Some(count.parse::<u64>().ok()? + count6.unwrap_or("0").trim().parse::<u64>().ok()?)
}

/// Returns the age of the init process, because the kernel of a container is older than the container.
fn uptime_seconds() -> Option<f64> {
    let kernel: f64 = fs::read_to_string("/proc/uptime")
        .ok()?
        .split(' ')
        .next()?
        .parse()
        .ok()?;
    Some(kernel - ProcessStat::read(1).ok()?.start_time as f64 / TICKS_PER_SECOND)
}
