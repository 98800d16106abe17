//! A query handler with a small cluster, for tests and fuzz targets.
#![allow(clippy::unwrap_used, reason = "for tests and fuzz targets only")]

use std::net::Ipv4Addr;

use arpanet_core::discovery::{Instance, Member};
use arpanet_core::roster::Role;
use arpanet_core::watch::Change;

use crate::DnsConfig;
use crate::client::DnsClient;
use crate::encoding::DnsTransport;
use crate::fast_path::ResponseBuffer;
use crate::handler::{HandledQuery, QueryHandler};

/// Creates a handler with node1 and these services: `web` in two networks and on a host, `blue` and the container `db` in one
/// network, `twice` with one address under two ids, and `many` with 100 instances.
pub(crate) fn test_handler(config: DnsConfig) -> QueryHandler {
    let handler = QueryHandler::new(config).unwrap();
    let mut index = handler.index_mut();
    let node = "0.1".parse().unwrap();
    let member = Member::new(node, "node1".parse().unwrap(), Role::Boot);
    index.apply_members(Change::Upsert(node, member));
    let mut add = |service: &str, ip: &str, net: Option<&str>, tag: Option<&str>| {
        let id = format!("{service}:{ip}:{tag:?}").replace(['(', ')', '"'], "-");
        let mut instance = Instance::new(
            id.parse().unwrap(),
            service.parse().unwrap(),
            ip.parse().unwrap(),
            80,
            node,
        );
        instance.net = net.map(|net| net.parse().unwrap());
        if service == "db" {
            instance.aliases = vec!["db".parse().unwrap()];
        }
        instance = instance.tagged(tag.map(|tag| tag.parse().unwrap()));
        index.apply_instances(Change::Upsert(instance.id.clone(), instance));
    };
    const NET_1: Option<&str> = Some("10.1.0.0/16");
    const NET_2: Option<&str> = Some("10.2.0.0/16");
    add("web", "10.1.0.1", NET_1, None);
    add("web", "10.1.0.2", NET_1, Some("v2"));
    add("web", "10.2.0.1", NET_2, None);
    add("web", "10.2.0.2", NET_2, Some("v3"));
    add("web", "10.255.0.1", None, None);
    add("blue", "10.2.0.9", NET_2, None);
    add("db", "10.2.0.8", NET_2, None);
    add("twice", "10.1.0.7", NET_1, None);
    add("twice", "10.1.0.7", NET_1, Some("v2"));
    for number in 0..100 {
        add("many", &format!("10.1.1.{number}"), NET_1, None);
    }
    drop(index);
    handler
}

pub(crate) fn respond(
    handler: &QueryHandler,
    message: &[u8],
    client: Option<Ipv4Addr>,
    transport: DnsTransport,
) -> Option<Vec<u8>> {
    let mut buffer = ResponseBuffer::default();
    match handler.handle(message, DnsClient::Address(client), transport, &mut buffer) {
        HandledQuery::Responded => Some(buffer.response),
        HandledQuery::Forward(_) | HandledQuery::Ignored => None,
    }
}
