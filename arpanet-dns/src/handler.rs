//! Handles a query that was received on any socket: answers it from the index, or forwards it.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{PoisonError, RwLock};

use arpanet_core::{Error, ErrorKind, Result};
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{Name, RData, RecordType};

use crate::fair_semaphore::FairPermit;
use crate::fast_path::ResponseBuffer;
use crate::index::Index;
use crate::query_name::Domain;
use crate::upstream::{DnsTransport, Upstreams};
use crate::zone::{Zone, ZoneReply, datagram_limit, encode, format_error};
use crate::{DnsConfig, delegation, fast_path};

/// Handles queries. All sockets share one handler.
#[derive(Debug)]
pub(crate) struct QueryHandler {
    domain: String,
    zone: Zone,
    index: RwLock<Index>,
    upstreams: Upstreams,
    /// The server of the forward zone, if there is one.
    delegate: Upstreams,
}

/// The result of handling a message.
pub(crate) enum HandledQuery {
    /// The response is in the buffer.
    Responded,
    /// The query must be forwarded, and the response truncated to `limit` bytes.
    Forward {
        query: Box<Message>,
        limit: u16,
        target: ForwardTarget,
    },
    Ignored,
}

/// The server that a query is forwarded to.
#[derive(Debug)]
pub(crate) enum ForwardTarget {
    /// The upstream resolvers.
    Upstreams,
    /// The server of the forward zone, with this name.
    Delegate(Name),
}

impl QueryHandler {
    pub(crate) fn new(config: DnsConfig) -> Result<Self> {
        let domain = Domain::new(&config.domain)?;
        let delegate: Vec<SocketAddr> = config.forward_zone.into_iter().collect();
        Ok(Self {
            zone: Zone::new(domain, !config.upstreams.is_empty()).delegated(!delegate.is_empty()),
            domain: config.domain,
            index: RwLock::default(),
            upstreams: Upstreams::new(config.upstreams, config.timeout),
            delegate: Upstreams::new(delegate, config.timeout),
        })
    }

    pub(crate) const fn domain(&self) -> &String {
        &self.domain
    }

    pub(crate) const fn index(&self) -> &RwLock<Index> {
        &self.index
    }

    /// Fails if an upstream or the forward zone is one of this server's own sockets.
    pub(crate) fn check_not_self(&self, local_addresses: &[SocketAddr]) -> Result<()> {
        let rejection = |role: &str, address: SocketAddr, hint: &str| {
            let message = format!("the {role} {address} is this DNS server itself");
            Err(Error::new(ErrorKind::InvalidInput, message).with_hint(hint))
        };
        if let Some(address) = self.upstreams.find_own_socket(local_addresses) {
            let hint = "use the resolvers of the host, as in /etc/resolv.conf";
            return rejection("upstream resolver", address, hint);
        }
        match self.delegate.find_own_socket(local_addresses) {
            Some(address) => rejection(
                "server of the forward zone",
                address,
                "set another server, or none",
            ),
            None => Ok(()),
        }
    }

    /// Answers a message, or returns what is needed to forward it.
    pub(crate) fn handle(
        &self,
        message: &[u8],
        client: Option<Ipv4Addr>,
        transport: DnsTransport,
        buffer: &mut ResponseBuffer,
    ) -> HandledQuery {
        if self.try_fast_path(message, client, transport, buffer) {
            return HandledQuery::Responded;
        }
        self.full_path(message, client, transport, buffer)
    }

    /// Answers common queries without parsing them completely. Returns `false` for all others.
    pub(crate) fn try_fast_path(
        &self,
        message: &[u8],
        client: Option<Ipv4Addr>,
        transport: DnsTransport,
        buffer: &mut ResponseBuffer,
    ) -> bool {
        if self.zone.is_delegated() {
            return false;
        }
        let index = self.index.read().unwrap_or_else(PoisonError::into_inner);
        fast_path::try_respond(&self.zone, &index, message, client, transport, buffer).is_some()
    }

    /// Handles any message.
    pub(crate) fn full_path(
        &self,
        message: &[u8],
        client: Option<Ipv4Addr>,
        transport: DnsTransport,
        buffer: &mut ResponseBuffer,
    ) -> HandledQuery {
        let mut respond = |bytes: Option<Vec<u8>>| {
            bytes.map_or(HandledQuery::Ignored, |bytes| {
                buffer.response = bytes;
                HandledQuery::Responded
            })
        };
        let Ok(query) = Message::from_vec(message) else {
            return respond(format_error(message));
        };
        let limit = match transport {
            DnsTransport::Udp => datagram_limit(&query),
            DnsTransport::Tcp => u16::MAX,
        };
        let target = match self.reply(&query, client) {
            ZoneReply::Respond(mut response) => return respond(encode(&mut response, limit)),
            ZoneReply::Ignore => return HandledQuery::Ignored,
            ZoneReply::Forward => ForwardTarget::Upstreams,
            ZoneReply::Delegate(name) => ForwardTarget::Delegate(name),
        };
        HandledQuery::Forward {
            query: Box::new(query),
            limit,
            target,
        }
    }

    fn reply(&self, query: &Message, client: Option<Ipv4Addr>) -> ZoneReply {
        let index = self.index.read().unwrap_or_else(PoisonError::into_inner);
        self.zone.reply(&index, query, client)
    }

    /// Handles a query whose name does not exist in the forward zone.
    fn fallback_reply(&self, query: &Message) -> Option<ZoneReply> {
        let index = self.index.read().unwrap_or_else(PoisonError::into_inner);
        self.zone.fallback_reply(&index, query)
    }

    /// Forwards a query and returns the response. Returns SERVFAIL if no server responds, or without a permit.
    pub(crate) async fn forward(
        &self,
        query_bytes: &[u8],
        query: &Message,
        permit: Option<FairPermit>,
        transport: DnsTransport,
        target: ForwardTarget,
    ) -> Vec<u8> {
        let response = match target {
            _ if permit.is_none() => None,
            ForwardTarget::Upstreams => self.upstreams.query(query_bytes, transport).await,
            ForwardTarget::Delegate(name) => {
                self.query_delegate_or_fall_back(query_bytes, query, &name, transport)
                    .await
            }
        };
        response.unwrap_or_else(|| {
            let mut response = self.zone.respond(query, ResponseCode::ServFail);
            encode(&mut response, u16::MAX).unwrap_or_default()
        })
    }

    /// Queries the forward zone. If the name does not exist there, it can be a node's or an upstream name.
    async fn query_delegate_or_fall_back(
        &self,
        query_bytes: &[u8],
        query: &Message,
        name: &Name,
        transport: DnsTransport,
    ) -> Option<Vec<u8>> {
        let response = self
            .query_delegate(query_bytes, query, name, transport)
            .await?;
        if !delegation::is_nxdomain(&response) {
            return Some(response);
        }
        match self.fallback_reply(query) {
            Some(ZoneReply::Respond(mut response)) => encode(&mut response, u16::MAX),
            Some(ZoneReply::Forward) => self.upstreams.query(query_bytes, transport).await,
            _ => Some(response),
        }
    }

    async fn query_delegate(
        &self,
        query_bytes: &[u8],
        query: &Message,
        name: &Name,
        transport: DnsTransport,
    ) -> Option<Vec<u8>> {
        match delegation::delegated_query(query, name) {
            None => self.delegate.query(query_bytes, transport).await,
            Some(mut delegated) => {
                let delegated = encode(&mut delegated, u16::MAX)?;
                let response = self.delegate.query(&delegated, transport).await?;
                encode(
                    &mut delegation::restore_query_name(&response, query)?,
                    u16::MAX,
                )
            }
        }
    }

    /// Resolves a name of the domain, with or without the domain as suffix.
    pub(crate) async fn resolve(&self, text: &str) -> Vec<Ipv4Addr> {
        let full_name = format!("{}.service.{}", text.trim_end_matches('.'), self.domain);
        for name in [text, &full_name] {
            let Ok(mut name) = Name::from_ascii(name) else {
                continue;
            };
            name.set_fqdn(true);
            let mut query = Message::query();
            query.add_query(Query::query(name, RecordType::A));
            let ips = a_record_ips(self.look_up(&query).await.as_ref());
            if !ips.is_empty() {
                return ips;
            }
        }
        Vec::new()
    }

    /// Answers a query for a name of the domain.
    async fn look_up(&self, query: &Message) -> Option<Message> {
        let name = match self.reply(query, None) {
            ZoneReply::Respond(response) => return Some(response),
            ZoneReply::Ignore | ZoneReply::Forward => return None,
            ZoneReply::Delegate(name) => name,
        };
        let query_bytes = query.to_vec().ok()?;
        // Uses TCP, because the addresses may not fit into a datagram.
        let response = self
            .query_delegate(&query_bytes, query, &name, DnsTransport::Tcp)
            .await?;
        if !delegation::is_nxdomain(&response) {
            return Message::from_vec(&response).ok();
        }
        match self.fallback_reply(query)? {
            ZoneReply::Respond(response) => Some(response),
            _ => None,
        }
    }
}

fn a_record_ips(response: Option<&Message>) -> Vec<Ipv4Addr> {
    let answers = response.into_iter().flat_map(|response| &response.answers);
    answers
        .filter_map(|record| match record.data {
            RData::A(A(ip)) => Some(ip),
            _ => None,
        })
        .collect()
}
