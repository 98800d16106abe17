//! Tools for tests of overlays: simulated hosts and containers in network namespaces, reachability probes, and the harness
//! for arpanet-testkit's conformance tests. They panic on errors.

#![allow(clippy::unwrap_used, clippy::print_stderr)]

mod container;
mod harness;
mod host;
mod network;
mod packet_loss_probe;
mod probe;

pub use container::TestContainer;
pub use harness::TestHarness;
pub use host::{TestBackend, TestHost};
pub use network::{
    add_docker_bridge, join_bridge, join_docker_bridge, link_pair, new_network, set_rp_filter,
};
pub use packet_loss_probe::PacketLossProbe;
pub use probe::{ProbeResult, assert_transfers, probe, probe_from, tcp_connection, wait_for_probe};

use std::net::Ipv4Addr;
use std::task::Poll;
use std::time::Duration;

use arpanet_netlink::Namespace;
use arpanet_testkit_base::{prerequisites, waiting};

/// Time limit for everything that tests wait for.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Creates a network namespace, or returns `None` if that is not permitted and the test has to be skipped.
///
/// # Panics
/// Panics if it is not permitted and `ARPANET_LIVE` contains `root`.
#[must_use]
pub fn new_namespace() -> Option<Namespace> {
    prerequisites::available_or_skip("root", Namespace::create())
}

/// Parses an IPv4 address.
///
/// # Panics
/// Panics if it is invalid.
#[must_use]
pub fn ip(text: &str) -> Ipv4Addr {
    text.parse().unwrap()
}

/// Waits for a condition.
///
/// # Panics
/// Panics after [`TEST_TIMEOUT`].
pub async fn wait_until(what: &str, condition: impl AsyncFnMut() -> bool) {
    waiting::wait_until(what, TEST_TIMEOUT, condition).await;
}

/// Polls a future up to `polls` times and drops it. Returns its output if it has completed.
pub async fn poll_times<F: Future>(call: F, mut polls: usize) -> Option<F::Output> {
    let mut call = std::pin::pin!(call);
    std::future::poll_fn(move |context| {
        if polls == 0 {
            return Poll::Ready(None);
        }
        polls -= 1;
        call.as_mut().poll(context).map(Some)
    })
    .await
}
