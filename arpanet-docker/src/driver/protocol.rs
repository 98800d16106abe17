//! Requests of Docker's protocols for network and IPAM plugins.
//!
//! See `drivers/remote/api` and `ipams/remote/api` in libnetwork
//! (<https://github.com/moby/libnetwork/blob/master/docs/remote.md> and `ipam.md` beside it). Every message is JSON in the body
//! of a POST request to `/METHOD`. Unknown fields are ignored.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::Value;

/// The content type of plugin responses.
pub(crate) const CONTENT_TYPE: &str = "application/vnd.docker.plugins.v1.2+json";

/// The address space of our IPAM driver.
pub(crate) const ADDRESS_SPACE: &str = "ArpanetLocal";

/// The option of a [`RequestAddressRequest`] for the address of a gateway.
const ADDRESS_TYPE_OPTION: &str = "RequestAddressType";
const GATEWAY_ADDRESS_TYPE: &str = "com.docker.network.gateway";

/// The `RouteType` of a route through a router.
pub(crate) const ROUTE_VIA_NEXT_HOP: u8 = 0;
/// The `RouteType` of a route on the endpoint's own link.
pub(crate) const ROUTE_ON_LINK: u8 = 1;

/// `IpamDriver.RequestPool`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct RequestPoolRequest {
    pub(crate) pool: String,
    pub(crate) sub_pool: String,
    pub(crate) v6: bool,
    pub(crate) options: Option<BTreeMap<String, String>>,
}

/// `IpamDriver.ReleasePool`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct ReleasePoolRequest {
    #[serde(rename = "PoolID")]
    pub(crate) pool_id: String,
}

/// `IpamDriver.RequestAddress`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct RequestAddressRequest {
    #[serde(rename = "PoolID")]
    pub(crate) pool_id: String,
    #[serde(rename = "Address")]
    pub(crate) address: String,
    #[serde(rename = "Options")]
    options: Option<BTreeMap<String, Value>>,
}

impl RequestAddressRequest {
    /// Whether the address is for a gateway, and not for a container.
    pub(crate) fn is_gateway(&self) -> bool {
        self.options
            .as_ref()
            .and_then(|options| options.get(ADDRESS_TYPE_OPTION))
            .is_some_and(|kind| kind == GATEWAY_ADDRESS_TYPE)
    }
}

/// `IpamDriver.ReleaseAddress`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ReleaseAddressRequest {
    pub(crate) address: String,
}

/// `NetworkDriver.CreateNetwork`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct CreateNetworkRequest {
    #[serde(rename = "NetworkID")]
    pub(crate) network_id: String,
    #[serde(rename = "IPv4Data")]
    pub(crate) ipv4: Option<Vec<IpamData>>,
    #[serde(rename = "IPv6Data")]
    pub(crate) ipv6: Option<Vec<IpamData>>,
    #[serde(rename = "Options")]
    pub(crate) options: Option<NetworkOptions>,
}

/// The options of a network.
#[derive(Debug, Default, Deserialize)]
pub(crate) struct NetworkOptions {
    /// Those that the user has given.
    #[serde(rename = "com.docker.network.generic")]
    pub(crate) generic: Option<BTreeMap<String, String>>,
}

/// The addresses that the IPAM driver assigned to a network.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct IpamData {
    pub(crate) address_space: String,
    pub(crate) pool: String,
    pub(crate) aux_addresses: Option<BTreeMap<String, String>>,
}

/// `NetworkDriver.DeleteNetwork`.
#[derive(Debug, Deserialize)]
pub(crate) struct NetworkRef {
    #[serde(rename = "NetworkID")]
    pub(crate) network_id: String,
}

/// `NetworkDriver.CreateEndpoint`.
#[derive(Debug, Deserialize)]
pub(crate) struct CreateEndpointRequest {
    #[serde(rename = "NetworkID")]
    pub(crate) network_id: String,
    #[serde(rename = "EndpointID")]
    pub(crate) endpoint_id: String,
    #[serde(rename = "Interface")]
    pub(crate) interface: Option<EndpointInterface>,
    /// Has the `DriverOpts` of the container, beside settings of the engine.
    #[serde(rename = "Options", default)]
    pub(crate) options: serde_json::Value,
}

/// The addresses that the engine has chosen for an endpoint.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct EndpointInterface {
    pub(crate) address: String,
    pub(crate) mac_address: String,
}

/// `NetworkDriver.DeleteEndpoint`, `EndpointOperInfo` and `Leave`.
#[derive(Debug, Deserialize)]
pub(crate) struct EndpointRef {
    #[serde(rename = "EndpointID")]
    pub(crate) endpoint_id: String,
}

/// `NetworkDriver.Join`.
#[derive(Debug, Deserialize)]
pub(crate) struct JoinRequest {
    #[serde(rename = "EndpointID")]
    pub(crate) endpoint_id: String,
    #[serde(rename = "SandboxKey", default)]
    pub(crate) sandbox: String,
}
