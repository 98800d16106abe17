//! A lock that ensures that only one agent runs on a host. The kernel releases it when the agent ends, even by a crash.

use std::fs::{File, OpenOptions};
use std::io::{Read, Seek, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::time::{Duration, Instant};

use arpanet_core::{Error, ErrorKind, Result};
use arpanet_util::process::ProcessIdentity;
use nix::fcntl::{Flock, FlockArg};

use crate::files::{create_dir, file_error};
use crate::paths::Paths;

/// Limit for an agent that shuts down.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);

/// Limit for the kernel to end a killed process.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

const KILL_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Dropping it releases the lock.
#[derive(Debug)]
pub struct AgentLock {
    #[expect(dead_code, reason = "holds the lock")]
    lock: Flock<File>,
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

/// Acquires the lock. Blocks for at most 10 s while the previous agent is exiting, so that its ports and links are free afterwards.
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
                // The kernel can release the lock of an exiting process before its sockets.
                let previous = read_pid(&mut lock);
                while is_exiting(&previous)
                    && !has_exited(&previous)
                    && started_at.elapsed() < KILL_TIMEOUT
                {
                    std::thread::sleep(KILL_POLL_INTERVAL);
                }
                let _ = lock.set_len(0).and_then(|()| lock.rewind());
                let _ = write!(lock, "{}", std::process::id());
                return Ok(AgentLock { lock });
            }
            Err((mut file, nix::Error::EWOULDBLOCK)) => {
                let pid = &read_pid(&mut file);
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

/// Returns the id of the last process that acquired the lock. It is empty if there was none.
fn read_pid(file: &mut File) -> String {
    let mut pid = String::new();
    let _ = file.read_to_string(&mut pid);
    pid.trim().to_owned()
}

/// Whether all threads of a process have exited, and have closed their files.
fn has_exited(pid: &str) -> bool {
    let process = pid.parse().ok().and_then(ProcessIdentity::from_pid);
    process.is_none()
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
    fn waits_for_an_exiting_agent_that_has_released_the_lock() {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::new(directory.path().into(), directory.path().into());
        for _ in 0..20 {
            let mut agent = Command::new("sleep").arg("60").spawn().unwrap();
            std::fs::write(paths.lock_file(), agent.id().to_string()).unwrap();
            agent.kill().unwrap();
            let _lock = acquire(&paths).unwrap();
            let status = agent.try_wait().unwrap();
            agent.wait().unwrap();
            assert!(status.is_some());
        }
    }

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
