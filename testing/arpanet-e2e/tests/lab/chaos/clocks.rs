//! Gives each host its own time of day.
//!
//! Network namespaces share the clock of the machine. Therefore libfaketime replaces the C library's functions for the time of day,
//! but not for the monotonic clock. It reads the difference from a file.

use std::fs;
use std::path::PathBuf;

use tempfile::TempDir;

/// Debian installs the library below a directory for the architecture.
const LIBRARY_DIRECTORY: &str = "/usr/lib";
const LIBRARY: &str = "faketime/libfaketimeMT.so.1";

pub(super) struct HostClocks {
    library: PathBuf,
    files: TempDir,
}

impl HostClocks {
    /// Creates correct clocks.
    pub(super) fn new(hosts: &[&str]) -> Self {
        let reason = "clock changes need Debian's package libfaketime";
        let clocks = Self {
            library: find_library().expect(reason),
            files: tempfile::tempdir().unwrap(),
        };
        for host in hosts {
            clocks.set(host, 0);
        }
        clocks
    }

    fn file(&self, host: &str) -> PathBuf {
        self.files.path().join(host)
    }

    /// Sets the difference of a host's clock to the correct time.
    pub(super) fn set(&self, host: &str, seconds: i64) {
        // Atomically, because other processes read the file at any time.
        let new = self.files.path().join("new");
        fs::write(&new, format!("{seconds:+}\n")).unwrap();
        fs::rename(new, self.file(host)).unwrap();
    }

    /// Returns a prefix for commands that use a host's clock. Their child processes use it, too.
    pub(super) fn command_prefix(&self, host: &str) -> String {
        format!(
            "env LD_PRELOAD={} FAKETIME_DONT_FAKE_MONOTONIC=1 FAKETIME_NO_CACHE=1 FAKETIME_TIMESTAMP_FILE={}",
            self.library.display(),
            self.file(host).display()
        )
    }
}

fn find_library() -> Option<PathBuf> {
    let directories = fs::read_dir(LIBRARY_DIRECTORY).ok()?.flatten();
    let mut paths = directories.map(|directory| directory.path().join(LIBRARY));
    paths.find(|path| path.is_file())
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::time::{SystemTime, UNIX_EPOCH};

    use super::*;

    #[arpanet_live::needs(faketime)]
    #[test]
    fn changes_the_clock_of_one_host() {
        let clocks = HostClocks::new(&["node1", "node2"]);
        let difference = |host| {
            let script = format!("{} date +%s", clocks.command_prefix(host));
            let output = Command::new("sh").args(["-c", &script]).output().unwrap();
            let output = String::from_utf8(output.stdout).unwrap();
            let correct = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
            output.trim().parse::<i64>().unwrap() - i64::try_from(correct.as_secs()).unwrap()
        };
        for seconds in [0, 3_600, -86_400, 0] {
            clocks.set("node1", seconds);
            for (host, expected) in [("node1", seconds), ("node2", 0)] {
                let actual = difference(host);
                assert!(
                    (expected - 20..=expected).contains(&actual),
                    "{host}: {actual}"
                );
            }
        }
    }
}
