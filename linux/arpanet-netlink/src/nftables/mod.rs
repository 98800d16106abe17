//! Tables of nftables, with the few statements that arpanet2 needs. The program `nft` is not required.
//!
//! A [`Table`] is always changed in one transaction. Tables of other programs are never changed.

mod expression;
mod message;
mod value;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::ops::RangeInclusive;
use std::os::fd::{AsFd, BorrowedFd};

use arpanet_core::Result;
use ipnet::Ipv4Net;
use rtnetlink::sys::Socket;

pub use self::value::{Field, Set, Value, concatenate};
use crate::error::IoContext;
use crate::{Namespace, TransportProtocol, netfilter};

/// The name of the set of [`Table::address_set`].
const SET_NAME: &str = "addresses";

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
    /// `dnat ip6 to :PORT`, which keeps the address
    DnatIpv6Port(u16),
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
    /// `VALUE == BYTES`
    Equals(Value, Vec<u8>),
    /// `VALUE != BYTES`
    Differs(Value, Vec<u8>),
    /// `FIELDS @SET`
    InSet(Vec<Field>, &'static str),
    /// `FIELD set VALUE`
    Assign(Field, Value),
    /// `update @SET { FIELDS }`. The rule ends if the set is full.
    Remember(Vec<Field>, &'static str),
    /// `update @SET { FIELDS counter }`; see [`Table::counters`]
    Count(Vec<Field>, &'static str),
    /// `dnat ip addr . port to VALUE`
    DnatTo(Value),
    /// Like [`DnatTo`](Self::DnatTo), but ends the rule if the value is in this set. nft(8) has no equivalent.
    DnatUnlessIn(Value, &'static str),
    /// `snat to VALUE`
    SnatTo(Value),
    /// `reject`, for packets of this protocol, with the response of a closed port
    Refuse(TransportProtocol),
    /// `tcp option maxseg size set BYTES`
    LimitSegmentSize(u16),
    /// `ct timeout set`: the seconds for which a new UDP flow is tracked without a packet
    SetUdpTimeout(u16),
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Chain {
    chain_type: ChainType,
    priority: i32,
    rules: Vec<Vec<Statement>>,
}

/// A table with its chains and rules. All calls to the kernel block for some milliseconds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Table {
    name: Cow<'static, str>,
    family: i32,
    chains: Vec<Chain>,
    address_set: Option<Vec<Ipv4Net>>,
    sets: Vec<Set>,
}

/// A table that exists until this value is dropped or the process ends. Other programs can neither change nor flush it.
#[derive(Debug)]
pub struct OwnedTable {
    owner: Socket,
}

/// A copy of the descriptor keeps the table, also in another process.
impl AsFd for OwnedTable {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.owner.as_fd()
    }
}

impl Table {
    /// Creates an empty table for IPv4 in memory.
    #[must_use]
    pub const fn new(name: &'static str) -> Self {
        Self {
            name: Cow::Borrowed(name),
            family: libc::NFPROTO_IPV4,
            chains: Vec::new(),
            address_set: None,
            sets: Vec::new(),
        }
    }

    /// Creates an empty table for IPv6 in memory. Its rules can use addresses only as [`Field::IpHeaderBytes`].
    #[must_use]
    pub fn for_ipv6(name: &'static str) -> Self {
        Self {
            family: libc::NFPROTO_IPV6,
            ..Self::new(name)
        }
    }

    /// Creates an empty table named `PREFIX-ADDRESS`, in the family of that address.
    ///
    /// For IPv6, rules can use addresses only as [`Field::IpHeaderBytes`].
    #[must_use]
    pub fn for_address(prefix: &str, ip: IpAddr) -> Self {
        Self {
            // The grammar of nft(8) has no colons in names.
            name: format!("{prefix}-{ip}").replace(':', "_").into(),
            family: if ip.is_ipv4() {
                libc::NFPROTO_IPV4
            } else {
                libc::NFPROTO_IPV6
            },
            ..Self::new("")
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

    /// Adds a chain with `type filter hook forward`.
    #[must_use]
    pub fn forward_filter(self, priority: i32, rules: Vec<Vec<Statement>>) -> Self {
        self.with_chain(
            ("filter", "forward", libc::NF_INET_FORWARD),
            priority,
            rules,
        )
    }

    /// Adds a chain with `type route hook output`. Packets are routed again if it changes their addresses or their mark.
    #[must_use]
    pub fn output_route(self, priority: i32, rules: Vec<Vec<Statement>>) -> Self {
        self.with_chain(
            ("route", "output", libc::NF_INET_LOCAL_OUT),
            priority,
            rules,
        )
    }

    /// Adds a set or a map.
    #[must_use]
    pub fn set(mut self, set: Set) -> Self {
        self.sets.push(set);
        self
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
        let mut count = 0;
        self.query(namespace, &message::list_rules(self), |_| count += 1)?;
        let rules = self.chains.iter().map(|chain| chain.rules.len());
        Ok(count == rules.sum::<usize>())
    }

    /// Whether the kernel's table with this name has a chain. Changes nothing, unlike a query by `iptables`.
    ///
    /// # Errors
    /// Same as [`install`](Self::install).
    pub fn has_chain(&self, namespace: &Namespace, name: &str) -> Result<bool> {
        let mut exists = false;
        self.query(namespace, &message::get_chain(self, name), |_| {
            exists = true
        })?;
        Ok(exists)
    }

    /// Returns the number of packets that [`Statement::Count`] has counted for each key of a set. Empty if the set does not exist.
    ///
    /// # Errors
    /// Same as [`install`](Self::install).
    pub fn counters(&self, namespace: &Namespace, set: &str) -> Result<BTreeMap<Vec<u8>, u64>> {
        let (request, mut counters) = (message::list_elements(self, set), BTreeMap::new());
        self.query(namespace, &request, |it| {
            counters.extend(message::parse_counters(it))
        })?;
        Ok(counters)
    }

    /// Like [`install`](Self::install), but keeps the hooks and the [dynamic sets](Set::dynamic) of an existing table with the same layout.
    ///
    /// # Errors
    /// Same as [`install`](Self::install).
    pub fn update(&self, namespace: &Namespace) -> Result<()> {
        match self.commit(namespace, "update", &message::update_table(self)) {
            Ok(socket) => close_later(socket),
            Err(_) => self.install(namespace)?,
        }
        Ok(())
    }

    /// Like [`update`](Self::update), but sends only the sets and chains that differ from `earlier`, which the kernel must have.
    ///
    /// # Errors
    /// Same as [`install`](Self::install).
    pub fn update_from(&self, earlier: &Self, namespace: &Namespace) -> Result<()> {
        if self.layout() == earlier.layout()
            && let Ok(socket) =
                self.commit(namespace, "update", &message::change_table(earlier, self))
        {
            close_later(socket);
            return Ok(());
        }
        self.update(namespace)
    }

    /// Returns all but the rules and the elements of the sets.
    fn layout(&self) -> impl PartialEq {
        let hooks = Vec::from_iter(self.chains.iter().map(|it| (it.chain_type, it.priority)));
        let sets = Vec::from_iter(
            self.sets
                .iter()
                .map(|it| (it.name, it.capacity, it.timeout)),
        );
        (&self.name, self.family, &self.address_set, hooks, sets)
    }

    /// Creates or replaces the table. It outlives the process.
    ///
    /// # Errors
    /// Those of the kernel, for example if it lacks nftables. Nothing has changed then.
    pub fn install(&self, namespace: &Namespace) -> Result<()> {
        let socket = self.commit(namespace, "install", &message::replace_table(self, false))?;
        close_later(socket);
        Ok(())
    }

    /// Creates or replaces the table for the lifetime of the result.
    ///
    /// # Errors
    /// Same as [`install`](Self::install). Also fails before Linux 5.12, and while the table has another owner.
    pub fn install_owned(&self, namespace: &Namespace) -> Result<OwnedTable> {
        let owner = self.commit(namespace, "install", &message::replace_table(self, true))?;
        Ok(OwnedTable { owner })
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
        let send = || {
            let socket = netfilter::open()?;
            netfilter::send_change(&socket, batch).map(|()| socket)
        };
        namespace.run(send)?.context(
            operation,
            format!("can't {operation} the nftables table {}", self.name),
        )
    }

    /// Something that does not exist has no entries.
    fn query(
        &self,
        namespace: &Namespace,
        request: &[u8],
        receive: impl FnMut(&[u8]) + Send,
    ) -> Result<()> {
        match namespace.run(|| netfilter::query(request, receive))? {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result.context(
                "list",
                format!("can't read the nftables table {}", self.name),
            ),
        }
    }
}

/// Closing the socket of a transaction waits about 15 ms until the kernel has freed the previous rules.
fn close_later(socket: Socket) {
    let _ = std::thread::Builder::new().spawn(move || drop(socket));
}
