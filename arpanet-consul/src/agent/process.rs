//! A Consul process, identified by its ID and start time. PIDs are reused, so the ID alone could belong to another
//! process.
#![expect(
    unsafe_code,
    reason = "tokio's registration of a descriptor is not safe"
)]

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use arpanet_util::file::replace_file_unsynced;
use arpanet_util::input::{self, MAX_STATE_BYTES};
use arpanet_util::process::ProcessStat;
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Serialize};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// Interval between checks of a process without a descriptor.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Identifies a process across restarts of ours.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct ProcessRecord {
    pid: i32,
    /// In clock ticks since the machine booted.
    start_time: u64,
}

impl ProcessRecord {
    fn is_alive(self) -> bool {
        ProcessStat::read(self.pid)
            .is_ok_and(|stat| stat.start_time == self.start_time && !stat.is_zombie)
    }
}

/// A process that was alive when the value was created.
#[derive(Debug)]
pub(super) struct ConsulProcess {
    record: ProcessRecord,
    /// `None` before Linux 5.3, or if a seccomp filter forbids pidfd_open(2). The process is then polled.
    fd: Option<AsyncFd<OwnedFd>>,
}

impl ConsulProcess {
    fn open(record: ProcessRecord) -> io::Result<Self> {
        let pid = Pid::from_raw(record.pid).ok_or(io::ErrorKind::NotFound)?;
        // Open the descriptor first: the PID can't be reused for the descriptor while the start time is read.
        // The descriptor is only polled, so it needs no `PIDFD_NONBLOCK` (Linux 5.10).
        let fd = pidfd_open(pid, PidfdFlags::empty()).ok();
        if ProcessStat::read(record.pid)?.start_time != record.start_time {
            return Err(io::ErrorKind::NotFound.into());
        }
        // SAFETY: the descriptor is owned, and its number stays the same until it is dropped.
        let fd = fd
            .and_then(|fd| unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) }.ok());
        Ok(Self { record, fd })
    }

    pub(super) const fn pid(&self) -> i32 {
        self.record.pid
    }

    /// Stores a process's ID and start time in a file, atomically.
    pub(super) fn record(pid: i32, file: &Path) -> io::Result<Self> {
        let start_time = ProcessStat::read(pid)?.start_time;
        let record = ProcessRecord { pid, start_time };
        replace_file_unsynced(file, &serde_json::to_vec(&record)?, 0o600)?;
        Self::open(record)
    }

    /// Returns the process that a file identifies, if it is alive.
    pub(super) fn find_recorded(file: &Path) -> Option<Self> {
        let record = input::read(file, MAX_STATE_BYTES).ok()?;
        Self::open(serde_json::from_slice(&record).ok()?).ok()
    }

    /// Waits until the process exits.
    pub(super) async fn wait_for_exit(&self) {
        // A process's descriptor becomes readable when the process exits (pidfd_open(2)).
        if let Some(fd) = &self.fd
            && fd.readable().await.is_ok()
        {
            return;
        }
        while self.record.is_alive() {
            tokio::time::sleep(EXIT_POLL_INTERVAL).await;
        }
    }

    fn signal(&self, signal: Signal) {
        // The process may have exited in the meantime.
        let _ = match (&self.fd, Pid::from_raw(self.pid())) {
            (Some(fd), _) => pidfd_send_signal(fd.get_ref(), signal),
            (None, Some(pid)) if self.record.is_alive() => kill_process(pid, signal),
            _ => Ok(()),
        };
    }

    /// Sends SIGTERM, and SIGKILL if the process is still alive after `timeout`.
    pub(super) async fn terminate(&self, timeout: Duration) {
        self.signal(Signal::TERM);
        if tokio::time::timeout(timeout, self.wait_for_exit())
            .await
            .is_err()
        {
            tracing::warn!(
                pid = self.pid(),
                "Consul did not exit in time and is killed"
            );
            self.signal(Signal::KILL);
            self.wait_for_exit().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Makes pidfd_open(2) fail on this thread if its flags are at least `min_flags`.
    fn reject_pidfd_open(min_flags: u32, errno: i32) {
        use nix::libc::{self, BPF_ABS, BPF_JEQ, BPF_JGE, BPF_JMP, BPF_LD, BPF_RET, BPF_W};
        let step = |code: u32, k, jf| libc::sock_filter {
            code: code as u16,
            jt: 0,
            jf,
            k,
        };
        // Offsets in `seccomp_data`.
        let (call, second_argument) = (0, 24);
        let mut filter = [
            step(BPF_LD | BPF_W | BPF_ABS, call, 0),
            step(BPF_JMP | BPF_JEQ, libc::SYS_pidfd_open as u32, 3),
            step(BPF_LD | BPF_W | BPF_ABS, second_argument, 0),
            step(BPF_JMP | BPF_JGE, min_flags, 1),
            step(BPF_RET, libc::SECCOMP_RET_ERRNO | errno as u32, 0),
            step(BPF_RET, libc::SECCOMP_RET_ALLOW, 0),
        ];
        let program = libc::sock_fprog {
            len: filter.len() as u16,
            filter: filter.as_mut_ptr(),
        };
        nix::sys::prctl::set_no_new_privs().unwrap();
        // SAFETY: the program and its instructions live until the call returns.
        let result = unsafe {
            libc::prctl(
                libc::PR_SET_SECCOMP,
                libc::SECCOMP_MODE_FILTER,
                &raw const program,
            )
        };
        assert_eq!(result, 0);
    }

    #[test]
    fn works_on_old_kernels() {
        let linux_5_4 = (1, nix::libc::EINVAL);
        let linux_4_19 = (0, nix::libc::ENOSYS);
        for (min_flags, errno) in [linux_5_4, linux_4_19] {
            let test = move || {
                reject_pidfd_open(min_flags, errno);
                finds_a_recorded_process_until_it_exits();
            };
            std::thread::spawn(test).join().unwrap();
        }
    }

    #[tokio::test]
    async fn finds_a_recorded_process_until_it_exits() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("process.json");
        assert!(ConsulProcess::find_recorded(&file).is_none());
        let mut child = std::process::Command::new("sleep")
            .arg("600")
            .spawn()
            .unwrap();
        let pid = i32::try_from(child.id()).unwrap();
        let process = ConsulProcess::record(pid, &file).unwrap();
        assert_eq!(
            ConsulProcess::find_recorded(&file).map(|found| found.pid()),
            Some(pid)
        );
        process.terminate(Duration::from_secs(10)).await;
        assert!(child.try_wait().unwrap().is_some());
        assert!(ConsulProcess::find_recorded(&file).is_none());
        // A reused PID has another start time.
        let mine = i32::try_from(std::process::id()).unwrap();
        ConsulProcess::record(mine, &file).unwrap();
        let ProcessRecord { pid, start_time } =
            serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
        let other = ProcessRecord {
            pid,
            start_time: start_time + 1,
        };
        fs::write(&file, serde_json::to_vec(&other).unwrap()).unwrap();
        assert!(ConsulProcess::find_recorded(&file).is_none());
    }

    #[test]
    fn state_format_1_opens_whole() {
        for path in arpanet_testkit::state_fixtures::find("classic/consul/process.json") {
            let stored: serde_json::Value =
                serde_json::from_slice(&fs::read(path).unwrap()).unwrap();
            let decoded: ProcessRecord = serde_json::from_value(stored.clone()).unwrap();
            assert_eq!(serde_json::json!(decoded), stored);
        }
    }
}
