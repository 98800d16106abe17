//! The listener of the page.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use arpanet_client::NodeClient;
use arpanet_core::{Error, ErrorKind, Result};
use axum::serve::ListenerExt;
use tokio::net::TcpListener;

use crate::access::Access;
use crate::routes;

/// A server of the page, with its own random token.
#[derive(Debug)]
pub struct UiServer {
    listener: TcpListener,
    address: SocketAddr,
    access: Access,
}

impl UiServer {
    /// Listens at an address. Port 0 selects a free one. The server uses HTTP without encryption.
    ///
    /// # Errors
    /// - [`ErrorKind::Conflict`] if the port is in use
    /// - [`ErrorKind::InvalidInput`] if this host does not have the IP address
    /// - [`ErrorKind::PermissionDenied`] if the port is reserved for root
    /// - [`ErrorKind::Unavailable`] for other failures
    pub async fn bind(address: SocketAddr) -> Result<Self> {
        let failed = |source: io::Error| {
            let (kind, reason) = match source.kind() {
                io::ErrorKind::AddrInUse => {
                    (ErrorKind::Conflict, "another program uses the port".into())
                }
                io::ErrorKind::AddrNotAvailable => (
                    ErrorKind::InvalidInput,
                    "this host does not have the address".into(),
                ),
                io::ErrorKind::PermissionDenied => (
                    ErrorKind::PermissionDenied,
                    "only root can use the port".into(),
                ),
                _ => (ErrorKind::Unavailable, source.to_string()),
            };
            Error::new(kind, format!("cannot listen at {address}: {reason}"))
        };
        let listener = TcpListener::bind(address).await.map_err(failed)?;
        Ok(Self {
            address: listener.local_addr().map_err(failed)?,
            access: Access::new(address.ip()),
            listener,
        })
    }

    /// Returns the address at which programs of this host reach the server.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        match self.address {
            SocketAddr::V4(any) if any.ip().is_unspecified() => {
                (Ipv4Addr::LOCALHOST, any.port()).into()
            }
            SocketAddr::V6(any) if any.ip().is_unspecified() => {
                (Ipv6Addr::LOCALHOST, any.port()).into()
            }
            address => address,
        }
    }

    /// Returns the URL of the page at [`address`](Self::address). It contains the token.
    #[must_use]
    pub fn url(&self) -> String {
        self.url_at(self.address())
    }

    /// Returns the URL of the page at another address, such as the end of a tunnel.
    #[must_use]
    pub fn url_at(&self, address: SocketAddr) -> String {
        // Browsers do not send a fragment, so the token appears in no log of a proxy.
        format!("http://{address}/#token={}", self.access.token())
    }

    /// Serves the cluster of an agent until the future is dropped. Connections that are open then continue until the runtime ends.
    ///
    /// The agent need not be running: the page shows its absence, and connects when it returns.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] if the listener fails.
    pub async fn serve(self, agent: NodeClient) -> Result<()> {
        // Events are small writes, which must not wait for each other.
        let listener = self
            .listener
            .tap_io(|stream| drop(stream.set_nodelay(true)));
        let router = routes::router(agent, self.access);
        let service = router.into_make_service_with_connect_info::<SocketAddr>();
        let served = axum::serve(listener, service).await;
        served.map_err(|source| {
            Error::new(ErrorKind::Unavailable, "the server of the page has failed")
                .with_source(source)
        })
    }
}
