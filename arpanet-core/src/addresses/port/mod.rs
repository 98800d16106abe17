//! Docker's syntax for ports, `[[IP:]HOST_PORT:]CONTAINER_PORT[/PROTOCOL]`, and the types that use it.

pub(crate) mod home;
pub(crate) mod ingress;
pub(crate) mod published;

use std::num::NonZeroU16;

/// The unchecked parts of a port.
#[derive(Debug)]
pub(crate) struct PortParts<'a> {
    pub(crate) host_ip: Option<&'a str>,
    pub(crate) host_port: Option<&'a str>,
    pub(crate) container_port: &'a str,
    pub(crate) protocol: &'a str,
}

impl<'a> PortParts<'a> {
    pub(crate) fn split(text: &'a str) -> Self {
        let (ports, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
        let mut parts = ports.rsplitn(3, ':');
        Self {
            container_port: parts.next().unwrap_or_default(),
            host_port: parts.next(),
            host_ip: parts.next(),
            protocol,
        }
    }
}

/// Parses the number of a port, or returns why it is invalid.
pub(crate) fn parse_number(text: &str) -> Result<u16, &'static str> {
    let number = text.parse().map(NonZeroU16::get);
    number.map_err(|_| "each port must be one number from 1 to 65535")
}

/// Returns whether a protocol is UDP, or why it is invalid.
pub(crate) fn is_udp(protocol: &str) -> Result<bool, &'static str> {
    match protocol.to_ascii_lowercase().as_str() {
        "tcp" => Ok(false),
        "udp" => Ok(true),
        _ => Err("the protocol must be tcp or udp"),
    }
}
