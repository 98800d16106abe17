//! The state of the driver. It is stored in a file, because engines do not repeat their requests after a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use arpanet_core::blocking::PersistedValue;
use arpanet_core::network::Confinement;
use arpanet_core::{AppAddr, AppNet, EndpointId, Result};
use arpanet_util::file::replace_file_unsynced;
use arpanet_util::input::{self, MAX_STATE_BYTES};
use arpanet_util::state_format::{self, UnknownFields};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::file_error;

/// Networks, addresses and endpoints of the engine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct DriverState {
    /// Networks by the engine's id.
    pub(super) networks: BTreeMap<String, NetworkConfig>,
    /// Addresses that are reserved for the engine, with or without an endpoint.
    pub(super) leases: BTreeMap<Ipv4Addr, AddressLease>,
    pub(super) endpoints: BTreeMap<EndpointId, EndpointState>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NetworkConfig {
    pub(super) net: AppNet,
    /// Addresses that are never assigned to containers (`--aux-address`).
    #[serde(default)]
    pub(super) reserved: BTreeSet<Ipv4Addr>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AddressLease {
    pub(super) addr: AppAddr,
    /// Time of the request, in seconds since 1970.
    pub(super) requested_at: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EndpointState {
    /// The engine's id of the endpoint's network.
    pub(super) network: String,
    pub(super) addr: AppAddr,
    /// The MAC address that the engine requested.
    #[serde(default)]
    pub(super) mac: Option<[u8; 6]>,
    /// The engine's key of the container's network namespace, while the endpoint is joined.
    #[serde(default)]
    pub(super) sandbox: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) confinement: Option<Confinement>,
}

impl DriverState {
    /// Iterates over the endpoints that have joined a sandbox.
    fn joined(&self, sandbox: &str) -> impl Iterator<Item = (&EndpointId, &EndpointState)> {
        let endpoints = self.endpoints.iter();
        endpoints.filter(move |(_, endpoint)| endpoint.sandbox.as_deref() == Some(sandbox))
    }

    /// Returns all endpoints of a sandbox if one of them confines it, and otherwise none.
    pub(super) fn confinements_in(&self, sandbox: &str) -> Vec<(AppAddr, Confinement)> {
        let joined = || self.joined(sandbox).map(|(_, endpoint)| endpoint);
        if joined().all(|endpoint| endpoint.confinement.is_none()) {
            return Vec::new();
        }
        let limits = |endpoint: &EndpointState| endpoint.confinement.clone().unwrap_or_default();
        joined()
            .map(|endpoint| (endpoint.addr, limits(endpoint)))
            .collect()
    }

    /// Returns the endpoint that has this address.
    pub(super) fn endpoint_at(&self, ip: Ipv4Addr) -> Option<&EndpointId> {
        let mut endpoints = self.endpoints.iter();
        endpoints.find_map(|(id, endpoint)| (endpoint.addr.ip() == ip).then_some(id))
    }

    /// Whether a network has this `--aux-address`.
    pub(super) fn is_auxiliary(&self, ip: Ipv4Addr) -> bool {
        self.networks.values().any(|net| net.reserved.contains(&ip))
    }

    /// Returns unused addresses that were requested before this time, in seconds since 1970.
    pub(super) fn unused_leases(&self, before: u64) -> Vec<AppAddr> {
        let is_in_use = |ip| self.endpoint_at(ip).is_some() || self.is_auxiliary(ip);
        self.leases
            .values()
            .filter(|lease| lease.requested_at <= before && !is_in_use(lease.addr.ip()))
            .map(|lease| lease.addr)
            .collect()
    }

    /// Returns the reason why an address cannot be assigned again, or `None` if the engine may have repeated its request.
    pub(super) fn conflict(&self, ip: Ipv4Addr, now: u64) -> Option<String> {
        if let Some(id) = self.endpoint_at(ip) {
            let id = id.as_str().get(..12).unwrap_or(id.as_str());
            return Some(format!(
                "{ip} is already the address of endpoint {id} on this host"
            ));
        }
        if self.is_auxiliary(ip) {
            return Some(format!("{ip} is reserved by the network's --aux-address"));
        }
        let lease = self.leases.get(&ip)?;
        (now.saturating_sub(lease.requested_at) < REPEATED_REQUEST_SECS)
            .then(|| format!("{ip} has just been assigned to another container on this host"))
    }

    /// Returns another network of this engine that overlaps `net`.
    pub(super) fn overlapping_network(&self, net: AppNet, except: &str) -> Option<AppNet> {
        self.networks
            .iter()
            .filter(|(id, _)| *id != except)
            .map(|(_, other)| other.net)
            .find(|other| other.overlaps(net))
    }

    /// Returns the sandboxes that have an endpoint.
    pub(super) fn sandboxes(&self) -> BTreeSet<&str> {
        self.endpoints
            .values()
            .filter_map(|endpoint| endpoint.sandbox.as_deref())
            .collect()
    }

    pub(super) fn addresses_in(&self, sandbox: &str) -> Vec<AppAddr> {
        let joined = self.joined(sandbox);
        joined.map(|(_, endpoint)| endpoint.addr).collect()
    }

    /// Whether another endpoint has already added the overlay routes to a container.
    pub(super) fn has_overlay_routes(&self, sandbox: &str, except: &EndpointId) -> bool {
        self.joined(sandbox).any(|(id, _)| id != except)
    }
}

/// A second request for an address within this time comes from another container. In seconds.
const REPEATED_REQUEST_SECS: u64 = 10;

/// Opens the state that an earlier process stored in this file. A corrupt file counts as empty: only a power failure damages
/// it, which ends all endpoints anyway.
pub(super) fn open(path: PathBuf) -> Result<PersistedValue<DriverState>> {
    let (state, unknown_fields) = read_json(&path, "the state of the network driver is corrupt")?;
    Ok(PersistedValue::new(state, move |state| {
        write_json(&path, state, &unknown_fields)
    }))
}

/// Reads a value from JSON. Returns the default if the file is missing or damaged, and logs `warning` for a damaged one.
pub(super) fn read_json<T: Default + Serialize + DeserializeOwned>(
    path: &Path,
    warning: &str,
) -> Result<(T, UnknownFields)> {
    match input::read(path, MAX_STATE_BYTES) {
        Ok(bytes) => Ok(state_format::decode(&bytes).unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), %error, "{warning}");
            Default::default()
        })),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Default::default()),
        Err(error) => Err(file_error(path, "read", error)),
    }
}

/// Writes a value as JSON. Replaces the file atomically.
pub(super) fn write_json(
    path: &Path,
    value: &impl Serialize,
    unknown_fields: &UnknownFields,
) -> Result<()> {
    let write = || {
        if let Some(directory) = path.parent() {
            fs::create_dir_all(directory)?;
        }
        replace_file_unsynced(path, &unknown_fields.encode(value)?, 0o600)
    };
    write().map_err(|error| file_error(path, "written", error))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(addr: &str, requested_at: u64) -> (Ipv4Addr, AddressLease) {
        let addr: AppAddr = addr.parse().unwrap();
        (addr.ip(), AddressLease { addr, requested_at })
    }

    fn endpoint(addr: &str, sandbox: Option<&str>) -> EndpointState {
        EndpointState {
            network: "n1".to_owned(),
            addr: addr.parse().unwrap(),
            mac: None,
            confinement: None,
            sandbox: sandbox.map(str::to_owned),
        }
    }

    fn example_state() -> DriverState {
        let network = NetworkConfig {
            net: "10.1.0.0/16".parse().unwrap(),
            reserved: ["10.1.0.9".parse().unwrap()].into(),
        };
        DriverState {
            networks: [("n1".to_owned(), network)].into(),
            leases: [
                lease("10.1.0.5/16", 100),
                lease("10.1.0.6/16", 100),
                lease("10.1.0.9/16", 100),
            ]
            .into(),
            endpoints: [("e1".parse().unwrap(), endpoint("10.1.0.5/16", Some("s1")))].into(),
        }
    }

    #[test]
    fn reports_leases_without_an_endpoint_as_unused() {
        let idle = |latest| example_state().unused_leases(latest);
        assert!(idle(99).is_empty());
        assert_eq!(idle(100), ["10.1.0.6/16".parse().unwrap()]);
    }

    #[test]
    fn rejects_addresses_in_use_but_accepts_repeated_requests() {
        let conflict = |ip: &str, now| example_state().conflict(ip.parse().unwrap(), now);
        assert!(conflict("10.1.0.5", 500).unwrap().contains("e1"));
        assert!(conflict("10.1.0.9", 500).unwrap().contains("aux"));
        assert!(conflict("10.1.0.6", 105).is_some());
        assert!(conflict("10.1.0.6", 110).is_none());
        assert!(conflict("10.1.0.7", 100).is_none());
    }

    #[test]
    fn finds_another_endpoint_with_overlay_routes() {
        let state = example_state();
        let (one, two) = ("e1".parse().unwrap(), "e2".parse().unwrap());
        assert!(state.has_overlay_routes("s1", &two));
        assert!(!state.has_overlay_routes("s1", &one));
        assert!(!state.has_overlay_routes("s2", &two));
    }

    #[tokio::test]
    async fn reads_stored_state_and_ignores_a_corrupt_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("driver/state.json");
        let stored = open(path.clone()).unwrap();
        stored
            .change(|state| *state = example_state())
            .await
            .unwrap();
        assert_eq!(*open(path.clone()).unwrap().get(), example_state());
        fs::write(&path, b"{").unwrap();
        assert_eq!(*open(path).unwrap().get(), DriverState::default());
    }

    #[tokio::test]
    async fn keeps_the_old_state_if_writing_fails() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("driver/state.json");
        let stored = open(path).unwrap();
        fs::write(directory.path().join("driver"), b"").unwrap();
        let changed = stored.change(|state| *state = example_state()).await;
        assert!(changed.is_err());
        assert_eq!(*stored.get(), DriverState::default());
    }

    #[test]
    fn state_format_1_opens_whole() {
        // The nodes in `history` have confined endpoints.
        let names = ["docker", "history/node1", "history/node2"];
        let directories = names.map(arpanet_testkit::state_fixtures::find).concat();
        for path in directories.iter().map(|own| own.join("driver.json")) {
            let stored: serde_json::Value =
                serde_json::from_slice(&fs::read(path).unwrap()).unwrap();
            let decoded: DriverState = serde_json::from_value(stored.clone()).unwrap();
            assert_eq!(serde_json::json!(decoded), stored);
        }
    }
}
