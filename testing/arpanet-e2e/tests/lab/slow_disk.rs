//! A node keeps working while each `fsync(2)` on its host takes seconds.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use crate::test_lab::TestLab;
use crate::waiting::wait_for_eq;

/// Delays `fsync(2)` in all programs of a host that start later.
struct SlowDisk {
    directory: tempfile::TempDir,
}

impl SlowDisk {
    /// Installs the library without a delay.
    fn install(lab: &TestLab, host: &str) -> Self {
        let disk = Self {
            directory: tempfile::tempdir().unwrap(),
        };
        disk.set_delay(Duration::ZERO);
        let library = disk.directory.path().join("delay.so");
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/lab/slow_disk/delay.c");
        let compiler = Command::new("cc")
            .args(["-shared", "-fPIC", "-o"])
            .arg(&library)
            .arg(format!("-DDELAY=\"{}\"", disk.delay_file().display()))
            .arg(source)
            .status();
        assert!(compiler.unwrap().success());
        lab.shell(
            host,
            &format!("echo {} > /etc/ld.so.preload", library.display()),
        );
        disk
    }

    fn delay_file(&self) -> PathBuf {
        self.directory.path().join("delay")
    }

    fn set_delay(&self, delay: Duration) {
        // Atomically, because other processes read the file at any time.
        let new = self.directory.path().join("new");
        std::fs::write(&new, delay.as_millis().to_string()).unwrap();
        std::fs::rename(new, self.delay_file()).unwrap();
    }
}

#[arpanet_live::needs(root)]
#[test]
fn stays_alive_and_runs_containers() {
    let lab = TestLab::start(2);
    let disk = SlowDisk::install(&lab, "node2");
    lab.create_cluster();
    lab.arpanet2("node1", "register db --port 5432");
    let delay = Duration::from_secs(3);
    disk.set_delay(delay);
    thread::scope(|threads| {
        let run = threads.spawn(|| lab.run_hello("node2", "w1", "web"));
        while !run.is_finished() {
            let started = Instant::now();
            assert_eq!(lab.arpanet2("node2", "resolve db"), "10.255.0.1");
            let elapsed = started.elapsed();
            assert!(elapsed < delay, "waited for the disk: {elapsed:?}");
            assert_eq!(lab.status("node1")["nodes"][1]["state"], "alive");
        }
        run.join().unwrap();
    });
    lab.wait_for_addresses("node1", "web", 1);
    let started = Instant::now();
    lab.arpanet2("node2", "stop");
    let elapsed = started.elapsed();
    assert!(elapsed < Duration::from_secs(15), "{elapsed:?}");
}

#[arpanet_live::needs(root)]
#[test]
fn restarts_without_a_delay_for_each_network() {
    const NETWORKS: usize = 40;
    let lab = TestLab::start(2);
    let disk = SlowDisk::install(&lab, "node2");
    lab.create_cluster();
    let networks: String = (1..=NETWORKS)
        .map(|number| format!("--net 10.{number}.0.0/17 "))
        .collect();
    lab.arpanet2("node1", &format!("run {networks}--name w1 -- sleep 600"));
    // The host has a route for each network, because they are not adjacent.
    let wait_for_routes = || {
        let routes = || lab.run("node2", "ip route show table 41601");
        wait_for_eq(NETWORKS, || routes().matches("/17 ").count());
    };
    wait_for_routes();
    let delay = Duration::from_millis(700);
    disk.set_delay(delay);
    lab.kill_agent("node2");
    let started = Instant::now();
    lab.arpanet2("node2", "start");
    wait_for_routes();
    let elapsed = started.elapsed();
    assert!(elapsed < delay * NETWORKS as u32, "{elapsed:?}");
}
