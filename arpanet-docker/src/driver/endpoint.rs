//! Handles requests for endpoints.

use arpanet_core::addr::{ROUTER_ADDRESS, node_range};
use arpanet_core::network::Confinement;
use arpanet_core::overlay::{ContainerEndpoint, EndpointLink};
use arpanet_core::{AppAddr, EndpointId, Error, ErrorKind, Result};
use ipnet::Ipv4Net;
use serde_json::{Value, json};

use super::protocol::{
    CreateEndpointRequest, EndpointRef, JoinRequest, ROUTE_ON_LINK, ROUTE_VIA_NEXT_HOP,
};
use super::state::EndpointState;
use super::{NetworkDriver, invalid_request};

/// Prefix of interface names in containers; a number follows.
const INTERFACE_PREFIX: &str = "eth";

impl NetworkDriver {
    pub(super) async fn create_endpoint(&self, request: CreateEndpointRequest) -> Result<Value> {
        let id: EndpointId = request.endpoint_id.parse()?;
        let interface = request.interface.unwrap_or_default();
        let addr: AppAddr = interface.address.parse().map_err(|error: Error| {
            error.context(format!(
                "{:?} is not an address of the cluster",
                interface.address
            ))
        })?;
        let mac = match interface.mac_address.as_str() {
            "" => None,
            text => Some(parse_mac(text)?),
        };
        let confinement = request.options[Confinement::DRIVER_OPTION]
            .as_str()
            .map(serde_json::from_str);
        let confinement = confinement.transpose().map_err(|source| {
            invalid_request(format!(
                "the option {} is invalid",
                Confinement::DRIVER_OPTION
            ))
            .with_source(source)
        })?;
        let endpoint = EndpointState {
            network: request.network_id,
            addr,
            mac,
            sandbox: None,
            confinement,
        };
        // Stored before the link is created, so that no unknown link is left after a crash.
        self.state
            .change(|state| state.endpoints.insert(id.clone(), endpoint))
            .await?;
        let link = match self.ensure_link(&id).await {
            Ok(link) => link,
            Err(error) => {
                // The engine never deletes an endpoint whose creation failed.
                if let Err(error) = self.remove_endpoint(&id).await {
                    tracing::warn!(%addr, %error, "cannot remove an incomplete endpoint");
                }
                return Err(error);
            }
        };
        // The response must not repeat a MAC address that the engine requested.
        Ok(match mac {
            Some(_) => json!({"Interface": {}}),
            None => json!({"Interface": {"MacAddress": format_mac(link.mac)}}),
        })
    }

    pub(super) async fn endpoint_info(&self, request: EndpointRef) -> Result<Value> {
        let Some(addr) = self.address_of(&request.endpoint_id.parse()?) else {
            return Ok(json!({"Value": {}}));
        };
        // This is the last request before the container starts.
        if let Some(files) = self.hosts_files.get() {
            files.correct_entry(addr.ip()).await;
        }
        Ok(json!({"Value": {"address": addr.to_string()}}))
    }

    fn address_of(&self, id: &EndpointId) -> Option<AppAddr> {
        Some(self.state.get().endpoints.get(id)?.addr)
    }

    pub(super) async fn delete_endpoint(&self, request: EndpointRef) -> Result<Value> {
        // An endpoint with an invalid id was never created.
        if let Ok(id) = request.endpoint_id.parse() {
            self.remove_endpoint(&id).await?;
        }
        Ok(json!({}))
    }

    pub(super) async fn remove_endpoint(&self, id: &EndpointId) -> Result<()> {
        self.backend.delete_endpoint(id).await?;
        let removed = self.state.change(|state| state.endpoints.remove(id));
        if let Some(sandbox) = removed.await?.and_then(|endpoint| endpoint.sandbox) {
            self.report_sandbox(&sandbox).await;
        }
        Ok(())
    }

    pub(super) async fn report_sandbox(&self, sandbox: &str) {
        let addresses = self.state.get().addresses_in(sandbox);
        self.backend
            .update_sandbox(sandbox.as_ref(), addresses)
            .await;
    }

    pub(super) async fn confine_sandbox(&self, sandbox: &str) -> Result<()> {
        let endpoints = self.state.get().confinements_in(sandbox);
        if endpoints.is_empty() {
            return Ok(());
        }
        self.backend
            .confine_sandbox(sandbox.as_ref(), endpoints)
            .await
    }

    pub(super) async fn join(&self, request: JoinRequest) -> Result<Value> {
        let id: EndpointId = request.endpoint_id.parse()?;
        let link = self.ensure_link(&id).await?;
        let updated = self.state.change(|state| {
            let has_routes = state.has_overlay_routes(&request.sandbox, &id);
            if let Some(endpoint) = state.endpoints.get_mut(&id) {
                endpoint.sandbox = Some(request.sandbox.clone());
            }
            has_routes
        });
        let has_routes = updated.await?;
        // The engine starts no container whose endpoint cannot join.
        self.confine_sandbox(&request.sandbox).await?;
        self.report_sandbox(&request.sandbox).await;
        if let Some((files, addr)) = self.hosts_files.get().zip(self.address_of(&id)) {
            files.expect_entry(&request.sandbox, addr.ip()).await;
        }
        // The engine rejects a second route to the same destination. If the first endpoint leaves, the routes of the overlay's
        // attachment remain, which have a higher metric.
        let mut routes = Vec::new();
        if !has_routes {
            let router = format!("{ROUTER_ADDRESS}/32");
            routes.push(json!({"Destination": router, "RouteType": ROUTE_ON_LINK, "NextHop": ""}));
            for range in Ipv4Net::aggregate(&node_range().to_vec()) {
                routes.push(json!({
                    "Destination": range,
                    "RouteType": ROUTE_VIA_NEXT_HOP,
                    "NextHop": ROUTER_ADDRESS,
                }));
            }
        }
        Ok(json!({
            "InterfaceName": {"SrcName": link.name, "DstPrefix": INTERFACE_PREFIX},
            "StaticRoutes": routes,
        }))
    }

    pub(super) async fn leave(&self, request: EndpointRef) -> Result<Value> {
        if let Ok(id) = request.endpoint_id.parse::<EndpointId>() {
            let left = self
                .state
                .change(|state| state.endpoints.get_mut(&id)?.sandbox.take());
            if let Some(sandbox) = left.await? {
                self.report_sandbox(&sandbox).await;
                if let Some((files, addr)) = self.hosts_files.get().zip(self.address_of(&id)) {
                    files.remove_entry(&sandbox, addr.ip()).await;
                }
            }
        }
        Ok(json!({}))
    }

    /// Creates the link of a stored endpoint, or returns the existing one.
    async fn ensure_link(&self, id: &EndpointId) -> Result<EndpointLink> {
        let endpoint = self.state.get().endpoints.get(id).cloned();
        let Some(endpoint) = endpoint else {
            return Err(
                Error::new(ErrorKind::NotFound, format!("there is no endpoint {id}"))
                    .with_hint("disconnect the container from the network, and connect it again"),
            );
        };
        let endpoint_spec = ContainerEndpoint::new(id.clone(), endpoint.addr).mac(endpoint.mac);
        self.backend.create_endpoint(&endpoint_spec).await
    }
}

fn parse_mac(text: &str) -> Result<[u8; 6]> {
    let bytes: Option<Vec<u8>> = text
        .split(':')
        .map(|part| u8::from_str_radix(part, 16).ok())
        .collect();
    bytes
        .and_then(|bytes| <[u8; 6]>::try_from(bytes).ok())
        .ok_or_else(|| invalid_request(format!("{text:?} is not a MAC address")))
}

fn format_mac(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_formatted_mac_addresses() {
        let mac = [2, 0xa2, 10, 1, 0, 5];
        assert_eq!(format_mac(mac), "02:a2:0a:01:00:05");
        assert_eq!(parse_mac("02:A2:0a:01:00:05").unwrap(), mac);
        for invalid in [
            "",
            "02:a2:0a:01:00",
            "02:a2:0a:01:00:05:06",
            "02:a2:0a:01:00:xx",
        ] {
            assert!(parse_mac(invalid).is_err(), "{invalid}");
        }
    }
}
