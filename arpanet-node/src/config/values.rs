//! The keys of `config.toml`, and the ways in which people write their values.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use arpanet_core::AppNet;
use ipnet::Ipv4Net;
use toml::Value;

use self::ValueType::{
    Boolean, Choice, Domain, ListenAddress, Networks, Number, Path, Port, PrefixLength, Ranges,
    Servers, Text,
};
use crate::host::resolv_conf::DNS_PORT;

/// All keys, in the order of the template.
pub(super) const KEYS: [(&str, ValueType); 35] = [
    ("state_dir", Path),
    ("run_dir", Path),
    ("name", Text),
    ("advertise", Text),
    ("port", Port),
    ("domain", Domain),
    ("upstreams", Servers),
    ("host_dns", Boolean),
    ("metrics_address", ListenAddress),
    ("log_format", Choice(&["text", "json"])),
    ("networks", Networks),
    ("subnet_pool", Ranges),
    ("subnet_size", PrefixLength),
    ("runtime", Choice(&["docker", "process"])),
    ("docker_socket", Path),
    ("kept_logs_days", Number),
    ("kept_logs_mib", Number),
    ("stack", Choice(&["embedded", "classic"])),
    ("overlay", Choice(&["wireguard", "weave"])),
    ("tunnel", Choice(&["auto", "kernel", "user"])),
    ("tunnel_port", Port),
    ("relay", Boolean),
    ("weaver", Path),
    ("weave_image", Text),
    ("discovery", Choice(&["gossip", "consul"])),
    ("dns", Choice(&["watch", "consul"])),
    ("consul", Path),
    ("consul_image", Text),
    ("consul_datacenter", Text),
    ("consul_token_file", Path),
    ("consul_ca", Path),
    ("consul_certificate", Path),
    ("consul_key", Path),
    ("unprivileged_api_access", Boolean),
    ("docker_api_plaintext", Boolean),
];

/// The type of a setting.
#[derive(Debug, Clone, Copy)]
pub(super) enum ValueType {
    Text,
    Path,
    Domain,
    Boolean,
    Choice(&'static [&'static str]),
    Number,
    Port,
    PrefixLength,
    ListenAddress,
    Servers,
    Networks,
    Ranges,
}

impl ValueType {
    /// Returns a value in the form that serde expects, or `None` if it is invalid.
    pub(super) fn normalize(self, value: &Value) -> Option<Value> {
        let text = match value {
            Value::String(text) => Some(text.trim().to_owned()),
            Value::Integer(number) => Some(number.to_string()),
            Value::Boolean(boolean) => Some(boolean.to_string()),
            _ => None,
        };
        let lower = text.as_deref().map(str::to_ascii_lowercase);
        Some(match self {
            Text => text.filter(|_| !value.is_bool())?.into(),
            Path => text.filter(|_| value.is_str())?.into(),
            Domain => lower.filter(|_| value.is_str())?.trim_matches('.').into(),
            Boolean => match lower?.as_str() {
                "true" | "yes" | "on" | "1" => true.into(),
                "false" | "no" | "off" | "0" => false.into(),
                _ => return None,
            },
            Choice(names) => lower.filter(|name| names.contains(&name.as_str()))?.into(),
            Number => text?.parse::<u32>().ok()?.into(),
            Port => i64::from(text?.parse::<u16>().ok()?).into(),
            PrefixLength => text?.trim_start_matches('/').parse::<u8>().ok()?.into(),
            ListenAddress => listen_address(&lower?)?.to_string().into(),
            Servers => list(value, server_address)?,
            Networks => list(value, |item| item.parse::<AppNet>().ok())?,
            Ranges => list(value, |item| item.parse::<Ipv4Net>().ok())?,
        })
    }

    /// Describes the valid values.
    pub(super) fn description(self) -> String {
        match self {
            Choice(names) => return names.join(" or "),
            Text => "a text",
            Path => "a path",
            Domain => "a domain",
            Boolean => "true or false",
            Number => "a whole number without a unit",
            Port => "a port up to 65535",
            PrefixLength => "a prefix length from 16 to 29",
            ListenAddress => "IP:PORT, localhost:PORT, or :PORT for all IPv4 addresses",
            Servers => "a list of IP or IP:PORT",
            Networks => "a list of subnets from /16 to /30 within 10.0.0.0 to 10.240.255.255",
            Ranges => "a list of subnets with their prefix length",
        }
        .to_owned()
    }
}

/// Parses an array or a single string. Commas and spaces also separate items.
fn list<T: ToString>(value: &Value, parse: impl Fn(&str) -> Option<T>) -> Option<Value> {
    let values = value
        .as_array()
        .map_or(std::slice::from_ref(value), Vec::as_slice);
    let mut items = Vec::new();
    for value in values {
        let is_separator = |letter: char| letter == ',' || letter.is_whitespace();
        let texts = value.as_str()?.split(is_separator);
        for text in texts.filter(|text| !text.is_empty()) {
            items.push(Value::String(parse(text)?.to_string()));
        }
    }
    Some(Value::Array(items))
}

fn listen_address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = match text.rsplit_once(':')? {
        ("" | "*", port) => (Ipv4Addr::UNSPECIFIED, port),
        ("localhost", port) => (Ipv4Addr::LOCALHOST, port),
        _ => return text.parse().ok(),
    };
    Some((ip, port.parse().ok()?).into())
}

fn server_address(text: &str) -> Option<SocketAddr> {
    match text.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(ip) => Some((ip, DNS_PORT).into()),
        Err(_) => text.parse().ok(),
    }
}
