//! The state that the UDP socket and the TCP socket of one address share.

use std::net::IpAddr;
use std::sync::Arc;

use tokio::sync::watch;

use crate::client::{ContainerClient, DnsClient, EngineResolver};
use crate::fair_semaphore::FairSemaphore;
use crate::handler::QueryHandler;

const MAX_FORWARDED_QUERIES: usize = 256;
const MAX_CONNECTIONS: usize = 128;

/// Limits for a group of clients. Clones share the permits.
#[derive(Debug, Clone)]
pub(crate) struct ClientLimits {
    pub(crate) forwarding: FairSemaphore,
    pub(crate) connections: FairSemaphore,
}

impl Default for ClientLimits {
    fn default() -> Self {
        Self {
            forwarding: FairSemaphore::new(MAX_FORWARDED_QUERIES),
            connections: FairSemaphore::new(MAX_CONNECTIONS),
        }
    }
}

/// An address at which the server listens.
#[derive(Debug)]
pub(crate) struct DnsListener {
    pub(crate) handler: Arc<QueryHandler>,
    pub(crate) limits: ClientLimits,
    /// Set if the sockets are inside a container.
    pub(crate) container: Option<(watch::Receiver<ContainerClient>, Arc<dyn EngineResolver>)>,
}

impl DnsListener {
    /// Identifies the sender of a packet. The source address is ignored inside a container, which can forge it.
    pub(crate) fn with_client<T>(
        &self,
        source: IpAddr,
        work: impl FnOnce(DnsClient<'_>) -> T,
    ) -> T {
        match (&self.container, source.to_canonical()) {
            (Some((container, _)), _) => work(DnsClient::Container(&container.borrow())),
            (None, IpAddr::V4(ip)) => work(DnsClient::Address(Some(ip))),
            (None, IpAddr::V6(_)) => work(DnsClient::Address(None)),
        }
    }

    pub(crate) fn engine(&self) -> Option<&dyn EngineResolver> {
        self.container.as_ref().map(|(_, engine)| &**engine)
    }
}
