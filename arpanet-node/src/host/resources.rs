//! Measures the capacity and use of this host, and publishes them when they have changed noticeably.
//!
//! Each publication goes to all nodes. So their interval grows with the cluster, and an idle host publishes nothing.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use arpanet_core::blocking::run_blocking;
use arpanet_core::cluster::{NodeResources, SubsystemContext};
use arpanet_core::runtime::ContainerState;
use arpanet_core::task::JoinSetExt;
use arpanet_core::{Cluster, Error, Result};
use arpanet_docker::DockerConfig;
use arpanet_macros::async_impl;
use futures_util::FutureExt;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::task_subsystem::TaskSubsystem;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// A publication and its acknowledgement take about 600 bytes per node. With this pause per node, they stay below 10 % of idle gossip.
const PAUSE_PER_NODE: Duration = Duration::from_secs(5);
/// The number of containers is published when they have not changed for this time, or else after [`SAMPLE_INTERVAL`]. So a replacement changes nothing.
const QUIET_TIME: Duration = Duration::from_secs(2);
/// The engine runs other programs to name its data directory, which would compete with the last steps of the node's start.
const START_DELAY: Duration = Duration::from_millis(100);
const ENGINE_TIMEOUT: Duration = Duration::from_secs(1);

/// Publishes the [`NodeResources`] of this host.
#[derive(Debug)]
pub(crate) struct ResourceReporter {
    /// Selects the disk, unless the engine has a directory for its data.
    pub(crate) state_dir: PathBuf,
    pub(crate) engine: Option<DockerConfig>,
}

#[async_impl]
impl TaskSubsystem for ResourceReporter {
    fn name(&self) -> &'static str {
        "the reports of capacity"
    }

    async fn start(&self, context: &SubsystemContext, tasks: &mut JoinSet<()>) -> Result<()> {
        if let Some(cluster) = context.cluster.upgrade() {
            let reports = report(cluster, self.state_dir.clone(), self.engine.clone());
            tasks.spawn_boxed(reports.map(drop));
        }
        Ok(())
    }
}

async fn report(
    cluster: Cluster,
    mut disk: PathBuf,
    mut engine: Option<DockerConfig>,
) -> Result<()> {
    sleep(START_DELAY).await;
    let (mut changes, mut containers) = (cluster.runtime()?.watch().await?, BTreeMap::new());
    let (mut published, mut cpu) = (None::<(Instant, NodeResources)>, CpuTimes::default());
    while let Some(Some(change)) = changes.try_next() {
        change.apply_to(&mut containers);
    }
    loop {
        if let Some(config) = &engine
            && let Ok(Ok(root)) = timeout(ENGINE_TIMEOUT, arpanet_docker::data_root(config)).await
        {
            disk = root.filter(|path| path.exists()).unwrap_or(disk);
            engine = None;
        }
        let (path, earlier) = (disk.clone(), cpu);
        let mut current;
        (current, cpu) = run_blocking(move || Ok::<_, Error>(measure(&path, earlier))).await?;
        let running = containers
            .values()
            .filter(|it| it.state == ContainerState::Running);
        current.containers = running.count().try_into().unwrap_or(u32::MAX);
        let nodes = cluster.live_nodes().len();
        if published.is_none_or(|(at, last)| is_due(&last, &current, at.elapsed(), nodes))
            && cluster.publish_resources(&current).await.is_ok()
        {
            published = Some((Instant::now(), current));
        }
        let (mut due, mut limit) = (Instant::now() + SAMPLE_INTERVAL, None);
        while let Ok(change) = timeout_at(due, changes.next()).await {
            let Some(change) = change else { return Ok(()) };
            change.apply_to(&mut containers);
            let limit = *limit.get_or_insert_with(|| Instant::now() + SAMPLE_INTERVAL);
            due = limit.min(Instant::now() + QUIET_TIME);
        }
    }
}

/// Whether the number of containers has changed, or the use has changed noticeably and the pause is over.
fn is_due(last: &NodeResources, now: &NodeResources, elapsed: Duration, nodes: usize) -> bool {
    let has_changed = last.cpus != now.cpus
        || last.cpu_used_percent.abs_diff(now.cpu_used_percent) >= 10
        || last.memory_bytes != now.memory_bytes
        || last.memory_used_bytes.abs_diff(now.memory_used_bytes) > now.memory_bytes / 50
        || last.disk_bytes.abs_diff(now.disk_bytes) > now.disk_bytes / 100
        || last.disk_used_bytes.abs_diff(now.disk_used_bytes) > now.disk_bytes / 100;
    let pause = PAUSE_PER_NODE.saturating_mul(nodes.try_into().unwrap_or(u32::MAX));
    last.containers != now.containers || (has_changed && elapsed >= pause)
}

/// Clock ticks of all CPUs since the boot.
#[derive(Debug, Clone, Copy, Default)]
struct CpuTimes {
    idle: u64,
    total: u64,
}

/// Values that cannot be read are 0.
fn measure(disk: &Path, earlier: CpuTimes) -> (NodeResources, CpuTimes) {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let (mut resources, cpu) = parse(&read("/proc/stat"), &read("/proc/meminfo"), earlier);
    if let Ok(disk) = rustix::fs::statvfs(disk) {
        resources.disk_bytes = disk.f_blocks * disk.f_frsize;
        resources.disk_used_bytes = disk.f_blocks.saturating_sub(disk.f_bavail) * disk.f_frsize;
    }
    (resources, cpu)
}

/// See proc_stat(5) and proc_meminfo(5).
fn parse(stat: &str, meminfo: &str, earlier: CpuTimes) -> (NodeResources, CpuTimes) {
    let numbers = |text: &str, name: &str| -> Vec<u64> {
        let line = text.lines().find_map(|line| line.strip_prefix(name));
        let words = line.unwrap_or_default().split_whitespace();
        words.map_while(|word| word.parse().ok()).collect()
    };
    // The later fields repeat parts of the first two. Time that waits for I/O is idle.
    let ticks = numbers(stat, "cpu ");
    let cpu = CpuTimes {
        idle: ticks.iter().skip(3).take(2).sum(),
        total: ticks.iter().take(8).sum(),
    };
    let total = cpu.total.saturating_sub(earlier.total);
    let busy = total.saturating_sub(cpu.idle.saturating_sub(earlier.idle));
    let bytes = |name| 1024 * numbers(meminfo, name).iter().sum::<u64>();
    let cpus = stat.lines().skip(1).filter(|line| line.starts_with("cpu"));
    let mut resources = NodeResources::default();
    resources.cpus = cpus.count().try_into().unwrap_or(u32::MAX);
    resources.cpu_used_percent = (100 * busy / total.max(1)).try_into().unwrap_or(100);
    resources.memory_bytes = bytes("MemTotal:");
    resources.memory_used_bytes = bytes("MemTotal:").saturating_sub(bytes("MemAvailable:"));
    (resources, cpu)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMINFO: &str = "MemTotal:  1000 kB\nMemFree:  100 kB\nMemAvailable:  600 kB\n";

    #[test]
    fn measures_the_use_since_the_last_sample() {
        let first = "cpu  10 0 10 70 10 0 0 0 9 0\ncpu0 1\ncpu1 1\nintr 5\n";
        let (resources, times) = parse(first, MEMINFO, CpuTimes::default());
        assert_eq!((resources.cpus, resources.cpu_used_percent), (2, 20));
        assert_eq!(resources.memory_used_bytes, 400 * 1024);
        let (resources, _) = parse("cpu  85 0 10 95 10 0 0 0 9 0", "", times);
        assert_eq!(
            (resources.cpu_used_percent, resources.memory_bytes),
            (75, 0)
        );
    }

    #[test]
    fn publishes_only_noticeable_changes_and_less_often_in_larger_clusters() {
        let (last, _) = parse("", MEMINFO, CpuTimes::default());
        let is_due_after = |seconds, nodes, change: fn(&mut NodeResources)| {
            let mut now = last;
            change(&mut now);
            is_due(&last, &now, Duration::from_secs(seconds), nodes)
        };
        assert!(!is_due_after(86_400, 3, |now| now.cpu_used_percent += 9));
        assert!(!is_due_after(86_400, 3, |now| now.memory_used_bytes += 9_000));
        assert!(is_due_after(15, 3, |now| now.memory_used_bytes += 90_000));
        assert!(!is_due_after(499, 100, |now| now.cpu_used_percent += 50));
        assert!(is_due_after(0, 100, |now| now.containers += 1));
    }
}
