//! Handles requests for address pools and addresses.

use std::net::Ipv4Addr;

use arpanet_core::{AppAddr, AppNet, Error, ErrorKind, Result};
use ipnet::Ipv4Net;
use serde_json::{Value, json};

use super::protocol::{
    ReleaseAddressRequest, ReleasePoolRequest, RequestAddressRequest, RequestPoolRequest,
};
use super::state::AddressLease;
use super::{NetworkDriver, SubnetRequest, UNUSED_LEASE_TIMEOUT, invalid_request, unix_time};

/// Parses the CIDR of a network.
pub(super) fn parse_net(cidr: &str) -> Result<AppNet> {
    cidr.parse::<AppNet>()
        .map_err(|error| error.context(format!("{cidr} is not a valid network of the cluster")))
}

/// Parses an `--ip-range`, which must have an address for a container.
fn parse_ip_range(text: &str, net: Option<AppNet>) -> Result<Ipv4Net> {
    let range = text.parse::<Ipv4Net>().ok().zip(net);
    let Some((range, net)) = range.filter(|(range, net)| net.cidr().contains(range)) else {
        return Err(invalid_request(format!(
            "the --ip-range {text} is not a part of the --subnet"
        ))
        .with_hint("give both, as in --subnet 10.1.0.0/16 --ip-range 10.1.128.0/17"));
    };
    let (first, last) = (
        u32::from(net.cidr().network()) + 2,
        u32::from(net.cidr().broadcast()) - 1,
    );
    if u32::from(range.broadcast()) < first || u32::from(range.network()) > last {
        return Err(invalid_request(format!(
            "the --ip-range {text} has no address for a container"
        ))
        .with_hint("the first two addresses of a subnet and the last one are reserved"));
    }
    Ok(range)
}

impl NetworkDriver {
    pub(super) async fn request_pool(&self, request: RequestPoolRequest) -> Result<Value> {
        if request.v6 {
            return Err(invalid_request("the overlay does not support IPv6")
                .with_hint("create the network without --ipv6 and without an IPv6 --subnet"));
        }
        let net = match request.pool.as_str() {
            "" => None,
            cidr => Some(parse_net(cidr)?),
        };
        let ip_range = match request.sub_pool.as_str() {
            "" => None,
            range => Some(parse_ip_range(range, net)?),
        };
        if let Some(net) = net {
            // Reports a conflict early, so that the engine has nothing to undo. `CreateNetwork` adds the network.
            self.check_no_overlap(net, "")?;
        }
        let options = request.options.unwrap_or_default();
        let request = SubnetRequest {
            net,
            ip_range,
            options,
        };
        let net = self.backend.request_subnet(&request).await?;
        Ok(json!({"PoolID": net.to_string(), "Pool": net.to_string(), "Data": {}}))
    }

    pub(super) async fn release_pool(&self, request: ReleasePoolRequest) -> Value {
        if let Ok(net) = request.pool_id.parse() {
            self.backend.release_subnet(net).await;
        }
        json!({})
    }

    pub(super) async fn request_address(&self, request: RequestAddressRequest) -> Result<Value> {
        let net = parse_net(&request.pool_id)?;
        let ip = match request.address.as_str() {
            "" => None,
            text => Some(text.parse::<Ipv4Addr>().map_err(|source| {
                invalid_request(format!("{text} is not an address of {net}")).with_source(source)
            })?),
        };
        if request.is_gateway() {
            // Engines require the address of a gateway, but it is not used: the default route is the engine's own, and the
            // overlay's router is 169.254.1.1.
            let ip = ip.unwrap_or_else(|| Ipv4Addr::from(u32::from(net.cidr().network()) + 1));
            return address_response(net, ip);
        }
        self.release_unused_addresses().await;
        if let Some(ip) = ip
            && let Some(reason) = self.state.get().conflict(ip, unix_time())
        {
            return Err(
                Error::new(ErrorKind::Conflict, reason).with_hint("choose another --ip, or none")
            );
        }
        let addr = self.backend.reserve_address(net, ip).await?;
        let requested_at = unix_time();
        let stored = self.state.change(|state| {
            state
                .leases
                .insert(addr.ip(), AddressLease { addr, requested_at })
        });
        if let Err(error) = stored.await {
            let _ = self.backend.release_address(addr).await;
            return Err(error);
        }
        address_response(net, addr.ip())
    }

    /// Releases an address, unless an endpoint has it. The engine also sends this request after a failed use.
    pub(super) async fn release_address(&self, request: ReleaseAddressRequest) -> Result<Value> {
        let text = request.address.split('/').next().unwrap_or_default();
        let Ok(ip) = text.parse::<Ipv4Addr>() else {
            return Ok(json!({}));
        };
        let state = self.state.get();
        if let Some(lease) = state.leases.get(&ip)
            && state.endpoint_at(ip).is_none()
        {
            self.return_address(lease.addr).await?;
        }
        Ok(json!({}))
    }

    /// Returns an address to the cluster.
    pub(super) async fn return_address(&self, addr: AppAddr) -> Result<()> {
        self.backend.release_address(addr).await?;
        let removed = self.state.change(|state| state.leases.remove(&addr.ip()));
        removed.await.map(drop)
    }

    /// Releases addresses that the engine requested but did not use.
    pub(super) async fn release_unused_addresses(&self) {
        let before = unix_time().saturating_sub(UNUSED_LEASE_TIMEOUT.as_secs());
        for addr in self.state.get().unused_leases(before) {
            if let Err(error) = self.return_address(addr).await {
                tracing::warn!(%addr, %error, "cannot release an unused address");
            }
        }
    }
}

/// Creates the response for an address, with the prefix length of its network.
fn address_response(net: AppNet, ip: Ipv4Addr) -> Result<Value> {
    if !net.contains(ip) {
        return Err(invalid_request(format!("{ip} is not in {net}"))
            .with_hint("choose an address of the network"));
    }
    Ok(json!({"Address": format!("{ip}/{}", net.cidr().prefix_len()), "Data": {}}))
}
