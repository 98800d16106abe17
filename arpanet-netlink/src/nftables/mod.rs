//! IPv4 tables of nftables, with the few statements that arpanet2 needs. The program `nft` is not required.
//!
//! A [`Table`] is always replaced as a whole, in one transaction. Tables of other programs are never changed.

mod message;

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::ops::RangeInclusive;

use arpanet_core::Result;
use ipnet::Ipv4Net;
use nix::sys::socket::{setsockopt, sockopt};
use rtnetlink::packet_core::{NLMSG_DONE, NLMSG_ERROR, NetlinkBuffer};
use rtnetlink::sys::{Socket, SocketAddr, protocols::NETLINK_NETFILTER};

use crate::error::IoContext;
use crate::{Namespace, TransportProtocol};

/// Largest transaction that certainly fits into a socket's default buffer, in bytes.
const DEFAULT_BUFFER_BYTES: usize = 128 << 10;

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

impl Hook {
    const fn chain_type(self) -> ChainType {
        match self {
            Self::FilterPrerouting => ("filter", "prerouting", libc::NF_INET_PRE_ROUTING),
            Self::FilterInput => ("filter", "input", libc::NF_INET_LOCAL_IN),
            Self::FilterOutput => ("filter", "output", libc::NF_INET_LOCAL_OUT),
            Self::NatPrerouting => ("nat", "prerouting", libc::NF_INET_PRE_ROUTING),
            Self::NatOutput => ("nat", "output", libc::NF_INET_LOCAL_OUT),
            Self::NatPostrouting => ("nat", "postrouting", libc::NF_INET_POST_ROUTING),
        }
    }
}

/// The type of a chain, and the name and number of its hook.
type ChainType = (&'static str, &'static str, i32);

/// A condition or an action of a rule. Each variant names its equivalent in nft(8).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Statement {
    /// `ip saddr FIRST-LAST`
    Source(RangeInclusive<Ipv4Addr>),
    /// `ip daddr FIRST-LAST`
    Destination(RangeInclusive<Ipv4Addr>),
    /// `ip saddr @addresses`, with the set of [`Table::address_set`]
    SourceInSet,
    /// `ip daddr @addresses`, with the set of [`Table::address_set`]
    DestinationInSet,
    /// `tcp sport PORT`, or the same for `udp`
    SourcePort(TransportProtocol, u16),
    /// `tcp dport FIRST-LAST`, or the same for `udp`
    DestinationPort(TransportProtocol, RangeInclusive<u16>),
    /// `iifname NAME`
    InputLink(&'static str),
    /// `oifname NAME`
    OutputLink(&'static str),
    /// `meta oifkind KIND`, since Linux 5.1
    OutputLinkKind(&'static str),
    /// `meta mark MARK`
    PacketMark(u32),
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
    chain_type: ChainType,
    priority: i32,
    rules: Vec<Vec<Statement>>,
}

/// A table with its chains and rules. All calls to the kernel block for some milliseconds.
#[derive(Debug, Clone)]
pub struct Table {
    name: &'static str,
    chains: Vec<Chain>,
    address_set: Option<Vec<Ipv4Net>>,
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
            address_set: None,
        }
    }

    /// Adds a chain to a hook. Chains with a lower priority run first.
    #[must_use]
    pub fn chain(self, hook: Hook, priority: i32, rules: Vec<Vec<Statement>>) -> Self {
        self.with_chain(hook.chain_type(), priority, rules)
    }

    /// Adds a chain with `type filter hook postrouting`.
    #[must_use]
    pub fn postrouting_filter(self, priority: i32, rules: Vec<Vec<Statement>>) -> Self {
        let chain_type = ("filter", "postrouting", libc::NF_INET_POST_ROUTING);
        self.with_chain(chain_type, priority, rules)
    }

    fn with_chain(
        mut self,
        chain_type: ChainType,
        priority: i32,
        rules: Vec<Vec<Statement>>,
    ) -> Self {
        self.chains.push(Chain {
            chain_type,
            priority,
            rules,
        });
        self
    }

    /// Sets the addresses that [`Statement::SourceInSet`] and [`Statement::DestinationInSet`] match.
    #[must_use]
    pub fn address_set(mut self, prefixes: impl IntoIterator<Item = Ipv4Net>) -> Self {
        self.address_set = Some(Ipv4Net::aggregate(&prefixes.into_iter().collect()));
        self
    }

    /// Whether the kernel has a table with this name and this number of rules.
    ///
    /// # Errors
    /// Same as [`install`](Self::install).
    pub fn is_installed(&self, namespace: &Namespace) -> Result<bool> {
        let request = message::list_rules(self);
        let count = namespace.run(|| count_entries(&request))?.context(
            "list",
            format!("can't read the nftables table {}", self.name),
        )?;
        let rules = self.chains.iter().map(|chain| chain.rules.len());
        Ok(count == rules.sum::<usize>())
    }

    /// Creates or replaces the table. It outlives the process.
    ///
    /// # Errors
    /// Those of the kernel, for example if it lacks nftables. Nothing has changed then.
    pub fn install(&self, namespace: &Namespace) -> Result<()> {
        let socket = self.commit(namespace, "install", &message::replace_table(self, false))?;
        // The table is in effect. Closing the socket waits about 15 ms until the kernel has freed the previous one.
        let _ = std::thread::Builder::new().spawn(move || drop(socket));
        Ok(())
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
    if batch.len() > DEFAULT_BUFFER_BYTES {
        setsockopt(&socket, sockopt::SndBufForce, &batch.len())?;
    }
    socket.send_to(batch, &SocketAddr::new(0, 0), 0)?;
    socket.set_non_blocking(true)?;
    let response = match socket.recv_from_full() {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(socket),
        result => result?.0,
    };
    let response = NetlinkBuffer::new_checked(&response).map_err(io::Error::other)?;
    Err(to_error(response.message_type(), response.payload()))
}

/// Sends a request for a list, and returns the number of its entries.
fn count_entries(request: &[u8]) -> io::Result<usize> {
    let mut socket = Socket::new(NETLINK_NETFILTER)?;
    socket.bind_auto()?;
    socket.send_to(request, &SocketAddr::new(0, 0), 0)?;
    let mut count = 0;
    loop {
        let (datagram, _) = socket.recv_from_full()?;
        let mut offset = 0;
        while let Some(bytes) = datagram.get(offset..).filter(|bytes| !bytes.is_empty()) {
            let entry = NetlinkBuffer::new_checked(bytes).map_err(io::Error::other)?;
            match entry.message_type() {
                NLMSG_DONE => return Ok(count),
                NLMSG_ERROR => return Err(to_error(NLMSG_ERROR, entry.payload())),
                _ => count += 1,
            }
            offset += (entry.length() as usize).next_multiple_of(4);
        }
    }
}

fn to_error(message_type: u16, payload: &[u8]) -> io::Error {
    match (message_type, payload.first_chunk()) {
        (NLMSG_ERROR, Some(code)) => {
            io::Error::from_raw_os_error(i32::from_ne_bytes(*code).saturating_abs())
        }
        _ => io::Error::other("the kernel sent an unexpected response"),
    }
}
