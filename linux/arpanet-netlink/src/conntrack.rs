//! Lists and deletes entries of connection tracking. Attribute numbers are those of `linux/netfilter/nfnetlink_conntrack.h`.

use std::io;
use std::io::ErrorKind::{NotFound, ResourceBusy};
use std::net::SocketAddrV4;

use arpanet_core::Result;
use rtnetlink::packet_core::{NLA_F_NESTED, NLM_F_DUMP};

use crate::error::IoContext;
use crate::netfilter::{self, attributes, find};
use crate::{Namespace, TransportProtocol};

const IPCTNL_MSG_CT_NEW: i32 = libc::NFNL_SUBSYS_CTNETLINK << 8;
const IPCTNL_MSG_CT_GET: i32 = libc::NFNL_SUBSYS_CTNETLINK << 8 | 1;
const IPCTNL_MSG_CT_DELETE: i32 = libc::NFNL_SUBSYS_CTNETLINK << 8 | 2;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_STATUS: u16 = 3;
const CTA_MARK: u16 = 8;
const IPS_SEEN_REPLY: u32 = 1 << 1;
/// The number of connections in the namespace of the reading thread.
const COUNT_FILE: &str = "/proc/sys/net/netfilter/nf_conntrack_count";

/// A tracked IPv4 connection or UDP flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct TrackedConnection {
    /// The protocol.
    pub protocol: TransportProtocol,
    /// The client.
    pub source: SocketAddrV4,
    /// The destination that the client has used.
    pub destination: SocketAddrV4,
    /// The destination after NAT.
    pub server: SocketAddrV4,
    /// Whether the server has sent a packet.
    pub has_reply: bool,
}

impl TrackedConnection {
    fn parse(entry: &[u8]) -> Option<Self> {
        // `CTA_TUPLE_IP` with `CTA_IP_V4_{SRC,DST}`, and `CTA_TUPLE_PROTO` with `CTA_PROTO_{NUM,SRC_PORT,DST_PORT}`
        let address = |tuple, side: u16| {
            let ip: [u8; 4] = *find(entry, &[tuple, 1, side])?.first_chunk()?;
            let port = *find(entry, &[tuple, 2, side + 1])?.first_chunk()?;
            Some(SocketAddrV4::new(ip.into(), u16::from_be_bytes(port)))
        };
        let number = *find(entry, &[CTA_TUPLE_ORIG, 2, 1])?.first()?;
        let mut protocols = [TransportProtocol::Tcp, TransportProtocol::Udp].into_iter();
        let status = u32::from_be_bytes(*find(entry, &[CTA_STATUS])?.first_chunk()?);
        Some(Self {
            protocol: protocols.find(|protocol| protocol.number() == number)?,
            source: address(CTA_TUPLE_ORIG, 1)?,
            destination: address(CTA_TUPLE_ORIG, 2)?,
            server: address(CTA_TUPLE_REPLY, 1)?,
            has_reply: status & IPS_SEEN_REPLY != 0,
        })
    }
}

impl Namespace {
    /// Returns the selected connections. Blocks while it reads all connections.
    ///
    /// # Errors
    /// Those of the kernel, for example if it lacks the module `nf_conntrack_netlink`.
    pub fn tracked_connections(
        &self,
        is_selected: impl Fn(&TrackedConnection) -> bool + Send,
    ) -> Result<Vec<TrackedConnection>> {
        let list = move || -> io::Result<Vec<TrackedConnection>> {
            let mut selected = Vec::new();
            let request = netfilter::message(IPCTNL_MSG_CT_GET, NLM_F_DUMP, &attributes());
            netfilter::query(&request, |entry| {
                selected.extend(TrackedConnection::parse(entry).filter(&is_selected));
            })?;
            Ok(selected)
        };
        self.run(list)?
            .context("list connections", "can't list tracked connections")
    }

    /// Deletes the selected connections, so that their next packet passes the NAT rules again. Blocks while it reads all connections.
    ///
    /// A connection stays if it gets its first reply meanwhile, and would not be selected with it. Otherwise, its client could wait for ever.
    /// The mark of such a connection is cleared before its deletion, so that rules that depend on the mark pass no reply in between.
    ///
    /// # Errors
    /// Those of the kernel, for example if it lacks the module `nf_conntrack_netlink`.
    pub fn delete_connections(
        &self,
        is_selected: impl Fn(&TrackedConnection) -> bool + Send,
    ) -> Result<()> {
        let delete = move || -> io::Result<()> {
            // The kernel searches the table of all namespaces for a list, which takes milliseconds even if it is empty.
            if std::fs::read(COUNT_FILE).is_ok_and(|count| count == b"0\n") {
                return Ok(());
            }
            let mut requests = Vec::new();
            let list = netfilter::message(IPCTNL_MSG_CT_GET, NLM_F_DUMP, &attributes());
            netfilter::query(&list, |entry| {
                // The tuple has the zone of its direction. Without a tuple, the kernel would delete all connections.
                if let Some(connection) = TrackedConnection::parse(entry).filter(&is_selected)
                    && let Some(tuple) = find(entry, &[CTA_TUPLE_ORIG])
                    && let Some(status) = find(entry, &[CTA_STATUS])
                {
                    let body = || attributes().bytes(CTA_TUPLE_ORIG | NLA_F_NESTED, tuple);
                    let answered = TrackedConnection {
                        has_reply: true,
                        ..connection
                    };
                    // A deletion has no conditions, but the kernel refuses an update that would take back a reply.
                    let claim = (!is_selected(&answered)).then(|| {
                        let update = body().bytes(CTA_STATUS, status).bytes(CTA_MARK, &[0; 4]);
                        netfilter::message(IPCTNL_MSG_CT_NEW, 0, &update)
                    });
                    requests.push((claim, netfilter::message(IPCTNL_MSG_CT_DELETE, 0, &body())));
                }
            })?;
            let socket = netfilter::open()?;
            for (claim, deletion) in requests {
                let mut steps = claim.iter().chain([&deletion]);
                match steps.try_for_each(|request| netfilter::send_change(&socket, request)) {
                    Err(error) if matches!(error.kind(), NotFound | ResourceBusy) => {}
                    result => result?,
                }
            }
            Ok(())
        };
        self.run(delete)?
            .context("delete connections", "can't delete tracked connections")
    }
}
