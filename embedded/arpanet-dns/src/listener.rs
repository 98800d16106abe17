//! The state that the UDP socket and the TCP socket of one address share.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OnceCell, watch};
use tokio::time::timeout;

use crate::client::{ContainerClient, DnsClient, EngineNames, EngineResolver};
use crate::fair_semaphore::FairSemaphore;
use crate::handler::QueryHandler;

const MAX_FORWARDED_QUERIES: usize = 256;
const MAX_CONNECTIONS: usize = 128;
/// An engine that is starting runs containers long before it responds. Resolvers repeat a query after 2.5 s or more.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(2);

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
    pub(crate) kind: ListenerKind,
    /// Set when [`wait_for_inspection`](Self::wait_for_inspection) has ended once.
    pub(crate) inspection: OnceCell<()>,
}

#[derive(Debug)]
pub(crate) enum ListenerKind {
    /// The source address identifies the client.
    Shared,
    /// The sockets are inside a container.
    Container(watch::Receiver<ContainerClient>, Arc<dyn EngineResolver>),
    HostResolver,
}

impl DnsListener {
    /// Delays the first queries of a container with several networks, because only its inspection shows their order.
    ///
    /// Programs such as nginx resolve a name at their start, and keep the result.
    pub(crate) async fn wait_for_inspection(&self) {
        let ListenerKind::Container(container, _) = &self.kind else {
            return;
        };
        let wait = || async {
            let mut container = container.clone();
            let has_order = container.wait_for(|client| {
                client.networks.len() < 2 || client.engine_names != EngineNames::Unknown
            });
            let _ = timeout(INSPECTION_TIMEOUT, has_order).await;
        };
        self.inspection.get_or_init(wait).await;
    }

    /// Identifies the sender of a packet. The source address is ignored inside a container, which can forge it.
    pub(crate) fn with_client<T>(
        &self,
        source: IpAddr,
        work: impl FnOnce(DnsClient<'_>) -> T,
    ) -> T {
        match (&self.kind, source.to_canonical()) {
            (ListenerKind::HostResolver, _) => work(DnsClient::HostResolver),
            (ListenerKind::Container(container, _), _) => {
                work(DnsClient::Container(&container.borrow()))
            }
            (ListenerKind::Shared, IpAddr::V4(ip)) => work(DnsClient::Address(Some(ip))),
            (ListenerKind::Shared, IpAddr::V6(_)) => work(DnsClient::Address(None)),
        }
    }

    pub(crate) fn engine(&self) -> Option<&dyn EngineResolver> {
        match &self.kind {
            ListenerKind::Container(_, engine) => Some(&**engine),
            _ => None,
        }
    }
}
