//! Commands sync the directories that they change. A power cut of the lab cannot show this, because it keeps the page cache.

use std::path::Path;
use std::process::Command;

use crate::test_lab::{BINARY, TestLab};

const HOST: &str = "node1";
const STATE: &str = "/var/lib/arpanet2";
const PROGRAM: &str = "/var/lib/bin/arpanet2";

/// The entries that the directories of a host had when they were synced.
struct SyncedDirectories<'a> {
    lab: &'a TestLab,
    directory: tempfile::TempDir,
}

impl<'a> SyncedDirectories<'a> {
    /// Observes all programs that start later.
    fn install(lab: &'a TestLab) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let [library, log] = ["synced.so", "log"].map(|name| directory.path().join(name));
        std::fs::write(&log, "").unwrap();
        let compiler = Command::new("cc")
            .args(["-shared", "-fPIC", "-w", "-o"])
            .arg(&library)
            .arg(format!("-DLOG=\"{}\"", log.display()))
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/lab/durability/synced.c"))
            .status();
        assert!(compiler.unwrap().success());
        let preload = format!("echo {} > /etc/ld.so.preload", library.display());
        lab.shell(HOST, &preload);
        Self { lab, directory }
    }

    /// Whether the last sync of a directory has seen this version of the file, or its absence.
    fn is_synced(&self, path: &str) -> bool {
        let (parent, name) = path.rsplit_once('/').unwrap();
        let inode = self.lab.try_run(HOST, &format!("stat -c %i {path}")).out;
        let log = std::fs::read_to_string(self.directory.path().join("log")).unwrap();
        let mut syncs = log.lines().rev();
        syncs
            .find_map(|line| line.strip_prefix(&format!("{parent} ")))
            .is_some_and(|entries| {
                let mut entries = entries.split(' ');
                let synced = entries.find_map(|entry| entry.strip_prefix(&format!("{name}:")));
                synced.unwrap_or_default() == inode.trim()
            })
    }
}

#[arpanet_live::needs(root)]
#[test]
fn commands_sync_what_they_create_and_remove() {
    let lab = TestLab::start(1);
    lab.run(HOST, &format!("install -sD {BINARY} {PROGRAM}"));
    let directories = SyncedDirectories::install(&lab);
    let mut unsynced = Vec::new();
    let mut check = |line: &str, path: &str| {
        lab.run(HOST, &format!("{PROGRAM} {line}"));
        if !directories.is_synced(path) {
            unsynced.push(format!("{line}: {path}"));
        }
    };
    check("boot 0.1 Apples", STATE);
    for (line, file) in [
        ("register db --id db1", "registrations.json"),
        ("deregister db1", "registrations.json"),
        ("hide docker", "hidden-subnets.json"),
        ("run --name w1 -- sleep 600", "containers/w1/status.json"),
        ("run --name w2 -- sleep 600", "containers/w2"),
        ("attach w1 10.2.0.5/16", "containers/w1/labels.json"),
        ("detach w1 10.2.0.5", "containers/w1/labels.json"),
        ("rm w2", "containers/w2"),
    ] {
        check(line, &format!("{STATE}/{file}"));
    }
    check(&format!("upgrade {PROGRAM}"), PROGRAM);
    check("reset --yes", STATE);
    assert_eq!(unsynced, [""; 0]);
}
