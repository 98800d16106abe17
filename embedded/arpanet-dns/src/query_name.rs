//! Parses the names of queries.

use std::borrow::Cow;
use std::net::Ipv4Addr;

use arpanet_core::addr::OVERLAY;
use arpanet_core::discovery::spelling_distance;
use arpanet_core::{Error, ErrorKind, Result, ServiceName};
use hickory_proto::rr::Name;

/// The meaning of a name in a query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QueryName<'a> {
    /// The domain itself, or `10.in-addr.arpa`.
    Apex,
    /// A name that only has subdomains (RFC 8499).
    EmptyNonTerminal,
    /// `[tag.]NAME.service.DOMAIN`, or `_NAME._TAG.service.DOMAIN` (RFC 2782).
    Service { name: &'a str, tag: Option<&'a str> },
    /// `NAME.node.DOMAIN`.
    Node(&'a str),
    /// `0a010005.addr.DOMAIN`: the target of SRV records.
    Addr(Ipv4Addr),
    /// A single label: the name of a service or a node.
    SingleLabel(&'a str),
    /// `D.C.B.A.in-addr.arpa` for an address of the overlay.
    Reverse(Ipv4Addr),
    /// A name in the domain that can't exist.
    Invalid,
    /// A name outside of the domain.
    External,
}

/// The domain that this server answers for.
#[derive(Debug, Clone)]
pub(crate) struct Domain {
    name: Name,
    labels: Vec<String>,
}

impl Domain {
    /// Parses a domain of one or more DNS labels.
    ///
    /// # Errors
    /// [`InvalidInput`](ErrorKind::InvalidInput) for other text.
    pub(crate) fn new(text: &str) -> Result<Self> {
        let invalid = || {
            Error::new(
                ErrorKind::InvalidInput,
                format!("{text:?} is not a valid DNS domain"),
            )
            .with_hint("a domain consists of DNS labels, such as consul or cluster.local")
        };
        // Labels of the domain follow the rules of service names.
        let labels: Vec<String> = text
            .trim_end_matches('.')
            .split('.')
            .map(|label| label.parse().map(|label: ServiceName| label.to_string()))
            .collect::<Result<_>>()
            .map_err(|source| invalid().with_source(source))?;
        let mut name =
            Name::from_labels(labels.iter().map(String::as_bytes)).map_err(|_| invalid())?;
        name.set_fqdn(true);
        Ok(Self { name, labels })
    }

    pub(crate) const fn name(&self) -> &Name {
        &self.name
    }

    /// Returns the name of a subdomain.
    pub(crate) fn subdomain(&self, labels: &[&str]) -> Option<Name> {
        let labels = labels
            .iter()
            .copied()
            .chain(self.labels.iter().map(String::as_str));
        let mut name = Name::from_labels(labels.map(str::as_bytes)).ok()?;
        name.set_fqdn(true);
        Some(name)
    }

    /// Parses the [lower-case labels](lowercase_labels) of a name.
    pub(crate) fn parse_name<'a>(&self, labels: &[&'a str]) -> QueryName<'a> {
        if let Some(below) = strip_domain(labels, &self.labels) {
            return parse_name_in_domain(below);
        }
        match labels {
            [label] => QueryName::SingleLabel(label),
            [.., "in-addr", "arpa"] => parse_reverse_name(&labels[..labels.len() - 2]),
            _ => QueryName::External,
        }
    }
}

/// Returns the labels of a name in lower case. Labels of the domain are always ASCII.
pub(crate) fn lowercase_labels(name: &Name) -> Vec<String> {
    name.iter()
        .map(|label| String::from_utf8_lossy(label).to_ascii_lowercase())
        .collect()
}

/// Replaces underscores with hyphens, as in the names that discovery stores.
pub(crate) fn with_hyphens(name: &str) -> Cow<'_, str> {
    match name.contains('_') {
        true => name.replace('_', "-").into(),
        false => name.into(),
    }
}

/// Returns the labels before a domain. `None` if the name is not in it.
pub(crate) fn strip_domain<'a, 'b>(
    labels: &'a [&'b str],
    domain: &[String],
) -> Option<&'a [&'b str]> {
    let (below, suffix) = labels.split_at_checked(labels.len().checked_sub(domain.len())?)?;
    suffix
        .iter()
        .zip(domain)
        .all(|(label, expected)| spelling_distance(label, expected).is_some())
        .then_some(below)
}

fn parse_name_in_domain<'a>(labels: &[&'a str]) -> QueryName<'a> {
    let service = |name: &'a str, tag| QueryName::Service { name, tag };
    match labels {
        [] => QueryName::Apex,
        ["service" | "node" | "addr"] => QueryName::EmptyNonTerminal,
        [name, tag, "service"] if name.starts_with('_') && tag.starts_with('_') => {
            match &tag[1..] {
                "tcp" | "udp" => service(&name[1..], None),
                tag => service(&name[1..], Some(tag)),
            }
        }
        [tag, "service"] if tag.starts_with('_') => QueryName::EmptyNonTerminal,
        [name, "service"] => service(name, None),
        [tag, name, "service"] => service(name, Some(tag)),
        [name, "node"] => QueryName::Node(name),
        [hex, "addr"] if hex.len() == 8 => u32::from_str_radix(hex, 16)
            .map(Ipv4Addr::from)
            .ok()
            .filter(|ip| OVERLAY.contains(ip))
            .map_or(QueryName::Invalid, QueryName::Addr),
        _ => QueryName::Invalid,
    }
}

/// Parses the labels before `in-addr.arpa`. Addresses outside of the overlay are external.
fn parse_reverse_name<'a>(labels: &[&str]) -> QueryName<'a> {
    let mut octets = [0; 4];
    if labels.len() > octets.len() {
        return QueryName::External;
    }
    for (octet, label) in octets.iter_mut().zip(labels.iter().rev()) {
        match label.parse() {
            Ok(value) => *octet = value,
            Err(_) => return QueryName::External,
        }
    }
    let ip = Ipv4Addr::from(octets);
    match labels.len() {
        _ if !OVERLAY.contains(&ip) => QueryName::External,
        1 => QueryName::Apex,
        4 => QueryName::Reverse(ip),
        _ => QueryName::EmptyNonTerminal,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(domain: &str, name: &str) -> QueryName<'static> {
        let labels = lowercase_labels(&Name::from_ascii(name).unwrap());
        let labels: Vec<&'static str> = labels.into_iter().map(|label| &*label.leak()).collect();
        Domain::new(domain).unwrap().parse_name(&labels)
    }

    const fn service<'a>(name: &'a str, tag: Option<&'a str>) -> QueryName<'a> {
        QueryName::Service { name, tag }
    }

    #[test]
    fn parses_names_in_any_case() {
        assert_eq!(parse("consul", "WEB.Service.CONSUL."), service("web", None));
        assert_eq!(
            parse("consul", "v2.web.service.consul."),
            service("web", Some("v2"))
        );
        assert_eq!(
            parse("consul", "_web._tcp.service.consul."),
            service("web", None)
        );
        assert_eq!(
            parse("consul", "_web._v2.service.consul."),
            service("web", Some("v2"))
        );
        assert_eq!(
            parse("consul", "node1.node.consul."),
            QueryName::Node("node1")
        );
        assert_eq!(parse("consul", "Web"), QueryName::SingleLabel("web"));
        assert_eq!(
            parse("consul", "shop_web_1"),
            QueryName::SingleLabel("shop_web_1")
        );
        assert_eq!(
            parse("consul", "shop_web_1.service.consul."),
            service("shop_web_1", None)
        );
        assert_eq!(
            parse("consul", "0a010005.addr.consul."),
            QueryName::Addr([10, 1, 0, 5].into())
        );
        assert_eq!(parse("consul", "08080808.addr.consul."), QueryName::Invalid);
        assert_eq!(parse("consul", "consul."), QueryName::Apex);
        assert_eq!(
            parse("consul", "service.consul."),
            QueryName::EmptyNonTerminal
        );
        assert_eq!(parse("consul", "a.b.c.service.consul."), QueryName::Invalid);
        assert_eq!(parse("consul", "web.consul."), QueryName::Invalid);
        assert_eq!(
            parse("consul", "web.service.consul.example."),
            QueryName::External
        );
        assert_eq!(parse("consul", "example.com."), QueryName::External);
        assert_eq!(parse("consul", "."), QueryName::External);
    }

    #[test]
    fn treats_other_reverse_names_as_external() {
        let overlay_address = QueryName::Reverse([10, 255, 0, 1].into());
        assert_eq!(parse("consul", "1.0.255.10.in-addr.arpa."), overlay_address);
        for name in [
            "1.0.168.192.in-addr.arpa.",
            "in-addr.arpa.",
            "x.0.255.10.in-addr.arpa.",
        ] {
            assert_eq!(parse("consul", name), QueryName::External, "{name}");
        }
    }

    #[test]
    fn accepts_a_domain_with_several_labels() {
        assert_eq!(
            parse("Cluster.local.", "web.service.cluster.local."),
            service("web", None)
        );
        assert_eq!(
            parse("cluster.local", "local."),
            QueryName::SingleLabel("local")
        );
        for text in ["", ".", "a..b", "under_score", "a b"] {
            assert_eq!(
                Domain::new(text).unwrap_err().kind(),
                ErrorKind::InvalidInput,
                "{text:?}"
            );
        }
    }
}
