//! A client on each host that writes numbered rows through `db`, and the rows that were acknowledged to them.

use std::collections::BTreeSet;
use std::fs::Permissions;
use std::net::Shutdown;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use itertools::Itertools;
use tempfile::TempDir;

use super::{Database, REPOSITORY, TIMEOUT, base_image};
use crate::test_lab::shared_directory;
use crate::waiting::wait_for_within;

/// An acknowledged row, which begins with the name of the writer's host.
struct Write {
    row: String,
    at: Instant,
}

/// Receives the acknowledgements outside of the hosts, so that a power cut loses none.
pub(super) struct Writers {
    directory: TempDir,
    socket: UnixDatagram,
    writes: Arc<Mutex<Vec<Write>>>,
}

impl Writers {
    pub(super) fn start(database: &Database) -> Self {
        database.sql("create table writes (row text primary key)");
        let directory = shared_directory();
        let script = format!("{REPOSITORY}/fixtures/postgres/writer.py");
        std::fs::copy(script, directory.path().join("writer.py")).unwrap();
        let path = directory.path().join("socket");
        let socket = UnixDatagram::bind(&path).unwrap();
        std::fs::set_permissions(path, Permissions::from_mode(0o777)).unwrap();

        let writes = Arc::new(Mutex::new(Vec::new()));
        let (receiver, received) = (socket.try_clone().unwrap(), writes.clone());
        std::thread::spawn(move || {
            let mut buffer = [0; 100];
            while let Ok(length @ 1..) = receiver.recv(&mut buffer) {
                let row = String::from_utf8_lossy(&buffer[..length]).into_owned();
                let at = Instant::now();
                received.lock().unwrap().push(Write { row, at });
            }
        });
        let writers = Self {
            directory,
            socket,
            writes,
        };
        for host in &database.hosts {
            writers.add(database, host);
        }
        writers.wait_for_writes(&database.hosts);
        writers
    }

    /// Starts a writer on a host's own engine, where no drain moves it.
    pub(super) fn add(&self, database: &Database, host: &str) {
        let (directory, image) = (self.directory.path().display(), base_image());
        let script = format!(
            "PGPASSWORD=$DB_PASSWORD env -u DOCKER_HOST docker run -d --init --name writer-{host} --restart always \
            --network shop_default -e PGPASSWORD -v {directory}:/test:ro --tmpfs /var/lib/postgresql \
            {image} python3 /test/writer.py {host} /test/socket"
        );
        database.run(host, &script);
    }

    /// Returns when a host's writer got its acknowledgements, after an instant.
    fn times(&self, host: &str, since: Instant) -> Vec<Instant> {
        let writes = self.writes.lock().unwrap();
        let recent = writes.iter().filter(|write| write.at > since);
        let own = recent.filter(|write| write.row.starts_with(host));
        own.map(|write| write.at).collect()
    }

    /// Waits until the writer of each of these hosts has written further rows.
    #[track_caller]
    pub(super) fn wait_for_writes(&self, hosts: &[&str]) {
        let now = Instant::now();
        for host in hosts {
            let count = || self.times(host, now).len();
            wait_for_within(&format!("writes of {host}"), TIMEOUT, count, |count| {
                *count >= 10
            });
        }
    }

    /// Returns the longest time since an instant for which the writer of one of these hosts had to wait.
    pub(super) fn longest_pause(&self, hosts: &[&str], since: Instant) -> Duration {
        let pauses = hosts.iter().flat_map(|host| {
            let times = std::iter::once(since).chain(self.times(host, since));
            times
                .tuple_windows()
                .map(|(earlier, later)| later - earlier)
        });
        pauses.max().unwrap_or_default()
    }

    /// Checks that the database has each row that was acknowledged so far, and returns their number.
    #[track_caller]
    pub(super) fn assert_none_is_lost(&self, database: &Database) -> usize {
        let acknowledged = Vec::from_iter(
            self.writes
                .lock()
                .unwrap()
                .iter()
                .map(|write| write.row.clone()),
        );
        let stored = database.sql("select row from writes");
        let stored = BTreeSet::from_iter(stored.lines());
        let lost = Vec::from_iter(
            acknowledged
                .iter()
                .filter(|row| !stored.contains(row.as_str())),
        );
        assert!(lost.is_empty(), "acknowledged, and lost: {lost:?}");
        acknowledged.len()
    }
}

impl Drop for Writers {
    fn drop(&mut self) {
        // Ends the thread.
        let _ = self.socket.shutdown(Shutdown::Read);
    }
}
