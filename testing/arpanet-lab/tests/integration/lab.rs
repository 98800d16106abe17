//! Tests of a lab with several hosts.

use std::path::PathBuf;
use std::process::Output;

use arpanet_core::ErrorKind;
use arpanet_lab::{HostSupervisorCommand, Lab, LabConfig, Protocol, StopMode};

/// A lab that is removed when the test ends, also if it fails.
struct TemporaryLab {
    lab: Lab,
    config: LabConfig,
}

impl TemporaryLab {
    async fn up(name: &str, hosts: u8) -> Self {
        Self::with(name, hosts, false).await
    }

    async fn with(name: &str, hosts: u8, docker: bool) -> Self {
        let directory =
            std::env::temp_dir().join(format!("arpanet-lab-{name}-{}", std::process::id()));
        let config = LabConfig::new(
            directory,
            HostSupervisorCommand::new(env!("CARGO_BIN_EXE_arpanet-lab-host-supervisor"), [""; 0]),
        )
        .docker(docker);
        Self {
            lab: Lab::up(config.clone(), hosts).await.unwrap(),
            config,
        }
    }

    fn run(&self, host: &str, command: &str) -> Output {
        self.lab.output(host, &["sh", "-c", command]).unwrap()
    }

    fn succeeds(&self, host: &str, command: &str) -> bool {
        self.run(host, command).status.success()
    }

    /// Whether the host reaches an address within ten seconds, which allows for a busy machine.
    fn reaches(&self, host: &str, ip: &str) -> bool {
        self.succeeds(host, &format!("ping -c1 -w10 {ip}"))
    }

    fn is_cut_off(&self, host: &str, ip: &str) -> bool {
        !self.succeeds(host, &format!("ping -c1 -W1 {ip}"))
    }
}

impl Drop for TemporaryLab {
    fn drop(&mut self) {
        let config = self.config.clone();
        let down = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap();
            match Lab::open(config) {
                Ok(lab) => runtime.block_on(lab.down()).unwrap(),
                Err(error) => assert_eq!(error.kind(), ErrorKind::NotFound),
            }
        });
        let result = down.join();
        assert!(std::thread::panicking() || result.is_ok());
    }
}

fn mounts() -> String {
    std::fs::read_to_string("/proc/self/mountinfo").unwrap()
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn cuts_and_blocks_traffic_between_hosts() {
    let lab = TemporaryLab::up("cut", 3).await;
    assert!(lab.reaches("node1", "192.168.8.121") && lab.reaches("node3", "192.168.8.120"));

    lab.lab.cut("node3", None).await.unwrap();
    assert!(lab.is_cut_off("node1", "192.168.8.122") && lab.reaches("node1", "192.168.8.121"));
    lab.lab.heal(Some("node3")).await.unwrap();
    assert!(lab.reaches("node1", "192.168.8.122"));

    lab.lab.cut("node1", Some("node2")).await.unwrap();
    assert!(lab.is_cut_off("node1", "192.168.8.121") && lab.is_cut_off("node2", "192.168.8.120"));
    assert!(lab.reaches("node1", "192.168.8.122") && lab.reaches("node2", "192.168.8.122"));
    lab.lab.heal(None).await.unwrap();
    assert!(lab.reaches("node1", "192.168.8.121"));

    lab.lab.block("node2", Protocol::Udp).await.unwrap();
    assert!(lab.reaches("node1", "192.168.8.121"), "ICMP is not blocked");
    let status = lab.lab.status().unwrap();
    assert_eq!(status[1].blocked, [Protocol::Udp]);
    assert_eq!(
        lab.lab.cut("node9", None).await.unwrap_err().kind(),
        ErrorKind::NotFound
    );
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn a_killed_host_keeps_its_disk_only() {
    let lab = TemporaryLab::up("kill", 2).await;
    lab.run("node2", "mkdir -p /var/lib/arpanet2 && echo kept > /var/lib/arpanet2/disk && echo lost > /run/memory");
    assert_eq!(lab.run("node2", "hostname").stdout, b"node2\n");
    lab.lab.kill("node2").await.unwrap();
    lab.lab.kill("node2").await.unwrap();
    assert!(lab.is_cut_off("node1", "192.168.8.121"));
    assert_eq!(
        lab.lab.output("node2", &["true"]).unwrap_err().kind(),
        ErrorKind::Unavailable
    );

    lab.lab
        .readdress("node2", "192.168.9.200".parse().unwrap())
        .await
        .unwrap();
    lab.lab.start("node2").await.unwrap();
    assert!(lab.reaches("node1", "192.168.9.200") && lab.is_cut_off("node1", "192.168.8.121"));
    assert_eq!(
        lab.run("node2", "cat /var/lib/arpanet2/disk").stdout,
        b"kept\n"
    );
    assert!(!lab.succeeds("node2", "test -e /run/memory"));
}

#[arpanet_live::needs(root)]
#[tokio::test]
async fn hosts_are_isolated_and_leave_nothing() {
    let is_installed = || std::path::Path::new("/etc/arpanet2").exists();
    let before = is_installed();
    let lab = TemporaryLab::up("clean", 1).await;
    assert!(!lab.succeeds("node1", "grep -q ^nameserver /etc/resolv.conf"));
    assert_eq!(lab.run("node1", "cat /proc/1/comm").stdout, b"exe\n");
    assert_eq!(
        lab.lab
            .output("node1", &["no-such-command"])
            .unwrap()
            .status
            .code(),
        Some(127)
    );
    assert_eq!(is_installed(), before);
    let directory: PathBuf = lab.config.directory.clone();
    lab.lab.down().await.unwrap();
    lab.lab.down().await.unwrap();
    assert!(!directory.exists());
    // Concurrent tests can change other mounts.
    let mounts = mounts();
    assert!(!mounts.contains(directory.to_str().unwrap()), "{mounts}");
}

#[arpanet_live::needs(docker)]
#[tokio::test]
async fn engines_restart_with_their_hosts() {
    let lab = TemporaryLab::with("docker", 2, true).await;
    let docker = |host: &str, args: &str| {
        let output = lab.run(host, &format!("/usr/bin/docker {args}"));
        assert!(output.status.success(), "{host}: {args}: {output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    };
    let id = docker("node1", "run -d --restart always arpanet2-lab sleep 600");
    assert_eq!(
        docker("node2", "ps -aq"),
        "",
        "each host has its own containers"
    );
    let cgroup = docker("node1", &format!("exec {id} cat /proc/1/cgroup"))
        .split(['/', '\n'])
        .find(|part| part.starts_with("arpanet2-"))
        .unwrap()
        .to_owned();

    // Restarts the engine only.
    lab.lab.stop_docker("node1", StopMode::Kill).await.unwrap();
    lab.lab.stop_docker("node1", StopMode::Kill).await.unwrap();
    assert!(!lab.succeeds("node1", "/usr/bin/docker ps"));
    lab.lab.start_docker("node1").await.unwrap();
    lab.lab.start_docker("node1").await.unwrap();
    assert_eq!(docker("node1", "ps -q --no-trunc"), id);
    lab.lab
        .stop_docker("node1", StopMode::Graceful)
        .await
        .unwrap();
    lab.lab.start_docker("node1").await.unwrap();

    // Restarts the whole host.
    lab.lab.kill("node1").await.unwrap();
    let cgroup_count = || {
        std::fs::read_dir("/sys/fs/cgroup")
            .unwrap()
            .flatten()
            .filter(|hierarchy| hierarchy.path().join(&cgroup).exists())
            .count()
    };
    assert_eq!(cgroup_count(), 0);
    lab.lab.start("node1").await.unwrap();
    assert_eq!(docker("node1", "ps -q --no-trunc"), id);
    lab.lab.down().await.unwrap();
    assert_eq!(cgroup_count(), 0);
}
