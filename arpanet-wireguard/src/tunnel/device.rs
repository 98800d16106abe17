//! The TUN device of a tunnel.

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};

use arpanet_core::{Error, ErrorKind, Result};
use arpanet_netlink::Namespace;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use tun_rs::{DeviceBuilder, SyncDevice};

/// A TUN device that no other process has open.
pub(super) struct TunDevice {
    /// One or more queues. The kernel assigns each connection to one of them.
    pub(super) queues: Vec<SyncDevice>,
    /// Several processes can open a device with multiple queues. The name of this socket prevents that.
    _owner: Option<UnixListener>,
}

/// Creates the device, or opens the one of a previous process. It is persistent, so that its routes and connections survive
/// restarts. The device is up and its queues are non-blocking.
pub(super) fn open(
    namespace: &Namespace,
    name: &str,
    mtu: u16,
    queues: usize,
) -> Result<TunDevice> {
    namespace
        .run(|| open_or_fall_back(name, mtu, queues))?
        .map_err(|error| {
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
    let owner = match multi_queue {
        true => {
            let lock_name = SocketAddr::from_abstract_name(format!("arpanet2/tun/{name}"))?;
            Some(UnixListener::bind_addr(&lock_name)?)
        }
        false => None,
    };
    let mut queues = vec![open_queue(name, mtu, multi_queue)?];
    while queues.len() < count {
        let queue = queues[0].try_clone()?;
        set_nonblocking(&queue)?;
        queues.push(queue);
    }
    Ok(TunDevice {
        queues,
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
