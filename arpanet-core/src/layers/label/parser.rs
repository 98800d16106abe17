//! Converts the labels of a container into its configuration, and describes the invalid ones.

use std::collections::BTreeMap;
use std::fmt;

use super::values::{
    deduplicate, invalid, parse_addr, parse_count, parse_duration, parse_port, parse_weave_cidr,
};
use super::{
    ALL_PUBLISHED_PORTS, CHECK, CHECK_FALL, CHECK_INTERVAL, CHECK_RISE, CHECK_START, CHECK_TIMEOUT,
    GROUP, INGRESS, INGRESS_PREFER, IP, LEADER, NET, PLACEMENT, PLUGIN, PORT, PUBLISHED, SERVICE,
    TAGS, URL, URLS, WEAVE_CIDR, unknown,
};
use crate::addr::PluginBlock;
use crate::conventions::is_one_off;
use crate::ingress::UrlBinding;
use crate::port::home::HomePorts;
use crate::port::ingress::IngressPort;
use crate::runtime::{Check, ContainerSpec, NetRequest, Probe, ServiceRequest};
use crate::{Error, ExactName, Result, ServiceName, Tag};

/// Limits the reported problems of a list of ports.
const MAX_PORT_PROBLEMS: usize = 8;

/// The network configuration of a container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LabelConfig {
    /// The container's networks. An address implies its network.
    pub nets: Vec<NetRequest>,
    /// The service that the container provides.
    pub service: Option<ServiceRequest>,
    /// The container's health checks.
    pub checks: Vec<Check>,
    /// The probe that only the leader of the container's group passes.
    pub leader: Option<Probe>,
    /// The plugin subnet in which the container has this node's address.
    pub plugin: Option<PluginBlock>,
    /// The ports that all nodes forward to the container.
    pub ingress: Vec<IngressPort>,
    /// See [`ContainerSpec::ingress_prefers_local`].
    pub ingress_prefers_local: bool,
    /// The ports that open on the container's home node.
    pub published: Option<HomePorts>,
    /// A description of each invalid setting. The other settings remain valid.
    pub problems: Vec<String>,
    /// The problem that prevents a requested health check. Such a container counts as failing.
    pub invalid_check: Option<String>,
}

impl LabelConfig {
    /// Whether there are neither settings nor problems.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Replaces the settings of a container spec. Returns the problems, which belong in the
    /// [container](crate::runtime::Container::problems).
    pub fn apply_to(self, spec: &mut ContainerSpec) -> Vec<String> {
        spec.nets = self.nets;
        spec.service = self.service;
        spec.checks = self.checks;
        spec.plugin = self.plugin;
        spec.ingress = self.ingress;
        spec.ingress_prefers_local = self.ingress_prefers_local;
        self.problems
    }
}

/// Parses a container's labels and the value of `WEAVE_CIDR`.
///
/// ```
/// use arpanet_core::label;
/// let labels = [(label::NET, "10.1.0.0/16"), (label::SERVICE, "web"), (label::PORT, "80")]
///     .map(|(name, value)| (name.to_owned(), value.to_owned()));
/// let config = label::parse(&labels.into(), None);
/// assert!(config.problems.is_empty());
/// assert_eq!(config.service.unwrap().port, 80);
/// assert_eq!(config.nets, ["10.1.0.0/16".parse()?]);
/// # Ok::<(), arpanet_core::Error>(())
/// ```
#[must_use]
pub fn parse(labels: &BTreeMap<String, String>, weave_cidr: Option<&str>) -> LabelConfig {
    let mut parser = LabelParser {
        labels,
        problems: Vec::new(),
    };
    let nets = parser.nets(weave_cidr.unwrap_or_default());
    let service = parser.service();
    let url_port = parser.url_port();
    let check = parser.check(service.as_ref(), url_port);
    let is_invalid = check.is_none() && labels.contains_key(CHECK);
    // The probe is parsed last.
    let mut invalid_check = parser.problems.last().filter(|_| is_invalid).cloned();
    let leader = parser.leader(service.as_ref(), url_port);
    let plugin = parser.parse_one(PLUGIN, |text| {
        let block = text.parse().ok().and_then(PluginBlock::new);
        block.ok_or_else(|| invalid("a plugin subnet is a number from 241 to 252"))
    });
    let published = parser.get(PUBLISHED).filter(|text| !text.is_empty());
    let published = published.and_then(|_| parser.parse_one(PUBLISHED, str::parse));
    let (ingress, ingress_prefers_local) = parser.ingress(published.as_ref());
    for label in labels.keys().filter_map(|name| unknown::find(name)) {
        if label.is_misspelling_of(CHECK) && check.is_none() {
            invalid_check.get_or_insert_with(|| label.to_string());
        }
        parser.problems.push(label.to_string());
    }
    LabelConfig {
        nets,
        service,
        checks: check.into_iter().collect(),
        leader,
        plugin,
        ingress,
        ingress_prefers_local,
        published,
        problems: parser.problems,
        invalid_check,
    }
}

/// Limits the length of a text in a problem, and escapes its control characters.
pub(super) fn shorten(text: &str) -> String {
    const MAX_CHARACTERS: usize = 200;
    let mut short = String::new();
    for letter in text.chars().take(MAX_CHARACTERS) {
        match letter.is_control() {
            true => short.extend(letter.escape_default()),
            false => short.push(letter),
        }
    }
    short.extend(text.chars().nth(MAX_CHARACTERS).map(|_| '…'));
    short
}

struct LabelParser<'a> {
    labels: &'a BTreeMap<String, String>,
    problems: Vec<String>,
}

impl<'a> LabelParser<'a> {
    fn get(&self, label: &str) -> Option<&'a str> {
        let value = self.labels.get(label)?.trim();
        // In a list of a Compose file, and in the file of `--label-file`, quotes become part of the value.
        let unquoted = |quote: char| value.strip_prefix(quote)?.strip_suffix(quote);
        Some(unquoted('"').or(unquoted('\'')).map_or(value, str::trim))
    }

    fn report(&mut self, name: &str, value: impl fmt::Display, error: &Error) {
        let hint = error.hint().map(|hint| format!(" ({hint})"));
        let hint = hint.unwrap_or_default();
        let (value, error) = (shorten(&value.to_string()), shorten(&error.to_string()));
        self.problems
            .push(format!("{name}={value} is invalid: {error}{hint}"));
    }

    /// Reports each of the `dependent` labels that is set without the `required` one.
    fn require(&mut self, required: &str, dependent: &[&str]) {
        for label in dependent {
            if self.get(label).is_some() && self.get(required).is_none() {
                self.problems
                    .push(format!("{label} has no effect without {required}"));
            }
        }
    }

    /// Parses a label with a single value.
    fn parse_one<T>(&mut self, label: &str, read: impl FnOnce(&str) -> Result<T>) -> Option<T> {
        let text = self.get(label)?;
        read(text)
            .map_err(|error| self.report(label, text, &error))
            .ok()
    }

    /// Parses a list of values.
    fn parse_list<T>(
        &mut self,
        name: &str,
        text: &str,
        separator: char,
        mut read: impl FnMut(&str) -> Result<T>,
    ) -> Vec<T> {
        let parts = text.split(separator).map(str::trim);
        let parts = parts.filter(|part| !part.is_empty());
        let mut values = Vec::new();
        for part in parts {
            match read(part) {
                Ok(value) => values.push(value),
                Err(error) => self.report(name, part, &error),
            }
        }
        values
    }

    fn nets(&mut self, weave_cidr: &str) -> Vec<NetRequest> {
        let text = self.get(NET).unwrap_or_default();
        let mut requests = self.parse_list(NET, text, ',', |part| match part.parse()? {
            NetRequest::Addr(addr) => Err(invalid(format!("{addr} is an address, not a network"))
                .with_hint(format!("write {IP}={addr}"))),
            net => Ok(net),
        });
        let text = self.get(IP).unwrap_or_default();
        let nets = requests.clone();
        requests.extend(self.parse_list(IP, text, ',', |part| parse_addr(part, &nets)));
        requests.extend(
            self.parse_list(WEAVE_CIDR, weave_cidr, ' ', parse_weave_cidr)
                .into_iter()
                .flatten(),
        );
        deduplicate(&requests)
    }

    fn service(&mut self) -> Option<ServiceRequest> {
        let port = self.parse_one(PORT, parse_port);
        let text = self.get(TAGS).unwrap_or_default();
        let tags: Vec<Tag> = self.parse_list(TAGS, text, ',', str::parse);
        match self.get(URL).filter(|urls| !urls.is_empty()) {
            Some(_) => self.require(SERVICE, &[TAGS]),
            None => self.require(SERVICE, &[PORT, TAGS]),
        }
        let name = self.parse_one::<ServiceName>(SERVICE, str::parse)?;
        let mut service = ServiceRequest::new(name, port.unwrap_or(0));
        service.tags = tags;
        Some(service)
    }

    /// Returns the port behind the container's URLs.
    fn url_port(&mut self) -> Option<u16> {
        let mut labels = self.labels.iter();
        labels.find(|(name, urls)| super::split_port(name).0 == URL && !urls.trim().is_empty())?;
        if self.get(PLACEMENT).is_none() {
            self.problems.push(format!(
                "{URL} has no effect outside of the cluster endpoint (create the container with docker --context arpanet2 compose)"
            ));
        }
        match self.get(URLS).map(str::parse::<UrlBinding>) {
            Some(Ok(binding)) => Some(binding.port),
            // A container of `compose run` has the labels of its service, and gets no requests.
            _ => parse_port(self.get(PORT)?).ok(),
        }
    }

    fn ingress(&mut self, published: Option<&HomePorts>) -> (Vec<IngressPort>, bool) {
        let mut ports = Vec::new();
        if is_one_off(self.labels) {
            return (ports, false);
        }
        let text = self.get(INGRESS).unwrap_or_default();
        // Spaces separate ports, too, unless they are inside of one.
        let parts = text
            .split(',')
            .map(|part| match part.parse::<IngressPort>() {
                Ok(_) => part.to_owned(),
                Err(_) => part.replace(char::is_whitespace, ","),
            });
        let text = Vec::from_iter(parts).join(",");
        let known_problems = self.problems.len();
        self.parse_list(INGRESS, &text, ',', |part| {
            let listed = match published {
                _ if !part.eq_ignore_ascii_case(ALL_PUBLISHED_PORTS) => vec![part.parse()?],
                Some(published) => published.for_ingress().collect(),
                None => {
                    let message = "the cluster endpoint has not published a port of the container";
                    return Err(invalid(message).with_hint("list the ports, as in 8080:80"));
                }
            };
            for port in listed {
                if !ports.contains(&port) {
                    port.check_after(&ports)?;
                    ports.push(port);
                }
            }
            Ok(())
        });
        self.problems.truncate(known_problems + MAX_PORT_PROBLEMS);
        self.require(INGRESS, &[INGRESS_PREFER]);
        let prefers_local = self.parse_one(INGRESS_PREFER, |text| {
            match text.to_ascii_lowercase().as_str() {
                "local" => Ok(true),
                "any" => Ok(false),
                _ => Err(invalid("the value must be local or any")),
            }
        });
        (ports, prefers_local.unwrap_or_default())
    }

    fn check(&mut self, service: Option<&ServiceRequest>, url_port: Option<u16>) -> Option<Check> {
        let interval = self.parse_one(CHECK_INTERVAL, parse_duration);
        let timeout = self.parse_one(CHECK_TIMEOUT, parse_duration);
        let start_period = self.parse_one(CHECK_START, parse_duration);
        let rise = self.parse_one(CHECK_RISE, parse_count);
        let fall = self.parse_one(CHECK_FALL, parse_count);
        self.require(
            CHECK,
            &[
                CHECK_INTERVAL,
                CHECK_TIMEOUT,
                CHECK_RISE,
                CHECK_FALL,
                CHECK_START,
            ],
        );
        let probe = self.probe(CHECK, service, url_port)?;
        Some(Check {
            probe,
            interval,
            timeout,
            rise,
            fall,
            start_period,
        })
    }

    fn leader(&mut self, service: Option<&ServiceRequest>, url_port: Option<u16>) -> Option<Probe> {
        self.get(LEADER).filter(|text| !text.is_empty())?;
        let Some(group) = self.get(GROUP).filter(|name| !name.is_empty()) else {
            self.problems
                .push(format!("{LEADER} has no effect without {GROUP}"));
            return None;
        };
        if group.contains('.') || group.parse::<ExactName>().is_err() {
            let error = invalid(format!("with {LEADER}, it must be a host name"))
                .with_hint("use letters, digits, - and _, with a letter or digit at both ends");
            self.report(GROUP, group, &error);
            return None;
        }
        self.probe(LEADER, service, url_port)
    }

    fn probe(
        &mut self,
        label: &str,
        service: Option<&ServiceRequest>,
        url_port: Option<u16>,
    ) -> Option<Probe> {
        let has_port = service.is_some_and(|service| service.port != 0);
        self.parse_one(label, |text| {
            let mut probe: Probe = text.parse()?;
            if let Probe::Http { port, .. } | Probe::Tcp { port } = &mut probe {
                *port = port.or(url_port.filter(|_| !has_port));
            }
            match probe {
                Probe::Http { port: None, .. } | Probe::Tcp { port: None } if !has_port => {
                    Err(invalid("no port is known")
                        .with_hint(format!("add it here, or set {SERVICE} and {PORT}")))
                }
                probe => Ok(probe),
            }
        })
    }
}
