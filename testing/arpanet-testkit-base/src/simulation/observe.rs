//! Observation of the simulation: waiting until it is idle, looking up services and sending pings.

use std::net::Ipv4Addr;
use std::time::Duration;

use tokio::time::Instant;

use super::host_ref::{HostRef, PacketSource};
use super::world::World;
use arpanet_core::discovery::Instance;
use arpanet_core::{Error, ErrorKind, Result, ServiceName};

/// Time without events after which the simulation is idle.
const IDLE_PERIOD: Duration = Duration::from_millis(100);

/// Maximum time to wait for an idle simulation.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Number and interval of the attempts of a ping.
const PING_ATTEMPTS: u32 = 6;
const PING_INTERVAL: Duration = Duration::from_millis(200);

impl World {
    /// Waits until the simulation is idle: all messages are delivered, and all failures are detected.
    ///
    /// Ignores calls that may wait forever, such as [`Overlay::wait_reachable`](arpanet_core::Overlay::wait_reachable).
    pub async fn settle(&self) {
        let limit = Instant::now() + SETTLE_TIMEOUT;
        loop {
            let before = self.shared.with(|state| state.activity);
            let due = self.shared.with(|state| state.next_due());
            let wake = (Instant::now() + IDLE_PERIOD).max(due.unwrap_or_else(Instant::now));
            tokio::time::sleep_until(wake).await;
            let settled = self.shared.with(|state| {
                state.activity == before
                    && state.next_due().is_none()
                    && state.pending_operations == 0
            });
            if settled || Instant::now() >= limit {
                return;
            }
        }
    }

    /// Returns the healthy instances of a service, as seen by a host. Returns none if its discovery is not running.
    ///
    /// # Panics
    /// If `service` is not a valid name.
    #[must_use]
    #[track_caller]
    pub fn lookup(&self, host: impl HostRef, service: &str) -> Vec<Instance> {
        let service: ServiceName = match service.parse() {
            Ok(service) => service,
            Err(error) => panic!("{error}"),
        };
        let index = host.host_index(self);
        self.with_state(|state, now| {
            let process = state.discovery(index);
            process.map_or_else(Vec::new, |process| process.lookup(&service, now))
        })
    }

    /// Sends a ping to an overlay address and returns the round-trip time. Applies the overlay's routes and isolation
    /// rules.
    ///
    /// # Errors
    /// [`PermissionDenied`](ErrorKind::PermissionDenied) if a router rejects the packet.
    /// [`NotFound`](ErrorKind::NotFound) without a route or source address.
    /// [`Timeout`](ErrorKind::Timeout) without a response within 1.2 s.
    pub async fn ping(&self, from: impl PacketSource, to: Ipv4Addr) -> Result<Duration> {
        let (index, container) = from.resolve(self);
        for _ in 0..PING_ATTEMPTS {
            let answer = self.with_state(|state, _| {
                if !state.hosts[index].is_powered {
                    return Err(Error::new(ErrorKind::Timeout, "the host is powered off"));
                }
                let (target, time) = state.trace(index, container.as_ref(), to)?;
                let is_lost = state.network.drops_packet(index, target, &mut state.random)
                    || state.network.drops_packet(target, index, &mut state.random);
                Ok((!is_lost).then_some(time))
            });
            match answer {
                Ok(Some(time)) => {
                    tokio::time::sleep(time).await;
                    return Ok(time);
                }
                Err(error) if error.kind() != ErrorKind::Timeout => return Err(error),
                Ok(None) | Err(_) => tokio::time::sleep(PING_INTERVAL).await,
            }
        }
        let message = format!(
            "no response from {to} in {:?}",
            PING_INTERVAL * PING_ATTEMPTS
        );
        Err(Error::new(ErrorKind::Timeout, message))
    }
}
