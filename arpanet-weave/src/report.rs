//! The router's report (`GET /report`) in weave 2.8 and 2.9, as far as it is used.
//!
//! Empty lists are `null`, and lists have no order.

use std::net::SocketAddr;

use serde::{Deserialize, Deserializer};

use crate::PeerName;

/// The report.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct WeaveReport {
    pub(crate) ready: bool,
    pub(crate) version: String,
    pub(crate) router: RouterReport,
}

/// The part of the report about the router.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct RouterReport {
    pub(crate) protocol: String,
    pub(crate) encryption: bool,
    pub(crate) name: String,
    pub(crate) nick_name: String,
    pub(crate) port: u16,
    #[serde(default, deserialize_with = "null_is_empty")]
    pub(crate) peers: Vec<ReportedPeer>,
    #[serde(default, deserialize_with = "null_is_empty")]
    pub(crate) unicast_routes: Vec<UnicastRoute>,
    #[serde(default, deserialize_with = "null_is_empty")]
    pub(crate) connections: Vec<ReportedConnection>,
    /// The number of connections that have been closed.
    pub(crate) termination_count: u64,
    /// The configured peers, in their original form.
    #[serde(default, deserialize_with = "null_is_empty")]
    pub(crate) targets: Vec<String>,
}

/// A router that this one knows, or this one itself.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ReportedPeer {
    pub(crate) name: String,
    pub(crate) nick_name: String,
    /// A random number for each start of the router. It uses all 64 bits.
    #[serde(rename = "UID")]
    pub(crate) uid: u64,
    #[serde(default, deserialize_with = "null_is_empty")]
    pub(crate) connections: Vec<PeerConnection>,
}

/// A connection between two routers, as reported by one of them.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct PeerConnection {
    pub(crate) name: String,
    pub(crate) address: String,
    pub(crate) established: bool,
}

/// A route to another router.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct UnicastRoute {
    pub(crate) dest: String,
}

/// A connection of this router, or an attempt to open one.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ReportedConnection {
    pub(crate) address: String,
    pub(crate) outbound: bool,
    pub(crate) state: ConnectionState,
    /// Weave's explanation of the state.
    pub(crate) info: String,
}

impl std::fmt::Display for ReportedConnection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let direction = if self.outbound { "->" } else { "<-" };
        let state = format!("{:?}", self.state).to_lowercase();
        let [address, info] =
            [&self.address, &self.info].map(|text| arpanet_core::Error::sanitize(text));
        write!(f, "{direction} {address:21} {state:11} {info}")
    }
}

/// The state of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ConnectionState {
    /// Both sides are connected. A route follows about a second later.
    Established,
    /// Connected on this side only.
    Pending,
    /// Dialing. Without a response, this lasts until the kernel's timeout.
    Connecting,
    /// Failed, and dialing again.
    Retrying,
    /// Failed, and waiting for the next attempt, if there is one.
    Failed,
    /// A state of another version of weave.
    #[serde(other)]
    Unknown,
}

impl RouterReport {
    /// Returns the router's name. `None` if it is not an Ethernet address.
    pub(crate) fn peer_name(&self) -> Option<PeerName> {
        self.name.parse().ok()
    }

    /// Whether packets can be sent to this router.
    pub(crate) fn has_route(&self, name: PeerName) -> bool {
        let name = name.to_string();
        self.unicast_routes.iter().any(|route| route.dest == name)
    }

    /// Returns the router with this name.
    pub(crate) fn peer(&self, name: PeerName) -> Option<&ReportedPeer> {
        let name = name.to_string();
        self.peers.iter().find(|peer| peer.name == name)
    }

    /// Returns this router's own connection to the one with this name.
    pub(crate) fn connection_with(&self, name: PeerName) -> Option<&PeerConnection> {
        let name = name.to_string();
        let this_router = self.peers.iter().find(|peer| peer.name == self.name)?;
        this_router
            .connections
            .iter()
            .find(|other| other.name == name)
    }

    /// Returns this router's outgoing connection to an endpoint.
    pub(crate) fn outbound_connection(&self, endpoint: SocketAddr) -> Option<&ReportedConnection> {
        let endpoint = endpoint.to_string();
        self.connections
            .iter()
            .find(|connection| connection.outbound && connection.address == endpoint)
    }
}

fn null_is_empty<'de, D, T>(deserializer: D) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de>,
{
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}
