//! Ends a command together with the processes that it has started.

use std::collections::BTreeSet;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use arpanet_core::{Error, ErrorKind, Result};
use arpanet_util::process::ProcessStat;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, getpgrp};
use tokio::time::{Instant, sleep};

/// Reads the command's process id, and waits until standard input is closed. Then kills the command's group and the watchdog's group.
const WATCHDOG_SCRIPT: &str = "trap '' HUP INT TERM; read command; read end; kill -s KILL -- -$command 2>/dev/null; kill -s KILL 0";

/// The kernel reports only the exit of direct children.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A new process group, and the groups that its descendants create. They are killed when this value is dropped.
pub(super) struct ProcessTree {
    /// The leader of the first group. It kills the command if this process dies.
    watchdog: Child,
    groups: BTreeSet<i32>,
}

impl ProcessTree {
    pub(super) fn new() -> Result<Self> {
        let watchdog = Command::new("/bin/sh")
            .args(["-c", WATCHDOG_SCRIPT])
            .process_group(0)
            .stdin(Stdio::piped())
            .spawn()
            .map_err(|source| {
                Error::new(ErrorKind::Internal, "could not run /bin/sh").with_source(source)
            })?;
        Ok(Self {
            groups: [watchdog.id().cast_signed()].into(),
            watchdog,
        })
    }

    /// Returns the group in which the command has to start.
    pub(super) fn group(&self) -> i32 {
        self.watchdog.id().cast_signed()
    }

    /// Records the process of the command. Programs such as `timeout` leave their group, and lead a new one.
    pub(super) fn set_command(&mut self, pid: Option<u32>) {
        if let (Some(pid), Some(watchdog)) = (pid, &mut self.watchdog.stdin) {
            self.groups.insert(pid.cast_signed());
            let _ = writeln!(watchdog, "{pid}");
        }
    }

    /// Sends SIGTERM, and kills the processes that have not ended after the timeout.
    pub(super) async fn terminate(mut self, timeout: Duration) {
        let deadline = Instant::now() + timeout;
        self.signal(Signal::SIGTERM);
        while self.discover_descendants() > 0 && Instant::now() < deadline {
            sleep(EXIT_POLL_INTERVAL).await;
        }
    }

    fn signal(&mut self, signal: Signal) {
        self.discover_descendants();
        for group in &self.groups {
            let _ = killpg(Pid::from_raw(*group), signal);
        }
    }

    /// Adds the groups of all descendants, and counts the running processes except the watchdog.
    fn discover_descendants(&mut self) -> usize {
        let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        let mut others: Vec<(i32, ProcessStat)> = entries
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .filter_map(|pid| Some((pid, ProcessStat::read(pid).ok()?)))
            .filter(|(pid, stat)| {
                !stat.is_zombie && *pid != self.group() && stat.group != getpgrp().as_raw()
            })
            .collect();
        let mut members = BTreeSet::new();
        while let Some(index) = others.iter().position(|(_, stat)| {
            self.groups.contains(&stat.group) || members.contains(&stat.parent)
        }) {
            let (pid, stat) = others.swap_remove(index);
            members.insert(pid);
            self.groups.insert(stat.group);
        }
        members.len()
    }
}

impl Drop for ProcessTree {
    fn drop(&mut self) {
        self.signal(Signal::SIGKILL);
        let _ = self.watchdog.wait();
    }
}
