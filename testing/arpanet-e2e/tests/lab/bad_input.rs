//! Errors of the operator or of the host: the command explains the cause, suggests a solution, and changes nothing.

mod arguments;
mod host_conflicts;
mod joining;
mod state_files;

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use crate::test_lab::{TestLab, check_error};
use crate::waiting::wait_for;

/// The port of joins and of the tunnel, on all addresses of a host.
const PORT: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::UNSPECIFIED), 51820);

/// Commands that list the resources which a failed command must not change.
const LISTINGS: [&str; 6] = [
    "ip -d link",
    "ip addr",
    "ip route show table all",
    "ip rule",
    "find /var/lib/arpanet2 /run/arpanet2 -not -name peers.json -not -name .tmp* -printf %M:%u:%p\\n",
    "ps -e -o pid=,args= --no-headers",
];

/// Lists the resources of a host, after it has completed its current operations: a running agent writes new files under temporary
/// names, and the kernel checks whether an IPv6 address is unique.
fn list_resources(lab: &TestLab, host: &str) -> [String; 6] {
    let list = || {
        LISTINGS.map(|command| {
            let listing = lab.try_run(host, command).out;
            // The `ps` process lists itself.
            let lines = listing.lines().filter(|line| !line.contains("ps -e"));
            lines.collect::<Vec<_>>().join("\n")
        })
    };
    let mut listings = Default::default();
    wait_for(
        "the end of all changes",
        || {
            listings = list();
            listings.concat()
        },
        |text| !text.contains("/arpanet2/.tmp") && !text.contains(" tentative"),
    );
    listings
}

/// Runs `arpanet2`, which must fail with this exit code and these texts, and change nothing. Returns the elapsed time.
fn expect_rejection(
    lab: &TestLab,
    host: &str,
    line: &str,
    exit_code: i32,
    texts: &[&str],
) -> Duration {
    let before = list_resources(lab, host);
    let started = Instant::now();
    let output = lab.try_arpanet2(host, line);
    let elapsed = started.elapsed();
    check_error(&output, line, exit_code, texts);
    let after = list_resources(lab, host);
    for (command, (after, before)) in LISTINGS.iter().zip(after.iter().zip(&before)) {
        assert_eq!(after, before, "{line}: {command}");
    }
    elapsed
}

/// A `sleep` process on a host that has a socket open.
struct SocketHolder {
    child: Child,
    /// The process id on the host.
    pid: String,
}

impl SocketHolder {
    fn start(lab: &TestLab, host: &str, socket: OwnedFd) -> Self {
        let mut command = lab.hosts.command(host, 0, &["sleep", "600"]).unwrap();
        let child = command
            .stdin(Stdio::from(socket))
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        let find_process = || lab.try_run(host, "pgrep -x sleep").out;
        wait_for("the process", find_process, |pid| !pid.is_empty());
        Self {
            child,
            pid: find_process(),
        }
    }

    /// Returns the process as error messages describe it.
    fn description(&self) -> String {
        format!("sleep (process {})", self.pid)
    }

    fn stop(mut self, lab: &TestLab, host: &str) {
        lab.run(host, &format!("kill {}", self.pid));
        self.child.wait().unwrap();
    }
}
