//! Gives the replicas of the proxy on this node the replicas of each sticky URL, as files that Caddy reads for each request.
//!
//! In the configuration, they would need a reload for each step of a deploy, and each reload keeps its WebSockets in memory.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, Write};
use std::net::SocketAddrV4;
use std::sync::Arc;
use std::time::Duration;

use arpanet_core::ingress::{STICKY_GRACE, StickyUrl};
use arpanet_core::{ContainerName, Error, ErrorKind, Result};
use rustix::fs::{AtFlags, Mode, OFlags, openat, renameat, unlinkat};
use tokio::time::{Instant, sleep, timeout};

use super::shared_memory::{DIRECTORY, SharedMemory};
use crate::context::Context;

/// A new session takes the replica in a random slot. Most numbers of replicas divide this one.
pub(super) const SLOTS: usize = 24;
const PREFIX: &str = "arpanet-";
/// No event shows that a replica of the proxy has restarted.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the name of the file that has the number of a replica for new sessions.
pub(super) fn slot_file(url: SocketAddrV4, slot: usize) -> String {
    format!("{PREFIX}{url}-slot-{slot:02}")
}

/// Returns the name of the file that exists while a replica keeps its sessions.
pub(super) fn serving_file(url: SocketAddrV4, replica: impl Display) -> String {
    format!("{PREFIX}{url}-serving-{replica}")
}

/// Returns the name of the file that exists for [`STICKY_GRACE`] after that.
pub(super) fn leaving_file(url: SocketAddrV4, replica: impl Display) -> String {
    format!("{PREFIX}{url}-leaving-{replica}")
}

/// The content of each file, by its name.
type Files = BTreeMap<String, String>;

/// The last time at which each replica of each URL has served, or `None` while it does.
#[derive(Debug, Default)]
struct Replicas(BTreeMap<(SocketAddrV4, u16), Option<Instant>>);

impl Replicas {
    /// Returns the files for this moment. `offset` differs between nodes, so that they fill uneven slots with different replicas.
    fn update(
        &mut self,
        urls: &BTreeMap<SocketAddrV4, StickyUrl>,
        offset: usize,
        now: Instant,
    ) -> Files {
        self.0
            .retain(|_, end| now < *end.get_or_insert(now) + STICKY_GRACE);
        let mut files = Files::new();
        for (address, url) in urls {
            self.0.extend(
                url.serving
                    .iter()
                    .map(|replica| ((*address, *replica), None)),
            );
            let replicas = url.preferred.iter().cycle().skip(offset * SLOTS);
            let slots = (0..SLOTS).map(|slot| slot_file(*address, slot));
            files.extend(slots.zip(replicas.map(ToString::to_string)));
        }
        for ((address, replica), end) in &self.0 {
            let name = match end {
                None => serving_file(*address, replica),
                Some(_) => leaving_file(*address, replica),
            };
            files.insert(name, String::new());
        }
        files
    }
}

/// [`DIRECTORY`] in one run of a replica of the proxy.
#[derive(Debug)]
struct Directory {
    memory: SharedMemory,
    files: Files,
}

impl Directory {
    fn new(memory: SharedMemory) -> io::Result<Self> {
        // An earlier run of the agent has written these.
        let names = memory.list(PREFIX)?.into_iter();
        let files = names.map(|name| (name, String::new())).collect();
        Ok(Self { memory, files })
    }

    /// Adds and replaces files before it removes any, so that each request finds a replica.
    fn write(&mut self, files: &Files) -> io::Result<()> {
        const TEMPORARY: &str = "temporary";
        let handle = &self.memory.handle;
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        for (name, content) in files
            .iter()
            .filter(|(name, it)| self.files.get(*name) != Some(it))
        {
            let _ = unlinkat(handle, TEMPORARY, AtFlags::empty());
            let file = File::from(openat(handle, TEMPORARY, flags, Mode::empty())?);
            // With a user namespace, Caddy is not its owner.
            rustix::fs::fchmod(&file, Mode::from(0o444))?;
            (&file).write_all(content.as_bytes())?;
            renameat(handle, TEMPORARY, handle, name)?;
        }
        // Caddy uses the slots while the last one exists.
        for name in self
            .files
            .keys()
            .rev()
            .filter(|name| !files.contains_key(*name))
        {
            unlinkat(handle, name, AtFlags::empty())?;
        }
        self.files.clone_from(files);
        Ok(())
    }
}

/// Runs until it is cancelled. It sleeps while no URL is sticky.
pub(crate) async fn run(context: Arc<Context>) {
    let (mut replicas, mut directories) = (Replicas::default(), BTreeMap::new());
    let offset = usize::from(context.cluster.local_node().octets()[1]);
    let mut last_error = None;
    loop {
        let mut urls = context.cluster.watch_sticky_urls();
        let files = replicas.update(&urls.borrow_and_update(), offset, Instant::now());
        let names = context.local_replicas();
        directories
            .retain(|name, it: &mut Directory| names.contains(name) && it.memory.is_current());
        for name in names {
            if files.is_empty() && !directories.contains_key(&name) {
                continue;
            }
            let known = directories.remove(&name);
            match write_to(&context, &name, known, &files).await {
                Ok(directory) => drop(directories.insert(name, directory)),
                Err(error) => {
                    let error = error.message_with_causes();
                    if last_error.replace(error.clone()).as_ref() != Some(&error) {
                        tracing::warn!(
                            error,
                            "the proxy does not know the replicas of sticky URLs"
                        );
                    }
                }
            }
        }
        let pause = if files.is_empty() {
            Duration::MAX
        } else {
            POLL_INTERVAL
        };
        if let Ok(Err(_)) = timeout(pause, urls.changed()).await {
            sleep(POLL_INTERVAL).await;
        }
    }
}

async fn write_to(
    context: &Context,
    name: &ContainerName,
    known: Option<Directory>,
    files: &Files,
) -> Result<Directory> {
    let failure = |source| {
        Error::new(
            ErrorKind::Internal,
            format!("could not write to {DIRECTORY} of {name}"),
        )
        .with_source(source)
    };
    let mut directory = match known {
        Some(directory) => directory,
        None => Directory::new(SharedMemory::open(context, name).await?).map_err(failure)?,
    };
    directory.write(files).map_err(failure)?;
    Ok(directory)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_that_leaves_gets_no_new_session_and_keeps_its_old_ones_for_the_grace_time() {
        let (address, start) = ("240.0.0.1:1".parse().unwrap(), Instant::now());
        let mut replicas = Replicas::default();
        let mut update = |serving: &[u16], time| {
            let mut url = StickyUrl::default();
            url.serving.extend(serving);
            url.preferred.extend(serving);
            replicas.update(&[(address, url)].into(), 1, start + time)
        };
        let slots_of_7 = |files: &Files| files.values().filter(|it| *it == "7").count();
        let both = update(&[7, 8], Duration::ZERO);
        assert!(slots_of_7(&both) == SLOTS / 2 && both.contains_key(&serving_file(address, 7)));
        let hour = Duration::from_secs(3600);
        for (time, is_leaving) in [
            (hour, true),
            (hour + STICKY_GRACE / 2, true),
            (hour + STICKY_GRACE, false),
        ] {
            let files = update(&[8], time);
            assert_eq!(files.contains_key(&leaving_file(address, 7)), is_leaving);
            assert!(slots_of_7(&files) == 0 && !files.contains_key(&serving_file(address, 7)));
        }
    }
}
