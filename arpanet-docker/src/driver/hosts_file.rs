//! Corrects the entry for a container's own name in its `/etc/hosts`.
//!
//! For addresses from an IPAM plugin, Docker 28 writes `::ffff:10.1.0.7` instead of `10.1.0.7`. musl then finds no IPv4 address for
//! the name. Docker appends the entry after `Join`, while the container's first process waits for its start.

use std::collections::HashMap;
use std::fs::{self, OpenOptions};
use std::io::{self, Read};
use std::net::Ipv4Addr;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::task::spawn_boxed;
use arpanet_util::process::ProcessStat;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use crate::engine_process::{local_path, path_of_process};

/// After it has written the entry, Docker needs many times this interval to configure the interfaces.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Time after which no entry is expected. Docker 28 writes none for a container without IPv6.
const ENTRY_TIMEOUT: Duration = Duration::from_secs(2);
/// Larger files are not changed. A container can write to its file.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// The hosts files of an engine's containers.
#[derive(Debug)]
pub(super) struct HostsFiles {
    engine_socket: PathBuf,
    /// The files in which Docker is about to write an entry, by its address. Locked during each change of a file.
    pending: Mutex<HashMap<Ipv4Addr, HostsFile>>,
}

impl HostsFiles {
    pub(super) fn new(engine_socket: PathBuf) -> Arc<Self> {
        Arc::new(Self {
            engine_socket,
            pending: Mutex::default(),
        })
    }

    /// Corrects the entry for an address as soon as Docker has written it. Polls, because the first releases of Docker 28 send no
    /// further request before they start the container.
    pub(super) async fn expect_entry(self: &Arc<Self>, sandbox: &str, ip: Ipv4Addr) {
        let Some(file) = self.find(sandbox).await else {
            return;
        };
        let files = Arc::clone(self);
        let _ = spawn_blocking(move || files.pending.lock().insert(ip, file)).await;
        let files = Arc::clone(self);
        spawn_boxed(async move {
            let deadline = Instant::now() + ENTRY_TIMEOUT;
            while !files.correct_entry(ip).await && Instant::now() < deadline {
                sleep(POLL_INTERVAL).await;
            }
        });
    }

    /// Corrects the expected entry for an address. Returns `false` if Docker has not written it yet.
    pub(super) async fn correct_entry(self: &Arc<Self>, ip: Ipv4Addr) -> bool {
        let files = Arc::clone(self);
        let is_done = spawn_blocking(move || {
            let mut pending = files.pending.lock();
            let is_done = pending.get(&ip).is_none_or(|file| file.correct_entry(ip));
            if is_done {
                pending.remove(&ip);
            }
            is_done
        });
        is_done.await.unwrap_or(true)
    }

    /// Removes the entry for an address that has left a sandbox. Docker does not recognize a corrected entry as its own.
    pub(super) async fn remove_entry(self: &Arc<Self>, sandbox: &str, ip: Ipv4Addr) {
        let (files, file) = (Arc::clone(self), self.find(sandbox).await);
        let removed = spawn_blocking(move || {
            let mut pending = files.pending.lock();
            pending.remove(&ip);
            if let Some(file) = file {
                file.replace_entry(&ip.to_string(), None);
            }
        });
        let _ = removed.await;
    }

    async fn find(&self, sandbox: &str) -> Option<HostsFile> {
        let (socket, sandbox) = (self.engine_socket.clone(), PathBuf::from(sandbox));
        let found = spawn_blocking(move || HostsFile::find(&local_path(&socket, &sandbox)));
        found.await.ok()?
    }
}

/// The file that Docker mounts as `/etc/hosts` in a container.
#[derive(Debug)]
struct HostsFile {
    path: PathBuf,
    host_name: String,
}

impl HostsFile {
    /// Finds the file by the processes in a sandbox. The engine's API cannot be used, because it blocks while a container starts.
    fn find(sandbox: &Path) -> Option<Self> {
        let identity = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
        let namespace_of = |pid: i32| identity(format!("/proc/{pid}/ns/net").as_ref());
        let (sandbox, host) = (identity(sandbox)?, identity("/proc/self/ns/net".as_ref())?);
        let entries = fs::read_dir("/proc").ok()?.flatten();
        let pids: Vec<i32> = entries
            .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
            .collect();
        // The process is usually one of the newest.
        let pids = pids.into_iter().rev();
        pids.filter(|pid| namespace_of(*pid) == Some(sandbox))
            .filter_map(|pid| Some(ProcessStat::read(pid).ok()?.parent))
            // The files of a parent in the container are not trusted.
            .filter(|parent| namespace_of(*parent) == Some(host))
            .find_map(Self::of_shim)
    }

    /// Reads the OCI configuration of a container, which is in the working directory of containerd's shim.
    fn of_shim(pid: i32) -> Option<Self> {
        let name = fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
        name.starts_with("containerd-shim").then_some(())?;
        let config = fs::read(format!("/proc/{pid}/cwd/config.json")).ok()?;
        let config: Value = serde_json::from_slice(&config).ok()?;
        let mut mounts = config["mounts"].as_array()?.iter();
        let mount = mounts.find(|mount| mount["destination"] == "/etc/hosts")?;
        let path = Path::new(mount["source"].as_str()?);
        // The container's creator can mount another file.
        path.parent()?
            .parent()?
            .ends_with("containers")
            .then_some(())?;
        Some(Self {
            path: path_of_process(pid, path),
            host_name: config["hostname"].as_str()?.to_owned(),
        })
    }

    /// Corrects the entry for an address. Returns whether the file has one.
    fn correct_entry(&self, ip: Ipv4Addr) -> bool {
        let plain = ip.to_string();
        self.replace_entry(&ip.to_ipv6_mapped().to_string(), Some(&plain))
            || self.replace_entry(&plain, Some(&plain))
    }

    /// Changes the address of the container's own entry, or removes the entry. Returns `false` if the file has no such entry.
    fn replace_entry(&self, address: &str, replacement: Option<&str>) -> bool {
        let replace = || -> io::Result<bool> {
            // A new file would not be the mounted one.
            let file = OpenOptions::new().read(true).write(true).open(&self.path)?;
            if file.metadata()?.len() > MAX_FILE_BYTES {
                return Err(io::ErrorKind::FileTooLarge.into());
            }
            let mut text = String::new();
            (&file).take(MAX_FILE_BYTES).read_to_string(&mut text)?;
            let Some(changed) = with_entry_replaced(&text, &self.host_name, address, replacement)
            else {
                return Ok(false);
            };
            if changed != text {
                file.write_all_at(changed.as_bytes(), 0)?;
                file.set_len(changed.len() as u64)?;
            }
            Ok(true)
        };
        replace().unwrap_or_else(|error| {
            tracing::warn!(path = %self.path.display(), %error, "cannot correct the hosts file of a container");
            true
        })
    }
}

/// Changes the address of the last entry for a host name, or removes the entry. Returns `None` if there is no such entry.
fn with_entry_replaced(
    text: &str,
    host_name: &str,
    address: &str,
    replacement: Option<&str>,
) -> Option<String> {
    let start = format!("{address}\t{host_name}");
    let mut lines: Vec<&str> = text.split_inclusive('\n').collect();
    // A domain and the short name can follow.
    let is_entry = |line: &&str| {
        let rest = line.strip_prefix(&start);
        rest.is_some_and(|rest| rest.starts_with(['\n', '.', ' ']))
    };
    let index = lines.iter().rposition(is_entry)?;
    let entry = replacement.map(|new| lines[index].replacen(address, new, 1));
    lines[index] = entry.as_deref().unwrap_or_default();
    Some(lines.concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_only_the_entry_of_the_container() {
        let others = "::1\tlocalhost\n::ffff:10.1.0.7\tmerlin\n::ffff:10.1.0.70\tme\n";
        let replace = |entry: &str, replacement| {
            let text = format!("{entry}{others}");
            let changed = with_entry_replaced(&text, "me", "::ffff:10.1.0.7", replacement)?;
            Some(changed.strip_suffix(others).unwrap().to_owned())
        };
        for names in ["me", "me.corp me"] {
            let entry = format!("::ffff:10.1.0.7\t{names}\n");
            let corrected = format!("10.1.0.7\t{names}\n");
            assert_eq!(replace(&entry, Some("10.1.0.7")), Some(corrected));
            assert_eq!(replace(&entry, None).as_deref(), Some(""));
        }
        assert_eq!(replace("", None), None);
    }
}
