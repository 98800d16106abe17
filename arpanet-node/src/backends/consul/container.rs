//! Runs Consul in a container of the official image.
//!
//! Docker starts a container without a network. Consul is then started in all of its namespaces, but in the network namespace of
//! the router. So it listens on 10.253.A.B and has the same packet filter as a process of the host.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use arpanet_consul::agent::allow_rejoin;
use arpanet_core::{Error, ErrorKind, Result};
use arpanet_docker::{SidecarConfig, SidecarContainer};
use arpanet_netlink::Namespace;
use nix::sched::{CloneFlags, setns, unshare};
use rustix::thread::{CapabilitySet, CapabilitySets};

use crate::config::HostConfig;

pub(crate) const DEFAULT_IMAGE: &str = "hashicorp/consul:1.22";

/// The name of the container and of its volume.
pub const CONTAINER_NAME: &str = "arpanet2-consul";

/// `PATH` in the container.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The namespaces of the container that Consul enters.
const NAMESPACES: [(&str, CloneFlags); 5] = [
    ("cgroup", CloneFlags::CLONE_NEWCGROUP),
    ("ipc", CloneFlags::CLONE_NEWIPC),
    ("uts", CloneFlags::CLONE_NEWUTS),
    // Applies to child processes only.
    ("pid", CloneFlags::CLONE_NEWPID),
    // Must be last, because it changes the paths of files.
    ("mnt", CloneFlags::CLONE_NEWNS),
];

/// The container of Consul on this host.
#[derive(Debug)]
pub(crate) struct ConsulContainer {
    sidecar: SidecarContainer,
    directory: PathBuf,
}

impl ConsulContainer {
    /// Does not contact the Docker engine yet.
    ///
    /// # Errors
    /// [`InvalidInput`](ErrorKind::InvalidInput) for an invalid image name.
    pub(crate) fn new(config: &HostConfig, image: &str) -> Result<Self> {
        let directory = config.paths().consul_dir();
        let mut sidecar = SidecarConfig::new(CONTAINER_NAME.parse()?, image)
            .mount(&directory)
            .volume(CONTAINER_NAME, directory.join("data"));
        let files = [
            &config.consul_ca,
            &config.consul_certificate,
            &config.consul_key,
            &config.consul_token_file,
        ];
        for file in files.into_iter().flatten() {
            sidecar = sidecar.mount(file);
        }
        Ok(Self {
            sidecar: SidecarContainer::new(&config.docker_config(), sidecar)?,
            directory,
        })
    }

    /// Pulls the image if it is missing.
    pub(crate) async fn prepare(&self) -> Result<()> {
        self.sidecar.pull_image().await.map_err(|error| {
            let hint = error.hint().unwrap_or("check the Docker engine");
            let hint = format!(
                "{hint}; or install consul on this host, and set its path in config.toml: consul = \"/PATH\""
            );
            Error::new(error.kind(), "could not pull the image of Consul")
                .with_source(error)
                .with_hint(hint)
        })
    }

    /// Starts a command in the container and in the network namespace of the router.
    pub(super) fn spawn(&self, router: &Path, command: &mut Command) -> io::Result<Child> {
        let start = async {
            if !self.directory.join("data").exists() {
                // The container and its volume belong to an earlier node.
                self.sidecar.remove().await?;
            }
            let marker = marker_file(&self.directory);
            std::fs::write(&marker, CONTAINER_NAME).map_err(|source| {
                let message = format!("could not write {}", marker.display());
                Error::new(ErrorKind::Internal, message).with_source(source)
            })?;
            self.sidecar.start().await
        };
        let start = || tokio::runtime::Handle::current().block_on(start);
        let pid = tokio::task::block_in_place(start).map_err(io::Error::other)?;
        let namespaces = open_namespaces(pid)?;
        let router = Namespace::open(router).map_err(io::Error::other)?;
        command.env_clear().env("PATH", PATH).current_dir("/");
        router
            .run(|| {
                enter_namespaces(&namespaces)?;
                // The volume with the data is mounted only here.
                allow_rejoin(&self.directory)?;
                drop_capabilities()?;
                command.spawn()
            })
            .map_err(io::Error::other)?
    }
}

/// Exists while the container can exist.
fn marker_file(directory: &Path) -> PathBuf {
    directory.join("container")
}

/// The socket of Consul's API. It has the same path on the host and in the container.
#[must_use]
pub fn container_socket(config: &HostConfig) -> PathBuf {
    config.paths().consul_dir().join("consul.sock")
}

/// Whether Consul runs, or ran, in a container on this host.
#[must_use]
pub fn exists(config: &HostConfig) -> bool {
    marker_file(&config.paths().consul_dir()).exists()
}

/// Stops the container if it exists. Its data remains. Consul itself must have ended.
///
/// # Errors
/// [`Unavailable`](ErrorKind::Unavailable) if the Docker engine is not running.
pub async fn stop_container(config: &HostConfig) -> Result<()> {
    if !exists(config) {
        return Ok(());
    }
    let container = ConsulContainer::new(config, DEFAULT_IMAGE)?;
    container.sidecar.stop().await
}

/// Removes the container and its data if it exists. The image remains.
///
/// # Errors
/// [`Unavailable`](ErrorKind::Unavailable) if the Docker engine is not running.
pub(crate) async fn remove_container(config: &HostConfig) -> Result<()> {
    if !exists(config) {
        return Ok(());
    }
    let container = ConsulContainer::new(config, DEFAULT_IMAGE)?;
    container.sidecar.remove().await.map_err(|error| {
        Error::new(error.kind(), "could not remove the container of Consul")
            .with_hint("start the Docker engine and try again")
            .with_source(error)
    })
}

fn open_namespaces(pid: i32) -> io::Result<Vec<(File, CloneFlags)>> {
    let mut namespaces = Vec::new();
    for (name, kind) in NAMESPACES {
        match File::open(format!("/proc/{pid}/ns/{name}")) {
            Ok(file) => namespaces.push((file, kind)),
            // Old kernels have no cgroup namespaces.
            Err(error) if error.kind() == io::ErrorKind::NotFound && name == "cgroup" => {}
            Err(error) => return Err(error),
        }
    }
    Ok(namespaces)
}

/// Moves the current thread into the namespaces. It must not be used for anything else later.
fn enter_namespaces(namespaces: &[(File, CloneFlags)]) -> io::Result<()> {
    // Threads usually share their root directory, which prevents a change of the mount namespace.
    unshare(CloneFlags::CLONE_FS)?;
    for (namespace, kind) in namespaces {
        setns(namespace.as_fd(), *kind)?;
    }
    Ok(())
}

/// Drops all capabilities of the current thread and its child processes. They remain root by name.
fn drop_capabilities() -> io::Result<()> {
    for capability in CapabilitySet::all().iter() {
        match rustix::thread::remove_capability_from_bounding_set(capability) {
            // The kernel does not know this capability.
            Err(rustix::io::Errno::INVAL) => {}
            result => result?,
        }
    }
    let none = CapabilitySets {
        effective: CapabilitySet::empty(),
        permitted: CapabilitySet::empty(),
        inheritable: CapabilitySet::empty(),
    };
    rustix::thread::set_capabilities(None, none)?;
    rustix::thread::set_no_new_privs(true)?;
    Ok(())
}
