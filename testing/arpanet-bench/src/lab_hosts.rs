//! Runs commands on the hosts of a lab.

use std::fs;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use arpanet_lab::Lab;
use arpanet_netlink::Namespace;
use ipnet::{IpNet, Ipv4Net};
use tokio::runtime::Handle;

use crate::failure::{Failure, Outcome};
use crate::traffic::TrafficPath;

pub(crate) const HOST_COUNT: u8 = 3;
/// Debian's Docker client.
pub(crate) const DOCKER: &str = "/usr/bin/docker";
/// Time limit of each command, in seconds.
const COMMAND_TIMEOUT: &str = "180";
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The hosts of a lab, numbered from 1.
///
/// All methods block. They must not run in the threads of the async runtime.
#[derive(Debug)]
pub(crate) struct LabHosts {
    pub(crate) lab: Lab,
    pub(crate) count: u8,
    /// The directory with the logs of each host.
    pub(crate) directory: PathBuf,
    /// The program `arpanet2`.
    pub(crate) arpanet2: PathBuf,
    pub(crate) runtime: Handle,
    /// Whether each host has a Docker engine.
    pub(crate) has_docker: bool,
}

impl LabHosts {
    /// Returns the underlay address of a host.
    pub(crate) const fn ip(host: u8) -> Ipv4Addr {
        Ipv4Addr::new(192, 168, 8, 119 + host)
    }

    pub(crate) const fn numbers(&self) -> RangeInclusive<u8> {
        1..=self.count
    }

    /// Runs a command, and returns its output.
    pub(crate) fn run(&self, host: u8, args: &[&str]) -> Outcome<String> {
        let name = format!("node{host}");
        let timeout = ["timeout", "-k", "1", COMMAND_TIMEOUT];
        let output = self.lab.output(&name, &[&timeout, args].concat())?;
        if output.status.success() {
            let text = String::from_utf8_lossy(&output.stdout);
            return Ok(text.trim_end().to_owned());
        }
        let error = String::from_utf8_lossy(&output.stderr);
        let error = error.trim_end().trim_start_matches("error: ");
        let command = args[..args.len().min(3)].join(" ");
        Err(Failure::new(format!("{command} on {name}: {error}")))
    }

    pub(crate) fn shell(&self, host: u8, script: &str) -> Outcome<String> {
        self.run(host, &["sh", "-c", script])
    }

    /// Runs `arpanet2`. Single spaces separate its arguments.
    pub(crate) fn arpanet2(&self, host: u8, line: &str) -> Outcome<String> {
        let program = self.arpanet2.to_string_lossy();
        let args: Vec<_> = [&*program].into_iter().chain(line.split(' ')).collect();
        self.run(host, &args)
    }

    /// Runs the Docker client. Single spaces separate its arguments.
    pub(crate) fn docker(&self, host: u8, line: &str) -> Outcome<String> {
        let args: Vec<_> = [DOCKER].into_iter().chain(line.split(' ')).collect();
        self.run(host, &args)
    }

    /// Runs a script on each host.
    pub(crate) fn shell_on_all(&self, script: &str) -> Outcome<()> {
        self.numbers()
            .try_for_each(|host| self.shell(host, script).map(drop))
    }

    /// Returns the first line of `PROGRAM --version`, without a prefix.
    pub(crate) fn version(&self, program: &Path, prefix: &str) -> Outcome<String> {
        let output = self.run(1, &[&program.to_string_lossy(), "--version"])?;
        let line = output.lines().next().unwrap_or_default();
        Ok(line.trim_start_matches(prefix).to_owned())
    }

    /// Returns when a container of the first host started, in seconds since 1970.
    pub(crate) fn container_start_time(&self, name: &str) -> Outcome<f64> {
        let date = self.docker(1, &format!("inspect -f {{{{.State.StartedAt}}}} {name}"))?;
        Ok(self.run(1, &["date", "-d", &date, "+%s.%N"])?.parse()?)
    }

    pub(crate) fn namespace(&self, host: u8) -> Outcome<Namespace> {
        Ok(self.lab.namespace(&format!("node{host}"))?)
    }

    /// Returns the path from the first to the second host. `server_ip` is an address of the second host.
    pub(crate) fn path_between_hosts(&self, server_ip: Ipv4Addr) -> Outcome<TrafficPath> {
        Ok(TrafficPath {
            client: self.namespace(1)?,
            server: self.namespace(2)?,
            server_ip,
        })
    }

    /// Returns the path between two containers, to the server's address in a network.
    pub(crate) fn path_between_containers(
        &self,
        client: Namespace,
        server: Namespace,
        net: Ipv4Net,
    ) -> Outcome<TrafficPath> {
        let addresses = async { server.netlink()?.addresses().await };
        let addresses = self.runtime.block_on(addresses)?;
        let server_ip = addresses.iter().find_map(|it| match it.address {
            IpNet::V4(address) if net.contains(&address.addr()) => Some(address.addr()),
            _ => None,
        });
        let message = || Failure::new(format!("the container has no address in {net}"));
        Ok(TrafficPath {
            client,
            server_ip: server_ip.ok_or_else(message)?,
            server,
        })
    }

    /// Returns the processes of a host as directories in `/proc`. `commands` are the beginnings of their command lines, without the
    /// directory of the program.
    pub(crate) fn processes(&self, host: u8, commands: &[&str]) -> Outcome<Vec<PathBuf>> {
        let namespace = self.run(host, &["readlink", "/proc/self/ns/net"])?;
        let mut processes = processes_in_namespace(&namespace)?;
        processes.retain(|process| {
            let line = command_line(process);
            commands.iter().any(|command| line.starts_with(command))
        });
        Ok(processes)
    }

    /// Returns the resident and the private memory of processes on the first host, in MiB. See [`processes`](Self::processes).
    pub(crate) fn memory(&self, commands: &[&str]) -> Outcome<[f64; 2]> {
        let processes = self.processes(1, commands)?;
        if processes.is_empty() {
            let names = commands.join(", ");
            return Err(Failure::new(format!("{names} is not running")));
        }
        let mut totals = [0.0; 2];
        for process in processes {
            let status = fs::read_to_string(process.join("status"))?;
            for (total, field) in totals.iter_mut().zip(["VmRSS:", "RssAnon:"]) {
                let line = status.lines().find_map(|line| line.strip_prefix(field));
                let kib = line.unwrap_or_default().trim().trim_end_matches(" kB");
                *total += kib.parse::<f64>()? / 1024.0;
            }
        }
        Ok(totals)
    }

    /// Disconnects the last host from all others.
    pub(crate) fn disconnect_last(&self) -> Outcome<()> {
        let host = format!("node{HOST_COUNT}");
        Ok(self.runtime.block_on(self.lab.cut(&host, None))?)
    }

    /// Connects all hosts again.
    pub(crate) fn reconnect(&self) -> Outcome<()> {
        Ok(self.runtime.block_on(self.lab.heal(None))?)
    }

    /// Sets the UDP segmentation offload of the links between the first two hosts to `on` or `off`.
    pub(crate) fn set_udp_segmentation(&self, state: &str) -> Outcome<()> {
        for host in [1, 2] {
            let args = ["ethtool", "-K", "eth0", "tx-udp-segmentation", state];
            self.run(host, &args)?;
        }
        Ok(())
    }
}

/// Opens a network namespace by the target of the link `/proc/self/ns/net` inside it.
pub(crate) fn open_namespace(link_target: &str) -> Outcome<Namespace> {
    let processes = processes_in_namespace(link_target)?;
    let process = processes.first();
    let process = process.ok_or_else(|| Failure::new(format!("{link_target} has no process")))?;
    Ok(Namespace::open(process.join("ns/net"))?)
}

fn processes_in_namespace(link_target: &str) -> Outcome<Vec<PathBuf>> {
    let processes = fs::read_dir("/proc")?.flatten().map(|entry| entry.path());
    let is_inside = |process: &PathBuf| {
        let link = fs::read_link(process.join("ns/net"));
        link.is_ok_and(|link| link.as_os_str() == link_target)
    };
    Ok(processes.filter(is_inside).collect())
}

/// Returns the arguments of a process, separated by spaces, and without the directory of the program.
fn command_line(process: &Path) -> String {
    let line = fs::read(process.join("cmdline")).unwrap_or_default();
    let line = String::from_utf8_lossy(&line).replace('\0', " ");
    let (program, args) = line.split_once(' ').unwrap_or_default();
    let name = program.rsplit('/').next().unwrap_or_default();
    format!("{name} {args}")
}

/// Returns the processor time of a process and of the programs that it has run, given its directory in `/proc`.
pub(crate) fn processor_seconds(process: &Path) -> Outcome<f64> {
    const TICKS_PER_SECOND: f64 = 100.0;
    let status = fs::read_to_string(process.join("stat"))?;
    let (_, fields) = status.rsplit_once(')').unwrap_or_default();
    // `utime`, `stime`, `cutime` and `cstime`; see proc_pid_stat(5).
    let ticks = fields
        .split_whitespace()
        .skip(11)
        .take(4)
        .map(str::parse::<f64>);
    Ok(ticks.sum::<Result<f64, _>>()? / TICKS_PER_SECOND)
}

/// Repeats an action until it succeeds. Returns its last error after the time limit.
pub(crate) fn retry<T>(timeout: Duration, mut action: impl FnMut() -> Outcome<T>) -> Outcome<T> {
    let started = Instant::now();
    loop {
        match action() {
            Err(_) if started.elapsed() < timeout => thread::park_timeout(POLL_INTERVAL),
            result => return result,
        }
    }
}

/// Returns the duration of an action in milliseconds.
pub(crate) fn time<T>(action: impl FnOnce() -> Outcome<T>) -> Outcome<f64> {
    let started = Instant::now();
    action().map(|_| started.elapsed().as_secs_f64() * 1e3)
}
