//! The TUN device of a tunnel.

use std::io;
use std::os::fd::AsFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{SocketAddr, UnixListener};

use arpanet_core::{Error, ErrorKind, Result};
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::net::if_::if_nametoindex;
use tun_rs::{DeviceBuilder, SyncDevice};

use super::UserspaceTunnelConfig;
use super::queue::TunQueue;
use crate::descriptor_store::{self, DescriptorGuard, QUEUES};

/// A TUN device that no other process has open.
pub(super) struct TunDevice {
    /// One or more queues. The kernel assigns each connection to one of them.
    pub(super) queues: Vec<TunQueue>,
    /// Several processes can open a device with multiple queues. The name of this socket prevents that.
    _owner: Option<UnixListener>,
}

/// Creates the device, or opens the one of a previous process. It is persistent, so that its routes and connections survive
/// restarts. The device is up and its queues are non-blocking.
///
/// Prefers the queues in the store, whatever their number, because packets wait in them. Adds the queues to the store.
pub(super) fn open(
    config: &UserspaceTunnelConfig,
    queues: usize,
) -> Result<(TunDevice, Vec<DescriptorGuard>)> {
    let name = &config.device;
    let open = || -> io::Result<_> {
        let device = match adopt(config)? {
            Some(device) => device,
            None => open_or_fall_back(name, config.mtu, queues)?,
        };
        let settings = queue_settings(config, device.queues[0].has_udp_gso)?;
        let descriptors = device.queues.iter().map(AsFd::as_fd);
        let guards = descriptor_store::hold_all(&*config.store, QUEUES, settings, descriptors);
        Ok((device, guards))
    };
    config.namespace.run(open)?.map_err(|error| {
        let kind = match error.raw_os_error() {
            Some(libc::EBUSY | libc::EADDRINUSE) => ErrorKind::Conflict,
            Some(libc::EPERM | libc::EACCES) => ErrorKind::PermissionDenied,
            Some(libc::ENOENT | libc::ENXIO | libc::ENODEV) => ErrorKind::Unsupported,
            _ => ErrorKind::Internal,
        };
        Error::new(kind, format!("can't open the TUN device {name}"))
            .operation("launch")
            .backend("wireguard")
            .with_hint(match kind {
                ErrorKind::Conflict => "another process is using it; is an agent running?",
                ErrorKind::Unsupported => "load the kernel module: modprobe tun",
                _ => "/dev/net/tun and CAP_NET_ADMIN are required",
            })
            .with_source(error)
    })
}

/// Identifies the device in the namespace of the calling thread, and the settings of its queues.
fn queue_settings(config: &UserspaceTunnelConfig, has_udp_gso: bool) -> io::Result<String> {
    let namespace = std::fs::metadata("/proc/thread-self/ns/net")?.ino();
    // No device has the index 0.
    let index = if_nametoindex(config.device.as_str()).unwrap_or(0);
    Ok(format!("{namespace}-{index}-{}-{has_udp_gso}", config.mtu))
}

/// Takes the queues of the previous process from the store, and closes those of another device or MTU.
fn adopt(config: &UserspaceTunnelConfig) -> io::Result<Option<TunDevice>> {
    let store = &*config.store;
    let has_udp_gso = store.contains(&descriptor_store::prefix(
        QUEUES,
        queue_settings(config, true)?,
    ));
    let queues =
        descriptor_store::take_matching(store, QUEUES, queue_settings(config, has_udp_gso)?);
    if queues.is_empty() {
        return Ok(None);
    }
    Ok(Some(TunDevice {
        _owner: Some(lock_device(&config.device)?),
        queues: queues
            .into_iter()
            .map(|queue| TunQueue::new(queue, has_udp_gso))
            .collect(),
    }))
}

fn lock_device(name: &str) -> io::Result<UnixListener> {
    UnixListener::bind_addr(&SocketAddr::from_abstract_name(format!(
        "arpanet2/tun/{name}"
    ))?)
}

fn open_or_fall_back(name: &str, mtu: u16, queues: usize) -> io::Result<TunDevice> {
    let multi_queue = queues > 1;
    match open_queues(name, mtu, multi_queue, queues) {
        // A previous process created the device with one queue, or with several. Keeping it preserves its routes.
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
            open_queues(name, mtu, !multi_queue, 1).map_err(|_| error)
        }
        result => result,
    }
}

fn open_queues(name: &str, mtu: u16, multi_queue: bool, count: usize) -> io::Result<TunDevice> {
    let owner = multi_queue.then(|| lock_device(name)).transpose()?;
    let mut queues = vec![open_queue(name, mtu, multi_queue)?];
    while queues.len() < count {
        let queue = queues[0].try_clone()?;
        set_nonblocking(&queue)?;
        queues.push(queue);
    }
    let queues = queues.iter().map(|queue| {
        Ok(TunQueue::new(
            queue.as_fd().try_clone_to_owned()?,
            queue.udp_gso(),
        ))
    });
    Ok(TunDevice {
        queues: queues.collect::<io::Result<_>>()?,
        _owner: owner,
    })
}

fn open_queue(name: &str, mtu: u16, multi_queue: bool) -> io::Result<SyncDevice> {
    let device = DeviceBuilder::new()
        .name(name)
        .mtu(mtu)
        .offload(true)
        .multi_queue(multi_queue)
        .build_sync()?;
    // This fails in a user namespace. The length then stays 500, which only affects bursts.
    let _ = device.set_tx_queue_len(1000);
    device.persist()?;
    set_nonblocking(&device)?;
    Ok(device)
}

fn set_nonblocking(device: &SyncDevice) -> io::Result<()> {
    fcntl(device, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    Ok(())
}
