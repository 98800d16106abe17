//! Creates and controls a lab.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output};

use arpanet_core::{Error, ErrorKind, Result};
use arpanet_netlink::Namespace;
use arpanet_util::process::ProcessIdentity;
use serde::{Deserialize, Serialize};

use crate::config::{IpFamily, LabConfig};
use crate::docker;
use crate::error::file_error;
use crate::host;
use crate::nat::Nat;
use crate::process::{self, StopMode};
use crate::state::{HostState, LabState};
use crate::switch;

/// Maximum number of hosts, with the addresses 192.168.8.120 to 192.168.8.254.
const MAX_HOSTS: u8 = 135;

/// A transport protocol that can be blocked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

/// Current state of a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HostStatus {
    /// The host's name, `nodeN`.
    pub name: String,
    /// The host's IPv4 address on the underlay. An IPv6-only host does not use it.
    pub ip: Ipv4Addr,
    /// The host's IPv6 address on the underlay, if it has one.
    #[serde(default)]
    pub ipv6: Option<Ipv6Addr>,
    /// The host's address families.
    #[serde(default)]
    pub family: IpFamily,
    /// The NAT in front of the host.
    #[serde(default)]
    pub nat: Nat,
    /// Whether the host runs.
    pub running: bool,
    /// Whether the host is disconnected from all others.
    pub unplugged: bool,
    /// Hosts that this one cannot reach because of a cut between the two.
    pub cut_from: Vec<String>,
    /// Protocols that the host can neither send nor receive.
    pub blocked: Vec<Protocol>,
}

/// A running lab. It continues after this value is dropped, and after this process has exited.
#[derive(Debug, Clone)]
pub struct Lab {
    config: LabConfig,
}

impl Lab {
    /// Creates and starts a lab. If it fails, everything is removed.
    ///
    /// # Errors
    /// - [`ErrorKind::AlreadyExists`] if the directory exists.
    /// - [`ErrorKind::InvalidInput`] if the number of hosts is not between 1 and 135.
    /// - [`ErrorKind::Internal`] if the kernel does not support or permit it.
    pub async fn up(config: LabConfig, hosts: u8) -> Result<Self> {
        if !(1..=MAX_HOSTS).contains(&hosts) {
            return Err(Error::new(
                ErrorKind::InvalidInput,
                format!("a lab has 1 to {MAX_HOSTS} hosts"),
            ));
        }
        if config.directory.exists() {
            return Err(Error::new(
                ErrorKind::AlreadyExists,
                format!("there is already a lab in {}", config.directory.display()),
            )
            .with_hint("remove it with lab down"));
        }
        std::fs::create_dir_all(&config.directory)
            .map_err(file_error("create", &config.directory))?;
        let lab = Self { config };
        match lab.start_hosts(hosts).await {
            Ok(()) => Ok(lab),
            Err(error) => {
                if let Err(error) = lab.down().await {
                    tracing::warn!(%error, "cannot remove an incomplete lab");
                }
                Err(error)
            }
        }
    }

    /// Opens the lab in the configured directory.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if there is none.
    pub fn open(config: LabConfig) -> Result<Self> {
        LabState::read(&config.directory)?;
        Ok(Self { config })
    }

    async fn start_hosts(&self, hosts: u8) -> Result<()> {
        let switch = host::start_supervisor(host::supervisor_command(&self.config, "switch"))?;
        let mut state = LabState {
            docker_variant: self.config.docker_variant.clone(),
            host_docker_variants: self.config.host_docker_variants.clone(),
            switch: Some(switch),
            docker: self.config.docker,
            ..LabState::default()
        };
        state.write(&self.config.directory)?;
        switch::configure(&self.switch(&state)?).await?;
        for number in 1..=hosts {
            let name = format!("node{number}");
            let ip = Ipv4Addr::new(192, 168, 8, 119 + number);
            state.hosts.insert(
                name.clone(),
                HostState {
                    nat: Nat::None,
                    ip,
                    family: self.config.family,
                    init: None,
                    unplugged: false,
                    blocked: Default::default(),
                },
            );
            self.power_on(&mut state, &name).await?;
            self.start_services(&name).await?;
        }
        if self.config.docker {
            for host in state.hosts.values() {
                docker::import_image(host.init.as_ref().ok_or_else(|| powered_off("a host"))?)?;
            }
        }
        Ok(())
    }

    /// Starts a host's Docker engine, and waits until it responds. Does nothing if it runs.
    ///
    /// # Errors
    /// - [`ErrorKind::NotFound`] if the host does not exist.
    /// - [`ErrorKind::Unavailable`] if the host is powered off, or with the reason if the engine does not start.
    pub async fn start_docker(&self, name: &str) -> Result<()> {
        let init = self.init_process(name)?;
        if docker::engine_process(&init).is_some() {
            return Ok(());
        }
        let state = self.state()?;
        let variant = state.host_docker_variants.get(name);
        let variant = variant.unwrap_or(&state.docker_variant);
        let arguments = variant.command_line(&self.cgroup_name(name), Path::new("/var/lib/docker"));
        let log_path = self.config.directory.join(name).join("docker.log");
        let mut command = self.command(name, 0, &arguments)?;
        // In a separate process group, signals of this process's terminal do not reach the engine.
        docker::start_engine(command.process_group(0), &init, &log_path).await?;
        Ok(())
    }

    /// Stops a host's Docker engine, but not its containers, which the engine may stop itself. Does nothing if it does not run.
    ///
    /// # Errors
    /// - [`ErrorKind::NotFound`] if the host does not exist.
    /// - [`ErrorKind::Unavailable`] if the host is powered off.
    /// - [`ErrorKind::Timeout`] if the engine does not exit.
    pub async fn stop_docker(&self, name: &str, mode: StopMode) -> Result<()> {
        match docker::engine_process(&self.init_process(name)?) {
            Some(engine) => process::stop(&engine, mode).await,
            None => Ok(()),
        }
    }

    fn cgroup_name(&self, name: &str) -> String {
        docker::cgroup_name(&self.config.directory, name)
    }

    async fn power_on(&self, state: &mut LabState, name: &str) -> Result<()> {
        let disk = self.config.directory.join(name);
        host::create_disk_dirs(&disk)?;
        let mut command = host::supervisor_command(&self.config, "host");
        command.arg(name).arg(&disk);
        let init = host::start_supervisor(command)?;
        host_mut(state, name)?.init = Some(init.clone());
        // Saved before anything else can fail, so that `down` finds the process.
        state.write(&self.config.directory)?;
        let switch = self.switch(state)?;
        switch::connect_host(
            &switch,
            name,
            state.host(name)?,
            &switch::namespace_of(&init)?,
        )
        .await?;
        if state.host(name)?.nat != Nat::None {
            self.apply_nat(name, state.host(name)?)?;
        }
        switch::apply_rules(&switch, state).await
    }

    /// Starts the Docker engine of a host if the lab has Docker.
    ///
    /// # Errors
    /// Same as [`start_docker`](Self::start_docker).
    pub async fn start_services(&self, name: &str) -> Result<()> {
        if self.state()?.docker {
            self.start_docker(name).await?;
        }
        Ok(())
    }

    fn switch(&self, state: &LabState) -> Result<Namespace> {
        let missing = || {
            Error::new(ErrorKind::Unavailable, "the lab's switch does not run")
                .with_hint("remove the lab with lab down")
        };
        let process = state.switch.as_ref().filter(|switch| switch.is_alive());
        switch::namespace_of(process.ok_or_else(missing)?)
    }

    fn state(&self) -> Result<LabState> {
        LabState::read(&self.config.directory)
    }

    fn init_process(&self, name: &str) -> Result<ProcessIdentity> {
        let init = self.state()?.host(name)?.running_init().cloned();
        init.ok_or_else(|| powered_off(name))
    }

    /// Opens the network namespace of a host.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the host does not exist, [`ErrorKind::Unavailable`] if it is powered off.
    pub fn namespace(&self, name: &str) -> Result<Namespace> {
        switch::namespace_of(&self.init_process(name)?)
    }

    /// Returns the path at which this process reaches a file of a host, until the host is powered off.
    ///
    /// # Errors
    /// Same as [`namespace`](Self::namespace).
    pub fn host_path(&self, name: &str, path: &Path) -> Result<PathBuf> {
        let root = format!("/proc/{}/root", self.init_process(name)?.pid);
        Ok(Path::new(&root).join(path.strip_prefix("/").unwrap_or(path)))
    }

    /// Opens the network namespace of the switch, which forwards all packets between hosts.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] if the process of the switch was killed.
    pub fn switch_namespace(&self) -> Result<Namespace> {
        self.switch(&self.state()?)
    }

    /// Prepares a command that runs on a host, as the user with this id.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the host does not exist, [`ErrorKind::Unavailable`] if it is powered off.
    pub fn command(
        &self,
        name: &str,
        user: u32,
        argv: &[impl AsRef<std::ffi::OsStr>],
    ) -> Result<Command> {
        let mut command = host::supervisor_command(&self.config, "exec");
        command
            .arg(self.init_process(name)?.pid.to_string())
            .arg(user.to_string())
            .args(argv);
        if user == 0 {
            // Hosts share the home directories of the machine, and nodes write Docker contexts.
            command.env("DOCKER_CONFIG", "/var/lib/docker-config");
        }
        Ok(command)
    }

    /// Runs a command on a host as root. It uses the standard streams of this process.
    ///
    /// # Errors
    /// Same as [`command`](Self::command). The exit code of the command is in the status. It is 127 if the command does not exist.
    pub fn exec(&self, name: &str, argv: &[impl AsRef<std::ffi::OsStr>]) -> Result<ExitStatus> {
        self.command(name, 0, argv)?.status().map_err(start_error)
    }

    /// Runs a command on a host as root, and returns its output.
    ///
    /// # Errors
    /// Same as [`exec`](Self::exec).
    pub fn output(&self, name: &str, argv: &[impl AsRef<std::ffi::OsStr>]) -> Result<Output> {
        self.command(name, 0, argv)?.output().map_err(start_error)
    }

    async fn update(&self, change: impl FnOnce(&mut LabState) -> Result<()>) -> Result<()> {
        let mut state = self.state()?;
        change(&mut state)?;
        state.write(&self.config.directory)?;
        switch::apply_rules(&self.switch(&state)?, &state).await
    }

    /// Disconnects a host from all others, or drops all packets between two hosts. Can be repeated.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if a host does not exist.
    pub async fn cut(&self, name: &str, from: Option<&str>) -> Result<()> {
        self.update(|state| {
            state.host(name)?;
            match from {
                Some(other) => {
                    state.host(other)?;
                    state.cuts.insert(ordered_pair(name, other));
                }
                None => host_mut(state, name)?.unplugged = true,
            }
            Ok(())
        })
        .await
    }

    /// Reverts all cuts and blocks of a host, or of all hosts. Can be repeated.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the host does not exist.
    pub async fn heal(&self, name: Option<&str>) -> Result<()> {
        self.update(|state| {
            if let Some(name) = name {
                state.host(name)?;
            }
            let is_affected = |other: &str| name.is_none_or(|name| name == other);
            state
                .cuts
                .retain(|(a, b)| !is_affected(a) && !is_affected(b));
            for (_, host) in state
                .hosts
                .iter_mut()
                .filter(|(other, _)| is_affected(other))
            {
                host.unplugged = false;
                host.blocked.clear();
            }
            Ok(())
        })
        .await
    }

    /// Drops all packets of a protocol from and to a host. Can be repeated.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the host does not exist.
    pub async fn block(&self, name: &str, protocol: Protocol) -> Result<()> {
        self.update(|state| {
            host_mut(state, name)?.blocked.insert(protocol);
            Ok(())
        })
        .await
    }

    /// Powers a host off: kills all its processes, but keeps its disk. Can be repeated.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the host does not exist.
    pub async fn kill(&self, name: &str) -> Result<()> {
        let mut state = self.state()?;
        let host = host_mut(&mut state, name)?;
        if let Some(init) = host.init.take() {
            process::stop(&init, StopMode::Kill).await?;
            docker::remove_cgroup(&self.cgroup_name(name));
            self.switch(&state)?.netlink()?.delete_link(name).await?;
            state.write(&self.config.directory)?;
        }
        Ok(())
    }

    /// Powers a host on again, with its previous disk. If the lab has Docker, this starts the engine, but no other program. Can be repeated.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the host does not exist.
    pub async fn start(&self, name: &str) -> Result<()> {
        self.start_without_services(name).await?;
        self.start_services(name).await
    }

    /// Like [`start`](Self::start), but starts no program.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the host does not exist.
    pub async fn start_without_services(&self, name: &str) -> Result<()> {
        let mut state = self.state()?;
        if state.host(name)?.running_init().is_some() {
            return Ok(());
        }
        self.power_on(&mut state, name).await
    }

    /// Changes a host's address on the underlay. Its IPv6 address follows: 192.168.9.7 corresponds to 2001:db8:9::7.
    /// If the host is powered off, the change applies at its next start.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the host does not exist, [`ErrorKind::Conflict`] if another host has the address.
    pub async fn readdress(&self, name: &str, ip: Ipv4Addr) -> Result<()> {
        let state = self.state()?;
        if let Some((other, _)) = state
            .hosts
            .iter()
            .find(|(other, host)| host.ip == ip && *other != name)
        {
            return Err(Error::new(
                ErrorKind::Conflict,
                format!("{ip} is the address of {other}"),
            ));
        }
        self.change_addresses(name, |host| host.ip = ip).await
    }

    /// Changes a host's address families. Addresses that the host keeps work without interruption. Can be repeated.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the host does not exist, or if it needs IPv6 and the kernel has none.
    pub async fn set_family(&self, name: &str, family: IpFamily) -> Result<()> {
        self.change_addresses(name, |host| host.family = family)
            .await
    }

    /// Puts a host behind NAT, or gives it a public address again. This ends its connections. Can be repeated.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the host does not exist, [`ErrorKind::Unavailable`] without the program `nft`.
    pub async fn set_nat(&self, name: &str, nat: Nat) -> Result<()> {
        self.change_addresses(name, |host| host.nat = nat).await
    }

    fn apply_nat(&self, name: &str, host: &HostState) -> Result<()> {
        let output = self.output(name, &["nft", &host.nat.rules(host.ip)])?;
        if !output.status.success() {
            let message = format!(
                "could not set the NAT of {name}: {}",
                String::from_utf8_lossy(&output.stderr).trim()
            );
            return Err(Error::new(ErrorKind::Unavailable, message)
                .with_hint("install the package nftables"));
        }
        self.namespace(name)?.delete_connections(|_| true)
    }

    async fn change_addresses(
        &self,
        name: &str,
        change: impl FnOnce(&mut HostState),
    ) -> Result<()> {
        let mut state = self.state()?;
        let switch = self.switch(&state)?;
        let host = host_mut(&mut state, name)?;
        let old = host.clone();
        change(host);
        if let Some(init) = host.running_init() {
            if [old.nat, host.nat] != [Nat::None; 2] && (old.nat, old.ip) != (host.nat, host.ip) {
                self.apply_nat(name, host)?;
            }
            switch::readdress(&switch, name, &old, host, &switch::namespace_of(init)?).await?;
        }
        state.write(&self.config.directory)?;
        switch::apply_rules(&switch, &state).await
    }

    /// Returns the state of all hosts, sorted by name.
    ///
    /// # Errors
    /// [`ErrorKind::NotFound`] if the lab was removed.
    pub fn status(&self) -> Result<Vec<HostStatus>> {
        let state = self.state()?;
        let status = |(name, host): (&String, &HostState)| HostStatus {
            name: name.clone(),
            ip: host.ip,
            ipv6: host.ipv6(),
            family: host.family,
            nat: host.nat,
            running: host.running_init().is_some(),
            unplugged: host.unplugged,
            cut_from: state
                .cuts
                .iter()
                .filter_map(|(a, b)| match (a == name, b == name) {
                    (true, _) => Some(b.clone()),
                    (_, true) => Some(a.clone()),
                    _ => None,
                })
                .collect(),
            blocked: host.blocked.iter().copied().collect(),
        };
        Ok(state.hosts.iter().map(status).collect())
    }

    /// Stops all processes of the lab and removes its files. Can be repeated.
    ///
    /// # Errors
    /// [`ErrorKind::Timeout`] if a process cannot be killed. All others are killed nevertheless.
    pub async fn down(&self) -> Result<()> {
        let mut result = Ok(());
        match self.state() {
            Ok(state) => {
                let hosts = state.hosts.values().filter_map(|host| host.init.as_ref());
                for process in hosts.chain(&state.switch) {
                    result = result.and(process::stop(process, StopMode::Kill).await);
                }
                for name in state.hosts.keys().filter(|_| state.docker) {
                    docker::remove_cgroup(&self.cgroup_name(name));
                }
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        result?;
        match std::fs::remove_dir_all(&self.config.directory) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            result => result.map_err(file_error("remove", &self.config.directory)),
        }
    }
}

fn powered_off(name: &str) -> Error {
    Error::new(ErrorKind::Unavailable, format!("{name} is powered off"))
        .with_hint(format!("start it with lab start {name}"))
}

fn start_error(source: std::io::Error) -> Error {
    Error::new(ErrorKind::Internal, "cannot start the command").with_source(source)
}

fn ordered_pair(a: &str, b: &str) -> (String, String) {
    if a <= b {
        (a.to_owned(), b.to_owned())
    } else {
        (b.to_owned(), a.to_owned())
    }
}

fn host_mut<'a>(state: &'a mut LabState, name: &str) -> Result<&'a mut HostState> {
    state.host(name)?;
    state
        .hosts
        .get_mut(name)
        .ok_or_else(|| Error::new(ErrorKind::NotFound, format!("the lab has no host {name}")))
}
