//! Queries the state of a host: the router's links, the service catalog, and DNS.
//!
//! All functions return an error while the host cannot respond, because tests repeat them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, UdpSocket};
use std::thread;
use std::time::Duration;

use arpanet_client::Status;
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RData, RecordType};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::test_lab::{BINARY, TestLab};

const DNS_TIMEOUT: Duration = Duration::from_secs(1);

/// The name and an address of a container.
pub(crate) type ContainerAddress = (String, Ipv4Addr);

/// The addresses that DNS returns for each name.
pub(crate) type DnsAnswers = BTreeMap<String, BTreeSet<Ipv4Addr>>;

/// An instance of a service in the catalog.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CatalogEntry {
    pub(crate) service: String,
    /// The container's name. Empty for services of the node itself.
    pub(crate) container: String,
    pub(crate) ip: Ipv4Addr,
    pub(crate) node: String,
    pub(crate) health: String,
}

impl CatalogEntry {
    pub(crate) fn passing(service: &str, container: &str, ip: Ipv4Addr, node: &str) -> Self {
        Self {
            service: service.to_owned(),
            container: container.to_owned(),
            ip,
            node: node.to_owned(),
            health: "passing".to_owned(),
        }
    }
}

/// Returns the answers for these names that result from catalog entries.
pub(crate) fn expected_answers<'a>(
    names: impl IntoIterator<Item = String>,
    entries: impl IntoIterator<Item = &'a CatalogEntry>,
) -> DnsAnswers {
    let mut answers: DnsAnswers = names.into_iter().map(|name| (name, [].into())).collect();
    for entry in entries {
        let ips = answers.entry(entry.service.clone()).or_default();
        ips.insert(entry.ip);
    }
    answers
}

/// Runs a query for all items at the same time, and collects the results in order.
pub(crate) fn in_parallel<T: Send, R: Send, C: FromIterator<R>>(
    items: impl Iterator<Item = T>,
    query: impl Fn(T) -> R + Sync,
) -> C {
    thread::scope(|scope| {
        let threads: Vec<_> = items.map(|item| scope.spawn(|| query(item))).collect();
        threads.into_iter().map(|it| it.join().unwrap()).collect()
    })
}

/// Runs a script on a host, and returns its output.
pub(crate) fn query_text(lab: &TestLab, host: &str, script: &str) -> Result<String, String> {
    let output = lab.try_run_args(host, &["sh", "-c", script]);
    match output.is_success() {
        true => Ok(output.out),
        false => Err(format!("{host}: {output:?}")),
    }
}

/// Runs a script on a host that prints JSON.
pub(crate) fn query_json<T: DeserializeOwned>(
    lab: &TestLab,
    host: &str,
    script: &str,
) -> Result<T, String> {
    let text = query_text(lab, host, script)?;
    serde_json::from_str(&text).map_err(|error| format!("{host}: {error}: {text}"))
}

pub(crate) fn query_status(lab: &TestLab, host: &str) -> Result<Status, String> {
    query_json(lab, host, &format!("{BINARY} status --json"))
}

/// Returns the containers that are attached to the router, from the aliases of their links.
pub(crate) fn router_links(
    lab: &TestLab,
    host: &str,
) -> Result<BTreeSet<ContainerAddress>, String> {
    let links: Vec<Value> = query_json(lab, host, "nsenter --net=/run/arpanet2/router ip -j link")?;
    let aliases = links.iter().filter_map(|link| link["ifalias"].as_str());
    let parse = |alias: &str| {
        let mut words = alias.split(' ');
        let container = words.next()?.split('+').next()?.to_owned();
        let ip = words.next()?.split('/').next()?.parse().ok()?;
        Some((container, ip))
    };
    Ok(aliases.filter_map(parse).collect())
}

/// Returns all instances in the output of `status --json`.
pub(crate) fn catalog(status: &Status) -> BTreeSet<CatalogEntry> {
    let mut entries = BTreeSet::new();
    for service in &status.services {
        for instance in &service.instances {
            let container = match instance.id.as_str().split(':').collect::<Vec<_>>()[..] {
                [_, container, _] | [_, container, _, _] => container,
                _ => "",
            };
            entries.insert(CatalogEntry {
                service: service.name.to_string(),
                container: container.to_owned(),
                ip: instance.ip,
                node: instance.node.to_string(),
                health: instance.health.to_string(),
            });
        }
    }
    entries
}

/// Queries the DNS server of a node, from its own host.
pub(crate) fn query_dns(
    lab: &TestLab,
    host: &str,
    node: &str,
    names: impl IntoIterator<Item = String>,
) -> Result<DnsAnswers, String> {
    let query_all = || -> Result<_, Box<dyn std::error::Error>> {
        let namespace = lab.hosts.namespace(host)?;
        let socket = namespace.run(|| UdpSocket::bind("0.0.0.0:0"))??;
        socket.set_read_timeout(Some(DNS_TIMEOUT))?;
        socket.connect(format!("10.253.{node}:53"))?;
        let mut answers = BTreeMap::new();
        for name in names {
            let full_name = Name::from_ascii(format!("{name}.")).unwrap();
            let mut query = Message::query();
            query.add_query(Query::query(full_name, RecordType::A));
            socket.send(&query.to_vec().unwrap())?;
            let mut buffer = [0; 4096];
            let length = socket.recv(&mut buffer)?;
            let response = Message::from_vec(&buffer[..length])?;
            let records = response.answers.iter();
            let ips = records.filter_map(|record| match &record.data {
                RData::A(ip) => Some(ip.0),
                _ => None,
            });
            answers.insert(name, ips.collect());
        }
        Ok(answers)
    };
    query_all().map_err(|error| format!("{host}: DNS: {error}"))
}
