//! A lock that ensures that only one agent runs on a host. The kernel releases it when the agent ends, even by a crash.

use std::fs::{File, OpenOptions};
use std::io::{Read, Seek, Write};
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::time::{Duration, Instant};

use arpanet_core::{Error, ErrorKind, Result};
use nix::fcntl::{Flock, FlockArg};

use crate::files::{create_dir, file_error};
use crate::paths::Paths;

/// Limit for an agent that shuts down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);

/// Limit for the kernel to end a killed process.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

const KILL_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The number of a second file descriptor of the lock. When a process ends, the kernel closes its descriptors in ascending order.
/// With a high number, the lock is released after all other resources of the agent. The usual limit is 1,024.
const LAST_DESCRIPTOR: i32 = 1000;

/// Dropping it releases the lock.
#[derive(Debug)]
pub struct AgentLock {
    #[expect(dead_code, reason = "holds the lock")]
    lock: Flock<File>,
    #[expect(dead_code, reason = "delays the release until the process has ended")]
    last_descriptor: Option<OwnedFd>,
}

/// Grows the table of file descriptors for [`acquire`]. That takes milliseconds as soon as the process has a second thread.
pub fn prepare() {
    let _ = rustix::io::fcntl_dupfd_cloexec(std::io::stderr(), LAST_DESCRIPTOR);
}

fn open(paths: &Paths) -> Result<File> {
    create_dir(paths.run_dir(), 0o700)?;
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(paths.lock_file())
        .map_err(file_error("open", &paths.lock_file()))
}

/// Acquires the lock. Blocks while a killed agent is exiting.
///
/// # Errors
/// [`ErrorKind::AlreadyExists`] if an agent is running, with its process id.
pub fn acquire(paths: &Paths) -> Result<AgentLock> {
    let started_at = Instant::now();
    loop {
        match Flock::lock(open(paths)?, FlockArg::LockExclusiveNonblock) {
            // A failed start has removed the file in between, so other processes would lock another one.
            Ok(lock) if !is_current_file(&lock, paths) => {}
            Ok(mut lock) => {
                // Only for the error message below.
                let _ = lock.set_len(0).and_then(|()| lock.rewind());
                let _ = write!(lock, "{}", std::process::id());
                // Fails if the limit for descriptors is low. Then, the lock may be released a moment too early.
                let last_descriptor = rustix::io::fcntl_dupfd_cloexec(&*lock, LAST_DESCRIPTOR).ok();
                return Ok(AgentLock {
                    lock,
                    last_descriptor,
                });
            }
            Err((mut file, nix::Error::EWOULDBLOCK)) => {
                let mut pid = String::new();
                let _ = file.read_to_string(&mut pid);
                let pid = pid.trim();
                // Checked twice: between receiving the signal and exiting, a killed process looks like a running one.
                let was_exiting = is_exiting(pid);
                std::thread::sleep(KILL_POLL_INTERVAL);
                let is_exiting = was_exiting || is_exiting(pid);
                if !is_exiting || started_at.elapsed() > KILL_TIMEOUT {
                    let message = format!("the agent is already running, as process {pid}");
                    return Err(Error::new(ErrorKind::AlreadyExists, message)
                        .with_hint("arpanet2 status shows its state, and arpanet2 stop ends it"));
                }
            }
            Err((_, source)) => {
                let message = "could not lock the agent's lock file";
                return Err(Error::new(ErrorKind::Internal, message).with_source(source));
            }
        }
    }
}

/// Whether a process has ended, was killed, or is exiting (see `stat` and `status` in proc(5)).
fn is_exiting(pid: &str) -> bool {
    const PF_EXITING: u32 = 4;
    const SIGKILL_BIT: u64 = 1 << 8;
    let read = |file: &str| std::fs::read_to_string(format!("/proc/{pid}/{file}"));
    let (Ok(stat), Ok(status)) = (read("stat"), read("status")) else {
        // Without a process id, the lock has just been acquired.
        return !pid.is_empty();
    };
    // The process name in parentheses can contain spaces and parentheses.
    let fields = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
    let mut fields = fields.split_whitespace();
    let is_dead = matches!(fields.next(), Some("Z" | "X"));
    let flags: u32 = fields
        .nth(5)
        .and_then(|flags| flags.parse().ok())
        .unwrap_or(0);
    let is_killed = status
        .lines()
        .filter_map(|line| {
            line.strip_prefix("SigPnd:")
                .or_else(|| line.strip_prefix("ShdPnd:"))
        })
        .filter_map(|pending| u64::from_str_radix(pending.trim(), 16).ok())
        .any(|pending| pending & SIGKILL_BIT != 0);
    is_dead || flags & PF_EXITING != 0 || is_killed
}

/// Whether the locked file is still the one at its path.
fn is_current_file(lock: &File, paths: &Paths) -> bool {
    match (lock.metadata(), std::fs::metadata(paths.lock_file())) {
        (Ok(locked), Ok(current)) => (locked.dev(), locked.ino()) == (current.dev(), current.ino()),
        _ => false,
    }
}

/// Waits until no agent is running.
///
/// # Errors
/// [`ErrorKind::Timeout`] after 30 seconds.
pub async fn wait_until_free(paths: &Paths) -> Result<()> {
    let started_at = Instant::now();
    while started_at.elapsed() < SHUTDOWN_TIMEOUT {
        match acquire(paths) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            result => return result.map(drop),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let seconds = SHUTDOWN_TIMEOUT.as_secs();
    let message = format!("the agent did not end within {seconds} s");
    Err(Error::new(ErrorKind::Timeout, message))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn detects_killed_processes() {
        assert!(!is_exiting(&std::process::id().to_string()));
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let pid = child.id().to_string();
        assert!(!is_exiting(&pid));
        child.kill().unwrap();
        // The signal is pending, then the process exits, and then it waits for its parent.
        assert!(is_exiting(&pid) || is_exiting(&pid));
        child.wait().unwrap();
        assert!(is_exiting(&pid));
        assert!(!is_exiting(""));
    }
}
