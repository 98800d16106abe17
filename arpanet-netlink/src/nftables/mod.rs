//! IPv4 tables of nftables, with the few statements that arpanet2 needs. The program `nft` is not required.
//!
//! A [`Table`] is always replaced as a whole, in one transaction. Tables of other programs are never changed.

mod message;

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::ops::RangeInclusive;

use arpanet_core::Result;
use rtnetlink::packet_core::{NLMSG_ERROR, NetlinkBuffer};
use rtnetlink::sys::{Socket, SocketAddr, protocols::NETLINK_NETFILTER};

use crate::error::IoContext;
use crate::{Namespace, TransportProtocol};

/// The type and hook of a chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hook {
    /// `type filter hook prerouting`
    FilterPrerouting,
    /// `type filter hook input`
    FilterInput,
    /// `type filter hook output`
    FilterOutput,
    /// `type nat hook prerouting`
    NatPrerouting,
    /// `type nat hook output`
    NatOutput,
    /// `type nat hook postrouting`
    NatPostrouting,
}

/// A condition or an action of a rule. Each variant names its equivalent in nft(8).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Statement {
    /// `ip saddr FIRST-LAST`
    Source(RangeInclusive<Ipv4Addr>),
    /// `ip daddr FIRST-LAST`
    Destination(RangeInclusive<Ipv4Addr>),
    /// `tcp dport FIRST-LAST`, or the same for `udp`
    DestinationPort(TransportProtocol, RangeInclusive<u16>),
    /// `iifname NAME`
    InputLink(&'static str),
    /// `ct direction original ct status dnat`
    WasRedirected,
    /// `ct mark MARK`
    ConnectionMark(u32),
    /// `ct mark set MARK`
    SetConnectionMark(u32),
    /// `meta mark set MARK`
    SetPacketMark(u32),
    /// `dnat to IP:PORT`. With port 0, the port does not change.
    Dnat(SocketAddrV4),
    /// `snat to IP`
    Snat(Ipv4Addr),
    /// `masquerade`
    Masquerade,
    /// `notrack`
    NoTrack,
    /// `accept`, which skips the remaining rules of the chain
    Accept,
    /// `drop`
    Discard,
}

#[derive(Debug, Clone)]
struct Chain {
    hook: Hook,
    priority: i32,
    rules: Vec<Vec<Statement>>,
}

/// A table with its chains and rules. All calls to the kernel block for some milliseconds.
#[derive(Debug, Clone)]
pub struct Table {
    name: &'static str,
    chains: Vec<Chain>,
}

/// A table that exists until this value is dropped or the process ends. Other programs can neither change nor flush it.
#[derive(Debug)]
pub struct OwnedTable {
    _owner: Socket,
}

impl Table {
    /// Creates an empty table in memory.
    #[must_use]
    pub const fn new(name: &'static str) -> Self {
        Self {
            name,
            chains: Vec::new(),
        }
    }

    /// Adds a chain to a hook. Chains with a lower priority run first.
    #[must_use]
    pub fn chain(mut self, hook: Hook, priority: i32, rules: Vec<Vec<Statement>>) -> Self {
        self.chains.push(Chain {
            hook,
            priority,
            rules,
        });
        self
    }

    /// Creates or replaces the table. It outlives the process.
    ///
    /// # Errors
    /// Those of the kernel, for example if it lacks nftables. Nothing has changed then.
    pub fn install(&self, namespace: &Namespace) -> Result<()> {
        self.commit(namespace, "install", &message::replace_table(self, false))
            .map(drop)
    }

    /// Creates or replaces the table for the lifetime of the result.
    ///
    /// # Errors
    /// Same as [`install`](Self::install). Also fails before Linux 5.12, and while the table has another owner.
    pub fn install_owned(&self, namespace: &Namespace) -> Result<OwnedTable> {
        let _owner = self.commit(namespace, "install", &message::replace_table(self, true))?;
        Ok(OwnedTable { _owner })
    }

    /// Deletes the table with this name. Succeeds if there is none.
    ///
    /// # Errors
    /// Same as [`install`](Self::install).
    pub fn delete(&self, namespace: &Namespace) -> Result<()> {
        self.commit(namespace, "delete", &message::delete_table(self))
            .map(drop)
    }

    fn commit(
        &self,
        namespace: &Namespace,
        operation: &'static str,
        batch: &[u8],
    ) -> Result<Socket> {
        namespace.run(|| send_batch(batch))?.context(
            operation,
            format!("can't {operation} the nftables table {}", self.name),
        )
    }
}

/// Sends a transaction. The kernel completes it before `send_to` returns, and responds only with errors.
fn send_batch(batch: &[u8]) -> io::Result<Socket> {
    let mut socket = Socket::new(NETLINK_NETFILTER)?;
    socket.bind_auto()?;
    socket.send_to(batch, &SocketAddr::new(0, 0), 0)?;
    socket.set_non_blocking(true)?;
    let response = match socket.recv_from_full() {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(socket),
        result => result?.0,
    };
    let response = NetlinkBuffer::new_checked(&response).map_err(io::Error::other)?;
    Err(
        match (response.message_type(), response.payload().first_chunk()) {
            (NLMSG_ERROR, Some(code)) => {
                io::Error::from_raw_os_error(i32::from_ne_bytes(*code).saturating_abs())
            }
            _ => io::Error::other("the kernel sent an unexpected response"),
        },
    )
}
