//! Answers parsed queries from the index, without I/O.
//!
//! Start at [`Zone::look_up`]. It returns either the answer, or the servers that the handler must query.

use std::collections::HashSet;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, Ordering};

use arpanet_core::NodeAddr;
use arpanet_core::addr::{OVERLAY, node_range};
use arpanet_core::discovery::NameForm;
use hickory_proto::op::{Message, Metadata, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, PTR, SOA, SRV};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};

use crate::client::{DnsClient, EngineNames};
use crate::encoding::response_edns;
use crate::fast_path::NegativeAnswer;
use crate::index::{Index, MatchingInstances};
use crate::query_name::{Domain, QueryName, lowercase_labels, with_hyphens};

/// Responses must not be cached, because instances can change at any time.
const TTL: u32 = 0;
/// In Swarm, `tasks.NAME` has the addresses of all containers of a service. Here, `NAME` has them, too.
const TASKS_PREFIX: &str = "tasks.";
/// The number of labels in `10.in-addr.arpa`.
const REVERSE_ZONE_LABELS: usize = 3;

/// The source of the response to a query.
#[derive(Debug)]
pub(crate) enum ZoneLookup {
    /// This server.
    Local(LocalAnswer),
    /// The upstream resolvers.
    Upstream,
    /// The server of the forward zone, with this name. The fallback applies if the name does not exist there.
    Delegate {
        name: Name,
        fallback: Option<Box<Self>>,
    },
    /// The client's container engine. The fallback applies if the engine does not resolve the name.
    Engine { fallback: Option<Box<Self>> },
}

/// The content of a response of this server.
#[derive(Debug)]
pub(crate) enum LocalAnswer {
    /// Answers and additional records. Without answers, the name has no records of this type (NODATA).
    Records(Vec<Record>, Vec<Record>),
    /// The name does not exist (NXDOMAIN).
    NoSuchName,
    Error(ResponseCode),
}

const NO_DATA: ZoneLookup = records(Vec::new());
const SERVER_FAILURE: ZoneLookup = ZoneLookup::Local(LocalAnswer::Error(ResponseCode::ServFail));
const NO_SUCH_NAME: ZoneLookup = ZoneLookup::Local(LocalAnswer::NoSuchName);

/// The domain that this server answers for.
#[derive(Debug)]
pub(crate) struct Zone {
    pub(crate) domain: Domain,
    soa: Record,
    /// The encoded SOA record for the fast path.
    pub(crate) negative_answer: Option<NegativeAnswer>,
    has_upstreams: AtomicBool,
    /// Whether another server answers for the domain, except for names of nodes ([`DnsConfig::forward_zone`](crate::DnsConfig::forward_zone)).
    pub(crate) is_delegated: bool,
}

impl Zone {
    /// Creates the zone of a domain. `has_upstreams` is whether other names can be forwarded.
    pub(crate) fn new(domain: Domain, has_upstreams: bool, is_delegated: bool) -> Self {
        let subdomain = |label| {
            domain
                .subdomain(&[label])
                .unwrap_or_else(|| domain.name().clone())
        };
        let data = SOA::new(
            subdomain("ns"),
            subdomain("hostmaster"),
            1,
            3600,
            600,
            86400,
            0,
        );
        let negative_answer = NegativeAnswer::new(domain.name(), &data);
        let soa = Record::from_rdata(domain.name().clone(), TTL, RData::SOA(data));
        Self {
            negative_answer,
            domain,
            soa,
            has_upstreams: has_upstreams.into(),
            is_delegated,
        }
    }

    pub(crate) fn has_upstreams(&self) -> bool {
        self.has_upstreams.load(Ordering::Relaxed)
    }

    pub(crate) fn set_has_upstreams(&self, has_upstreams: bool) {
        self.has_upstreams.store(has_upstreams, Ordering::Relaxed);
    }

    /// Decides how to answer a query.
    pub(crate) fn look_up(
        &self,
        index: &Index,
        query: &Message,
        client: DnsClient<'_>,
    ) -> ZoneLookup {
        let fail = |code| ZoneLookup::Local(LocalAnswer::Error(code));
        if query.metadata.op_code != OpCode::Query {
            return fail(ResponseCode::NotImp);
        }
        let [question] = query.queries.as_slice() else {
            return fail(ResponseCode::FormErr);
        };
        if matches!(client, DnsClient::HostResolver) && !self.domain.name().zone_of(question.name())
        {
            return ZoneLookup::Upstream;
        }
        if query.edns.as_ref().is_some_and(|edns| edns.version() != 0) {
            return fail(ResponseCode::BADVERS);
        }
        if !matches!(question.query_class(), DNSClass::IN | DNSClass::ANY)
            || matches!(question.query_type(), RecordType::AXFR | RecordType::IXFR)
        {
            return fail(ResponseCode::NotImp);
        }
        ZoneQuery {
            zone: self,
            index,
            question,
            client,
        }
        .look_up()
    }

    /// Creates the response to a query.
    pub(crate) fn respond(&self, query: &Message, answer: LocalAnswer) -> Message {
        let mut response = Message::response(query.metadata.id, query.metadata.op_code);
        // The flags have no meaning for other opcodes (RFC 8906, 8.1.4).
        if query.metadata.op_code == OpCode::Query {
            response.metadata = Metadata::response_from_request(&query.metadata);
            response.metadata.recursion_available = self.has_upstreams();
        }
        response.queries.clone_from(&query.queries);
        response.edns = response_edns(query);
        match answer {
            LocalAnswer::Records(answers, additionals) => {
                (response.answers, response.additionals) = (answers, additionals)
            }
            LocalAnswer::NoSuchName => response.metadata.response_code = ResponseCode::NXDomain,
            LocalAnswer::Error(code) => {
                response.metadata.response_code = code;
                return response;
            }
        }
        response.metadata.authoritative = true;
        if response.answers.is_empty()
            && let Some(question) = query.queries.first()
        {
            // Limits the caching of negative responses (RFC 2308).
            response.authorities.push(self.soa_for(question.name()));
        }
        response
    }

    /// Returns the SOA record of the reverse zone if it contains the name, and otherwise that of the domain.
    fn soa_for(&self, name: &Name) -> Record {
        let reverse_zone = Name::from(OVERLAY.network()).trim_to(REVERSE_ZONE_LABELS);
        let mut soa = self.soa.clone();
        if reverse_zone.zone_of(name) {
            soa.name = reverse_zone;
        }
        soa
    }
}

/// A valid query, with everything that its answer depends on.
struct ZoneQuery<'a> {
    zone: &'a Zone,
    index: &'a Index,
    question: &'a Query,
    client: DnsClient<'a>,
}

impl ZoneQuery<'_> {
    fn look_up(&self) -> ZoneLookup {
        let Self {
            zone,
            index,
            question,
            client,
        } = *self;
        let labels = lowercase_labels(question.name());
        let labels: Vec<&str> = labels.iter().map(String::as_str).collect();
        let delegate = |name| ZoneLookup::Delegate {
            name,
            fallback: None,
        };
        match zone.domain.parse_name(&labels) {
            QueryName::SingleLabel(label) => self.single_label(label),
            // A container can have the name of the domain, such as `consul`.
            QueryName::Apex if index.bare_name(&labels.join("."), client).is_own_network() => {
                self.dotted_name(&labels)
            }
            // So can a link, or a container in one of the engine's own networks.
            QueryName::Apex
                if question.query_type().is_ip_addr() && client.engine_names().is_some() =>
            {
                ZoneLookup::Engine {
                    fallback: Some(NO_DATA.into()),
                }
            }
            QueryName::External => self.dotted_name(&labels),
            QueryName::Reverse(ip) => self.reverse_name(ip),
            QueryName::Service { name, tag } => {
                let instances = index.service(name, tag, client);
                match (self.delegated_name(name, instances), tag) {
                    (None, _) => self.instance_records(instances),
                    (Some(name), None) => delegate(name),
                    (Some(_), Some(_)) => delegate(question.name().clone()),
                }
            }
            // The forward zone has other addresses for nodes.
            QueryName::Node(name) if index.node(name).is_some() => {
                self.a_records(index.node(name).map(NodeAddr::overlay))
            }
            QueryName::EmptyNonTerminal => NO_DATA,
            _ if zone.is_delegated && zone.domain.name().zone_of(question.name()) => {
                delegate(question.name().clone())
            }
            QueryName::Node(_) | QueryName::Invalid => NO_SUCH_NAME,
            QueryName::Apex if self.asks_for(RecordType::SOA) => {
                records(vec![zone.soa_for(question.name())])
            }
            QueryName::Apex => NO_DATA,
            QueryName::Addr(ip) => self.a_records([ip]),
        }
    }

    fn asks_for(&self, kind: RecordType) -> bool {
        [kind, RecordType::ANY].contains(&self.question.query_type())
    }

    /// Returns the name of a service in the forward zone. `None` if this server answers itself.
    fn delegated_name(&self, service: &str, instances: MatchingInstances<'_>) -> Option<Name> {
        if !self.zone.is_delegated || instances.needs_local_answer() {
            return None;
        }
        self.zone
            .domain
            .subdomain(&[&with_hyphens(service), "service"])
    }

    /// Tries the client's networks, its container engine, services, nodes and the upstream resolvers, in this order.
    fn single_label(&self, label: &str) -> ZoneLookup {
        let instances = self.index.bare_name(label, self.client);
        let is_known = instances.is_known() || self.index.is_member(label);
        let without_instances = match self.index.node(label) {
            Some(node) if !instances.is_own_network() => self.a_records([node.overlay()]),
            _ if is_known || !self.zone.has_upstreams() => NO_SUCH_NAME,
            // The engine has already tried the servers that this container may use.
            _ if self.client.engine_names() == Some(EngineNames::All) => NO_SUCH_NAME,
            _ => ZoneLookup::Upstream,
        };
        let is_exact_node = || !label.contains('_') && self.index.is_member(label);
        let in_cluster = match self.delegated_name(label, instances) {
            _ if !instances.is_exact() && !instances.is_own_network() && is_exact_node() => {
                without_instances
            }
            Some(name) => ZoneLookup::Delegate {
                name,
                fallback: Some(without_instances.into()),
            },
            None if instances.is_empty() => without_instances,
            None => self.instance_records(instances),
        };
        match self.client.engine_names() {
            Some(EngineNames::Unregistered) if is_known => in_cluster,
            Some(_) if !instances.is_own_network() || !instances.is_exact() => ZoneLookup::Engine {
                fallback: Some(in_cluster.into()),
            },
            _ => in_cluster,
        }
    }

    /// Resolves a name with several labels outside of the domain. An alias can override it only in its own network.
    fn dotted_name(&self, labels: &[&str]) -> ZoneLookup {
        let name = labels.join(".");
        for alias in [&*name].into_iter().chain(name.strip_prefix(TASKS_PREFIX)) {
            let instances = self.index.bare_name(alias, self.client);
            if instances.is_own_network() {
                return self.instance_records(instances);
            }
        }
        let mut originals = self.index.search_list.original_names(labels);
        originals
            .find_map(|original| self.block_search_expansion(original))
            .unwrap_or_else(|| self.external(SERVER_FAILURE))
    }

    /// Returns a negative answer if a container's resolver may have appended a search domain to `original`, a name of the cluster.
    ///
    /// A resolver that has found an address of `api` ends its search. A query for `api.example.com` is then intended, and is forwarded.
    fn block_search_expansion(&self, original: &[&str]) -> Option<ZoneLookup> {
        let Self { index, client, .. } = *self;
        let networks = index.networks_of_client(client)?;
        let name = original.join(".");
        let bare = index.bare_name(name.strip_prefix(TASKS_PREFIX).unwrap_or(&name), client);
        let original_resolves_first = match self.zone.domain.parse_name(original) {
            QueryName::SingleLabel(name) if bare.is_known() => match client {
                DnsClient::Container(_) => !bare.is_empty() && !index.search_list.is_searched_first,
                // The first search domain of attached containers is `service.DOMAIN`.
                DnsClient::Address(_) | DnsClient::HostResolver => {
                    !networks.is_empty() && !index.service(name, None, client).is_empty()
                }
            },
            // This is usually the real name of the node's host.
            QueryName::SingleLabel(name) if index.node(name).is_some() => return None,
            QueryName::SingleLabel(name) | QueryName::Node(name) if index.is_member(name) => false,
            QueryName::Service { name, .. } if index.service(name, None, client).is_known() => {
                false
            }
            QueryName::External if bare.is_own_network() => {
                !bare.is_empty() && !index.search_list.is_searched_first
            }
            _ => return None,
        };
        match original_resolves_first {
            false => Some(NO_SUCH_NAME),
            // The cluster has no IPv6 addresses, and glibc continues its search after NODATA.
            true => (self.question.query_type() == RecordType::AAAA).then_some(NO_DATA),
        }
    }

    /// Forwards a name that does not belong to the cluster. `without_upstreams` is the answer if the host has no DNS servers.
    fn external(&self, without_upstreams: ZoneLookup) -> ZoneLookup {
        let upstream = match self.zone.has_upstreams() {
            true => ZoneLookup::Upstream,
            false => without_upstreams,
        };
        match self.client.engine_names() {
            Some(EngineNames::All) => ZoneLookup::Engine { fallback: None },
            Some(EngineNames::Unknown) => ZoneLookup::Engine {
                fallback: Some(upstream.into()),
            },
            Some(EngineNames::Unregistered) | None => upstream,
        }
    }

    fn instance_records(&self, instances: MatchingInstances<'_>) -> ZoneLookup {
        let ips = || instances.round_robin().map(|instance| instance.ip);
        match self.question.query_type() {
            _ if instances.is_empty() => NO_SUCH_NAME,
            RecordType::A => self.a_records(ips()),
            // Responses to ANY are minimal (RFC 8482).
            RecordType::ANY => self.a_records(ips().take(1)),
            RecordType::SRV => self.srv_records(instances),
            // Resolvers of libc query AAAA together with A. Such a query must not advance the round-robin order.
            _ => NO_DATA,
        }
    }

    fn srv_records(&self, instances: MatchingInstances<'_>) -> ZoneLookup {
        let name = self.question.name();
        let mut answers = Vec::new();
        let mut additionals = Vec::new();
        let mut additional_ips = HashSet::new();
        for instance in instances
            .round_robin()
            .filter(|instance| instance.port != 0)
        {
            let hex = format!("{:08x}", u32::from(instance.ip));
            let Some(host) = self.zone.domain.subdomain(&[&hex, "addr"]) else {
                continue;
            };
            if additional_ips.insert(instance.ip) {
                additionals.push(a_record(&host, instance.ip));
            }
            let data = RData::SRV(SRV::new(1, 1, instance.port, host));
            answers.push(Record::from_rdata(name.clone(), TTL, data));
        }
        ZoneLookup::Local(LocalAnswer::Records(answers, additionals))
    }

    fn a_records(&self, ips: impl IntoIterator<Item = Ipv4Addr>) -> ZoneLookup {
        if !self.asks_for(RecordType::A) {
            return NO_DATA;
        }
        let mut seen = HashSet::new();
        let unique = ips.into_iter().filter(|ip| seen.insert(*ip));
        records(
            unique
                .map(|ip| a_record(self.question.name(), ip))
                .collect(),
        )
    }

    fn reverse_name(&self, ip: Ipv4Addr) -> ZoneLookup {
        let Self {
            zone,
            index,
            question,
            client,
        } = *self;
        let is_system_address = node_range().iter().any(|subnet| subnet.contains(&ip));
        let aliases = index.names_at(ip, NameForm::Bare, client);
        let mut names: Vec<Name> = aliases
            .filter_map(|alias| Name::from_ascii(format!("{alias}.")).ok())
            .collect();
        if zone.is_delegated && !is_system_address && names.is_empty() {
            return ZoneLookup::Delegate {
                name: question.name().clone(),
                fallback: None,
            };
        }
        let node = NodeAddr::owner_of(ip).and_then(|(node, _)| index.node_name(node));
        names.extend(node.and_then(|node| zone.domain.subdomain(&[node, "node"])));
        let services = index.names_at(ip, NameForm::Service, client);
        names.extend(services.filter_map(|service| zone.domain.subdomain(&[service, "service"])));
        let record =
            |target| Record::from_rdata(question.name().clone(), TTL, RData::PTR(PTR(target)));
        match names.is_empty() {
            true if is_system_address => NO_SUCH_NAME,
            // The host's own network can be in 10.0.0.0/8, even in an unused plugin subnet.
            true => self.external(NO_SUCH_NAME),
            false if self.asks_for(RecordType::PTR) => {
                records(names.into_iter().map(record).collect())
            }
            false => NO_DATA,
        }
    }
}

const fn records(answers: Vec<Record>) -> ZoneLookup {
    ZoneLookup::Local(LocalAnswer::Records(answers, Vec::new()))
}

fn a_record(name: &Name, ip: Ipv4Addr) -> Record {
    Record::from_rdata(name.clone(), TTL, RData::A(A(ip)))
}
