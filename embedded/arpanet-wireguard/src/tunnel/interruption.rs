//! Detects suspends of the machine and clones of the virtual machine. Both make sessions unusable.

use std::fs::{File, OpenOptions};
use std::io::{ErrorKind, Read, Seek, SeekFrom};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::time::Duration;

use super::clock::time_suspended;

/// The kernel's log. Each read returns one record (Documentation/ABI/testing/dev-kmsg).
const KERNEL_LOG: &str = "/dev/kmsg";
/// Maximum length of a record.
const MAX_RECORD_BYTES: usize = 8192;
/// Message of Linux 5.18 and later after the hypervisor has changed the machine's generation (VMGENID).
///
/// There is no better notification: the `uevent` of Linux 6.8 was removed in 6.9, and programs cannot read the identifier.
const CLONE_MESSAGE: &str = "random: crng reseeded due to virtual machine fork";
/// The shortest suspend that is reported. Peers do not notice shorter ones.
const MIN_SUSPEND: Duration = Duration::from_secs(1);

/// An event after which existing sessions must not be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub(super) enum Interruption {
    /// The virtual machine was restored from a snapshot. Another copy of it may be running.
    #[display("this virtual machine was restored from a snapshot")]
    Cloned,
    /// The machine was suspended for this time.
    #[display("the machine was suspended for {_0:.0?}")]
    Suspended(Duration),
}

/// Detects interruptions.
#[derive(Debug)]
pub(super) struct InterruptionMonitor {
    log: Option<File>,
    total_suspended: Duration,
}

impl InterruptionMonitor {
    /// Starts to monitor the machine. Without permission to read the kernel's log, clones are not detected.
    pub(super) fn watch() -> Self {
        let log = open_kernel_log().inspect_err(
            |error| tracing::info!(%error, "can't read {KERNEL_LOG}; a clone of this virtual machine would not be detected"),
        );
        Self::with_log(log.ok())
    }

    /// Reads the kernel's records from a file that does not block.
    pub(super) fn with_log(log: Option<File>) -> Self {
        Self {
            log,
            total_suspended: time_suspended(),
        }
    }

    /// Returns a descriptor that is readable when the kernel has logged something. Suspends have none and require polling.
    pub(super) fn as_fd(&self) -> Option<BorrowedFd<'_>> {
        self.log.as_ref().map(AsFd::as_fd)
    }

    /// Returns the interruption since the last call, if there was one.
    pub(super) fn check(&mut self) -> Option<Interruption> {
        let cloned = self.log.as_mut().and_then(contains_clone_record);
        if cloned.is_none() {
            // A file at its end is always readable, so the thread that waits for it would never sleep.
            self.log = None;
        }
        let suspended = self.check_suspended(time_suspended());
        (cloned == Some(true))
            .then_some(Interruption::Cloned)
            .or(suspended)
    }

    fn check_suspended(&mut self, total: Duration) -> Option<Interruption> {
        let duration = total.saturating_sub(self.total_suspended);
        self.total_suspended = total;
        (duration >= MIN_SUSPEND).then_some(Interruption::Suspended(duration))
    }
}

fn open_kernel_log() -> std::io::Result<File> {
    let mut log = OpenOptions::new()
        .read(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(KERNEL_LOG)?;
    log.seek(SeekFrom::End(0))?;
    Ok(log)
}

/// Reads all new records. Returns whether one of them reports a clone.
///
/// Returns `None` at the end of the file. The kernel's log has no end, but some containers replace it with `/dev/null`.
fn contains_clone_record(log: &mut impl Read) -> Option<bool> {
    let mut record = [0; MAX_RECORD_BYTES];
    let mut cloned = false;
    loop {
        match log.read(&mut record) {
            Ok(0) => return None,
            Ok(length) => cloned |= is_clone_record(&record[..length]),
            // Records were overwritten before they were read. The next read continues after them.
            Err(error) if error.kind() == ErrorKind::BrokenPipe => {}
            Err(_) => return Some(cloned),
        }
    }
}

/// A record is `PRIORITY,SEQUENCE,TIME,FLAGS;TEXT`. Programs can write to the log too, but not with facility 0, the
/// kernel's.
fn is_clone_record(record: &[u8]) -> bool {
    let Some((head, text)) = std::str::from_utf8(record)
        .ok()
        .and_then(|record| record.split_once(';'))
    else {
        return false;
    };
    let priority = head.split(',').next().and_then(|text| text.parse().ok());
    priority.is_some_and(|priority: u32| priority < 8) && text.lines().next() == Some(CLONE_MESSAGE)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Recorded from a kernel.
    const RECORD: &[u8] = b"5,412,1278130,-;random: crng reseeded due to virtual machine fork\n";

    #[test]
    fn accepts_clone_records_from_the_kernel_only() {
        assert!(is_clone_record(RECORD));
        assert!(!is_clone_record(
            b"5,413,1287246,-;random: crng init done\n"
        ));
        // Written by a program to /dev/kmsg.
        assert!(!is_clone_record(
            b"13,414,1287246,-;random: crng reseeded due to virtual machine fork\n"
        ));
        assert!(!is_clone_record(b"") && !is_clone_record(&[0xff; 20]));
    }

    #[test]
    fn finds_the_clone_record_among_others() {
        struct FakeKernelLog(Vec<Result<&'static [u8], ErrorKind>>);
        impl Read for FakeKernelLog {
            fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
                let record = self.0.pop().unwrap_or(Err(ErrorKind::WouldBlock))?;
                buffer[..record.len()].copy_from_slice(record);
                Ok(record.len())
            }
        }
        let other: &[u8] = b"6,1,1,-;eth0: link up\n";
        let lost = Err(ErrorKind::BrokenPipe);
        let mut log = FakeKernelLog(vec![Ok(other), Ok(RECORD), lost, Ok(other)]);
        assert_eq!(contains_clone_record(&mut log), Some(true));
        assert!(log.0.is_empty());
        assert_eq!(contains_clone_record(&mut log), Some(false));
        log.0.push(Ok(other));
        assert_eq!(contains_clone_record(&mut log), Some(false));
    }

    #[test]
    fn does_not_wait_for_a_log_that_is_always_at_its_end() {
        let mut interruptions = InterruptionMonitor::with_log(File::open("/dev/null").ok());
        assert!(interruptions.as_fd().is_some());
        assert_eq!(interruptions.check(), None);
        assert!(interruptions.as_fd().is_none());
    }

    #[test]
    fn reports_a_suspend_once() {
        let seconds = Duration::from_secs;
        let mut interruptions = InterruptionMonitor {
            log: None,
            total_suspended: seconds(100),
        };
        assert_eq!(interruptions.check_suspended(seconds(100)), None);
        let slept = interruptions.check_suspended(seconds(700));
        assert_eq!(slept, Some(Interruption::Suspended(seconds(600))));
        assert_eq!(interruptions.check_suspended(seconds(700)), None);
    }
}
