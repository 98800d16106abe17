//! DNS servers, addresses, programs and ports of this host.

pub(crate) mod resolv_conf;
pub(crate) mod resources;
pub(crate) mod underlay_addresses;

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use arpanet_core::{Error, ErrorKind, Result};
use arpanet_netlink::{TransportProtocol, process_using_port};
use arpanet_util::dual_stack;

use crate::host::resolv_conf::ResolvConf;
pub use crate::host::underlay_addresses::{is_underlay_address, underlay_addresses};

/// Returns the DNS servers in `/etc/resolv.conf`, and those behind a local one such as the stub of systemd-resolved.
#[must_use]
pub fn host_resolvers() -> Vec<IpAddr> {
    ResolvConf::of_host().servers_with_upstreams()
}

/// Returns the path of this program, to run its other commands.
///
/// # Errors
/// [`ErrorKind::Internal`] if `/proc` is not mounted.
pub fn current_program() -> Result<PathBuf> {
    // After an upgrade, the kernel marks the path of the replaced file.
    let replacement = |path: PathBuf| match path
        .to_str()
        .and_then(|path| path.strip_suffix(" (deleted)"))
    {
        Some(path) => path.into(),
        None => path,
    };
    std::env::current_exe().map(replacement).map_err(|source| {
        let message = "could not find the path of this program";
        Error::new(ErrorKind::Internal, message).with_source(source)
    })
}

/// Finds the program consul: the configured one, or the one in `PATH`.
///
/// # Errors
/// [`ErrorKind::NotFound`]
pub fn find_consul(configured: Option<&Path>) -> Result<PathBuf> {
    let not_found = |message: String| {
        Error::new(ErrorKind::NotFound, message).with_hint(
            "install consul 1.8 or later, or set its path in config.toml: consul = \"/PATH\"",
        )
    };
    match configured {
        Some(path) if path.is_file() => Ok(path.to_owned()),
        Some(path) => Err(not_found(format!("{} does not exist", path.display()))),
        None => find_in_path("consul").ok_or_else(|| not_found("consul is not in PATH".to_owned())),
    }
}

/// Finds the program weaver: the configured one, or the one in `PATH`. Returns `None` if neither exists.
///
/// # Errors
/// [`ErrorKind::NotFound`] if the configured one does not exist.
pub fn find_weaver(configured: Option<&Path>) -> Result<Option<PathBuf>> {
    match configured {
        Some(path) if path.is_file() => Ok(Some(path.to_owned())),
        Some(path) => {
            let message = format!("{} does not exist", path.display());
            Err(Error::new(ErrorKind::NotFound, message)
                .with_hint("set the path of weaver in config.toml: weaver = \"/PATH\""))
        }
        None => Ok(find_in_path("weaver")),
    }
}

/// Finds a program in `PATH`.
#[must_use]
pub fn find_in_path(name: &str) -> Option<PathBuf> {
    let search_path = std::env::var_os("PATH")?;
    let mut candidates = std::env::split_paths(&search_path).map(|directory| directory.join(name));
    candidates.find(|program| program.is_file())
}

/// Fails if a process uses the port.
///
/// # Errors
/// [`ErrorKind::Conflict`], with the name of the process.
pub(crate) fn require_free_port(transport: TransportProtocol, port: u16) -> Result<()> {
    // A test is faster than the kernel's list of TCP sockets, which takes milliseconds.
    if transport == TransportProtocol::Tcp
        && dual_stack::bind_tcp(dual_stack::any_address(port)).is_ok()
    {
        return Ok(());
    }
    match process_using_port(transport, port) {
        None => Ok(()),
        Some(process) => {
            let transport = transport.to_string().to_uppercase();
            let message = format!("{transport} port {port} is in use by {process}");
            Err(Error::new(ErrorKind::Conflict, message)
                .with_hint("stop that process, or choose another port with --port"))
        }
    }
}
