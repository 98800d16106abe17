//! Notifications about changes in a network namespace.

use std::fmt;

use arpanet_core::Result;
use rtnetlink::MulticastGroup;
use rtnetlink::sys::protocols::{NETLINK_NETFILTER, NETLINK_ROUTE};
use rtnetlink::sys::{AsyncSocket, AsyncSocketExt, TokioSocket};

use crate::Namespace;
use crate::error::{IoContext, system_error};

/// The rtnetlink(7) groups whose notifications are received.
const GROUPS: [MulticastGroup; 4] = [
    MulticastGroup::Link,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv4Route,
    MulticastGroup::Ipv4Rule,
];

/// A subscription to changes in one network namespace.
pub struct ChangeMonitor {
    namespace: Namespace,
    socket: TokioSocket,
}

impl Namespace {
    /// Subscribes to all later changes of links, IPv4 addresses, IPv4 routes and IPv4 rules.
    ///
    /// # Errors
    /// [`PermissionDenied`](arpanet_core::ErrorKind::PermissionDenied) without CAP_SYS_ADMIN in the namespace.
    ///
    /// # Panics
    /// Outside of a Tokio runtime.
    pub fn monitor(&self) -> Result<ChangeMonitor> {
        self.subscribe(NETLINK_ROUTE, &GROUPS.map(|group| group as u32))
    }

    /// Subscribes to all later changes of nftables.
    ///
    /// # Errors
    /// Same as [`monitor`](Self::monitor). Also fails if the kernel lacks netfilter.
    ///
    /// # Panics
    /// Outside of a Tokio runtime.
    pub fn monitor_nftables(&self) -> Result<ChangeMonitor> {
        self.subscribe(NETLINK_NETFILTER, &[libc::NFNLGRP_NFTABLES as u32])
    }

    fn subscribe(&self, protocol: isize, groups: &[u32]) -> Result<ChangeMonitor> {
        let runtime = tokio::runtime::Handle::current();
        let subscribe = || -> std::io::Result<_> {
            let _context = runtime.enter();
            let mut socket = TokioSocket::new(protocol)?;
            // The kernel sends notifications only to bound sockets.
            socket.socket_mut().bind_auto()?;
            for group in groups {
                socket.socket_ref().add_membership(*group)?;
            }
            Ok(socket)
        };
        let socket = self
            .run(subscribe)?
            .context("monitor", "can't subscribe to network changes")?;
        Ok(ChangeMonitor {
            namespace: self.clone(),
            socket,
        })
    }
}

impl ChangeMonitor {
    /// Waits for a change since the subscription or the last call. One call can cover many changes. Cancelling it loses none.
    ///
    /// # Errors
    /// Errors of the socket.
    pub async fn changed(&mut self) -> Result<()> {
        // The content is not used, so the kernel may truncate it.
        let mut message = [0; 16];
        let received = self.socket.recv(&mut message.as_mut_slice()).await;
        match received {
            // `ENOBUFS`: the socket's buffer was full, and notifications were lost.
            Err(error) if error.raw_os_error() != Some(libc::ENOBUFS) => {
                let message = "can't receive network changes";
                return Err(system_error("monitor", message, error));
            }
            _ => {}
        }
        let socket = self.socket.socket_ref();
        while socket
            .recv(&mut message.as_mut_slice(), libc::MSG_DONTWAIT)
            .is_ok()
        {}
        Ok(())
    }
}

impl fmt::Debug for ChangeMonitor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ChangeMonitor({:?})", self.namespace)
    }
}
