//! Finds and stops processes.

use std::time::Duration;

use arpanet_core::{Error, ErrorKind, Result};
use arpanet_util::process::ProcessIdentity;
use nix::sys::signal::Signal;

/// Maximum time until a killed process has exited.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum time until a process has exited after SIGTERM. A Docker engine first stops its containers.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(60);

/// How a process is stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StopMode {
    /// Sends SIGTERM, so that the process can clean up.
    Graceful,
    /// Sends SIGKILL.
    Kill,
}

/// Finds a process by its id in the pid namespace of `init` (pid_namespaces(7), `NSpid` in proc(5)).
pub(crate) fn find_in_namespace(init: &ProcessIdentity, inner_pid: i32) -> Option<ProcessIdentity> {
    let namespace = |pid: i32| std::fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
    let init_namespace = namespace(init.pid)?;
    let mut entries = std::fs::read_dir("/proc").ok()?.flatten();
    let pid = entries.find_map(|entry| {
        let pid = entry.file_name().to_str()?.parse().ok()?;
        let status = std::fs::read_to_string(entry.path().join("status")).ok()?;
        let pids = status
            .lines()
            .find_map(|line| line.strip_prefix("NSpid:"))?;
        let last_pid = pids.split_whitespace().next_back()?.parse::<i32>().ok()?;
        (last_pid == inner_pid && namespace(pid)? == init_namespace).then_some(pid)
    })?;
    ProcessIdentity::from_pid(pid)
}

/// Stops a process and waits for its exit. Does nothing if it has exited.
pub(crate) async fn stop(process: &ProcessIdentity, mode: StopMode) -> Result<()> {
    let (signal, max_duration) = match mode {
        StopMode::Graceful => (Signal::SIGTERM, TERMINATE_TIMEOUT),
        StopMode::Kill => (Signal::SIGKILL, KILL_TIMEOUT),
    };
    let failed = |kind| Error::new(kind, format!("process {} does not exit", process.pid));
    let sent = process.signal(signal);
    sent.map_err(|source| failed(ErrorKind::PermissionDenied).with_source(source))?;
    let exited = tokio::time::timeout(max_duration, async {
        while process.is_alive() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    });
    exited.await.map_err(|_| failed(ErrorKind::Timeout))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn kills_a_process_once() {
        let mut child = std::process::Command::new("sleep")
            .arg("60")
            .spawn()
            .unwrap();
        let process = ProcessIdentity::from_pid(i32::try_from(child.id()).unwrap()).unwrap();
        assert!(process.is_alive());
        stop(&process, StopMode::Kill).await.unwrap();
        assert!(!process.is_alive());
        stop(&process, StopMode::Kill).await.unwrap();
        child.wait().unwrap();
    }
}
