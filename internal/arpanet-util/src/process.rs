//! Identifies processes by their start time, because the kernel reuses their ids.

use std::{fs, io};

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};

use crate::boot::BootId;

/// The state of a process (proc_pid_stat(5)).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessStat {
    /// The id of the parent process.
    pub parent: i32,
    /// The id of the process group.
    pub group: i32,
    /// Clock ticks between the boot and the start of the process.
    pub start_time: u64,
    /// Whether all threads have exited.
    pub is_zombie: bool,
}

impl ProcessStat {
    /// Reads the state of a process.
    ///
    /// # Errors
    /// The error of the system if the process does not exist.
    pub fn read(pid: i32) -> io::Result<Self> {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
        Self::parse(&stat).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    fn parse(stat: &str) -> Option<Self> {
        // The second field is a name, which can contain spaces and parentheses.
        let (_, rest) = stat.rsplit_once(')')?;
        let fields: Vec<&str> = rest.split_whitespace().collect();
        let threads: u32 = fields.get(17)?.parse().ok()?;
        Some(Self {
            parent: fields.get(1)?.parse().ok()?,
            group: fields.get(2)?.parse().ok()?,
            start_time: fields.get(19)?.parse().ok()?,
            // The main thread can end before the others, which keep the process alive.
            is_zombie: matches!(*fields.first()?, "Z" | "X") && threads <= 1,
        })
    }
}

/// A process id with the start time and the boot of the process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessIdentity {
    /// The process id.
    pub pid: i32,
    start_time: u64,
    boot_id: String,
}

impl ProcessIdentity {
    /// Returns the identity of a running process. Zombies do not run.
    #[must_use]
    pub fn from_pid(pid: i32) -> Option<Self> {
        let stat = ProcessStat::read(pid).ok().filter(|stat| !stat.is_zombie)?;
        Some(Self {
            pid,
            start_time: stat.start_time,
            boot_id: BootId::current().as_str().to_owned(),
        })
    }

    /// Returns the identity of this process.
    #[must_use]
    pub fn current() -> Option<Self> {
        Self::from_pid(Pid::this().as_raw())
    }

    /// Whether the process is still running.
    #[must_use]
    pub fn is_alive(&self) -> bool {
        BootId::current().matches(&self.boot_id)
            && Self::from_pid(self.pid).is_some_and(|found| found.start_time == self.start_time)
    }

    /// Sends a signal if the process is still running.
    ///
    /// # Errors
    /// The error of the system.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        if !self.is_alive() {
            return Ok(());
        }
        match kill(Pid::from_raw(self.pid), signal) {
            Ok(()) | Err(Errno::ESRCH) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinguishes_processes_with_the_same_pid() {
        let current = ProcessIdentity::current().unwrap();
        assert!(current.is_alive());
        let earlier = ProcessIdentity {
            start_time: current.start_time - 1,
            ..current.clone()
        };
        let before_the_boot = ProcessIdentity {
            boot_id: "another".to_owned(),
            ..current
        };
        for other in [earlier, before_the_boot] {
            assert!(!other.is_alive());
            // `signal` must do nothing, because the pid is that of this process.
            other.signal(Signal::SIGKILL).unwrap();
        }
    }

    #[test]
    fn parses_process_names_with_parentheses() {
        for (state, threads, is_zombie) in [("S", 1, false), ("Z", 1, true), ("Z", 2, false)] {
            let stat =
                format!("7 (a) b) {state} 1 7 7 0 -1 4 0 0 0 0 1 2 3 4 20 0 {threads} 0 4711 0 0");
            let expected = ProcessStat {
                parent: 1,
                group: 7,
                start_time: 4711,
                is_zombie,
            };
            assert_eq!(ProcessStat::parse(&stat), Some(expected));
        }
        assert_eq!(ProcessStat::parse("7 (a) S 1"), None);
    }
}
