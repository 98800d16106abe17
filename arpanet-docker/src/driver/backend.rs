//! The interface between the driver and the cluster.

use std::fmt;
use std::net::Ipv4Addr;
use std::path::Path;

use arpanet_core::overlay::{ContainerEndpoint, EndpointLink};
use arpanet_core::{AppAddr, AppNet, EndpointId, Result};
use async_trait::async_trait;

/// The operations of the cluster that the network driver needs.
///
/// All methods are idempotent, because the engine and the driver repeat requests whose response was lost. Removing something
/// that does not exist succeeds.
#[async_trait]
pub trait NetworkBackend: fmt::Debug + Send + Sync + 'static {
    /// Returns an unused network, for requests that specify none.
    ///
    /// # Errors
    /// [`Exhausted`](arpanet_core::ErrorKind::Exhausted) if all networks are in use.
    async fn find_free_network(&self) -> Result<AppNet>;

    /// Adds a network that the engine is about to create. Adding it again has no effect.
    ///
    /// # Errors
    /// [`Conflict`](arpanet_core::ErrorKind::Conflict) if the network overlaps another one of the cluster, which the error
    /// names.
    async fn add_network(&self, net: AppNet) -> Result<()>;

    /// Removes a network that the engine of this host is about to remove.
    ///
    /// # Errors
    /// If the change cannot be stored.
    async fn remove_network(&self, net: AppNet) -> Result<()>;

    /// Reserves an address for this host: `ip`, or any free one. Reserving an address again has no effect.
    ///
    /// # Errors
    /// [`Conflict`](arpanet_core::ErrorKind::Conflict) if another container has the address;
    /// [`Exhausted`](arpanet_core::ErrorKind::Exhausted) if the network is full.
    async fn reserve_address(&self, net: AppNet, ip: Option<Ipv4Addr>) -> Result<AppAddr>;

    /// Releases an address.
    ///
    /// # Errors
    /// If the cluster cannot store the change.
    async fn release_address(&self, addr: AppAddr) -> Result<()>;

    /// Creates a link that the engine moves into a container; see
    /// [`Overlay::create_endpoint`](arpanet_core::Overlay::create_endpoint).
    ///
    /// # Errors
    /// Errors of the overlay.
    async fn create_endpoint(&self, endpoint: &ContainerEndpoint) -> Result<EndpointLink>;

    /// Removes a link; see [`Overlay::delete_endpoint`](arpanet_core::Overlay::delete_endpoint).
    ///
    /// # Errors
    /// Errors of the overlay.
    async fn delete_endpoint(&self, endpoint: &EndpointId) -> Result<()>;

    /// Reports the addresses in a sandbox, the network namespace of a container. Without addresses, the container has left all networks.
    ///
    /// Before version 28, Docker creates the namespace at `path` only after this call. The path is in the mount namespace of
    /// the engine; see [`local_path`](crate::local_path).
    async fn update_sandbox(&self, path: &Path, addresses: Vec<AppAddr>) {
        let _ = (path, addresses);
    }

    /// Returns all endpoints with a link; see [`Overlay::container_endpoints`](arpanet_core::Overlay::container_endpoints).
    ///
    /// # Errors
    /// Errors of the overlay.
    async fn container_endpoints(&self) -> Result<Vec<(EndpointId, AppAddr)>>;
}
