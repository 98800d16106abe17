//! Disables checksum offloading for the link that sends to weave's bridge.
//!
//! The kernel leaves checksums to the last device that sends a packet. Without its fast datapath, weave captures packets from
//! the bridge before that and forwards them with invalid checksums: pings succeed, but TCP and UDP fail. Weave does the same
//! for its own containers (net/veth.go).

// The `nix` crate does not support this request.
#![allow(unsafe_code)]

use std::io;
use std::net::UdpSocket;
use std::os::fd::AsRawFd;

use arpanet_core::Result;
use arpanet_netlink::Namespace;

use crate::error::system_error;

/// `ETHTOOL_STXCSUM` (linux/ethtool.h). This also disables segmentation offloading, which requires checksums.
const SET_TRANSMIT_CHECKSUMS: u32 = 0x17;

/// `struct ethtool_value` (linux/ethtool.h).
#[repr(C)]
struct EthtoolValue {
    command: u32,
    data: u32,
}

/// Makes the kernel compute checksums and segments before the link sends a packet. A second call does nothing.
///
/// # Errors
/// [`arpanet_core::ErrorKind::NotFound`] if the link does not exist.
pub(crate) fn disable_transmit_checksums(namespace: &Namespace, link: &str) -> Result<()> {
    namespace
        .run(|| send_ethtool_request(link))?
        .map_err(|error| {
            system_error(
                format!("can't disable checksum offloading of the link {link}"),
                error,
            )
        })
}

fn send_ethtool_request(link: &str) -> io::Result<()> {
    let mut name = [0; libc::IFNAMSIZ];
    // The last byte stays 0 and terminates the name.
    for (to, from) in name.iter_mut().take(libc::IFNAMSIZ - 1).zip(link.bytes()) {
        *to = libc::c_char::from_ne_bytes([from]);
    }
    let mut value = EthtoolValue {
        command: SET_TRANSMIT_CHECKSUMS,
        data: 0,
    };
    let mut request = libc::ifreq {
        ifr_name: name,
        ifr_ifru: libc::__c_anonymous_ifr_ifru {
            ifru_data: (&raw mut value).cast(),
        },
    };
    // The request can use any socket of the namespace.
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    // SAFETY: the request is a whole `ifreq`, whose data points to a whole `ethtool_value` that this command reads and writes
    // (ethtool_set_value in net/ethtool/ioctl.c). Both outlive the call.
    let result = unsafe {
        libc::ioctl(
            socket.as_raw_fd(),
            libc::SIOCETHTOOL as libc::Ioctl,
            &raw mut request,
        )
    };
    if result == 0 {
        return Ok(());
    }
    Err(io::Error::last_os_error())
}
