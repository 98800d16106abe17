//! Finds the MTU of the path to each peer by probing, after the idea of RFC 8899. It needs no ICMP errors from the underlay.
//!
//! Probes are pings through the overlay. If full-size ones are lost while small ones arrive, the routes to the peer get a lower MTU.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Weak;
use std::time::Duration;

use arpanet_core::{NodeAddr, Result};
use futures_util::future::join_all;
use tokio::time::{Instant, sleep};

use crate::Pinger;
use crate::peer_monitor::PING_INTERVAL;
use crate::transport::RunningTransport;

/// Minimum time between two checks of a path.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Limits the traffic in large clusters, where each path is checked less often.
const MAX_CHECKS_PER_ROUND: usize = 8;
/// Lost probes after which a size is too large (`MAX_PROBES` in RFC 8899).
const MAX_PROBES: usize = 3;
/// Every IPv4 host must accept packets of this size (RFC 791).
const MIN_MTU: u16 = 576;
/// Precision of the search, in bytes. WireGuard pads packets to multiples of it.
const MTU_STEP: u16 = 16;
const PING_TIMEOUT: Duration = Duration::from_secs(1);
/// How much later than a small ping a probe may be answered.
const PROBE_DELAY: Duration = Duration::from_millis(100);

/// Checks the paths to all peers in turn, until the transport is dropped.
pub(crate) async fn probe_paths<S: RunningTransport>(transport: Weak<S>) {
    let mut checked_at = BTreeMap::new();
    loop {
        sleep(PING_INTERVAL).await;
        let Some(transport) = transport.upgrade() else {
            return;
        };
        if let Err(error) = check_due_paths(&*transport, &mut checked_at).await {
            tracing::warn!(%error, "can't check the MTU of the paths to other nodes");
        }
    }
}

async fn check_due_paths(
    transport: &impl RunningTransport,
    checked_at: &mut BTreeMap<NodeAddr, Instant>,
) -> Result<()> {
    let router = transport.router();
    let (link_mtu, mut due) = {
        let state = router.state.lock().await;
        checked_at.retain(|peer, _| state.peer_allowed_ips.contains_key(peer));
        let peers = state.peer_allowed_ips.keys();
        let due = peers.filter(|peer| {
            checked_at
                .get(peer)
                .is_none_or(|at| at.elapsed() >= CHECK_INTERVAL)
        });
        let due: Vec<_> = due
            .map(|peer| (*peer, state.path_mtus.get(peer).copied()))
            .collect();
        (state.mtu, due)
    };
    if due.is_empty() {
        return Ok(());
    }
    due.sort_by_key(|(peer, _)| checked_at.get(peer).copied());
    due.truncate(MAX_CHECKS_PER_ROUND);
    checked_at.extend(due.iter().map(|(peer, _)| (*peer, Instant::now())));
    let pinger = &Pinger::new(router.namespace())?.ignoring_path_mtu()?;
    let checks = due.into_iter().map(|(peer, known_mtu)| async move {
        match find_mtu(link_mtu, known_mtu, |size| {
            passes(pinger, peer.overlay(), size)
        })
        .await
        {
            Some(mtu) => {
                router
                    .set_path_mtu(peer, (mtu < link_mtu).then_some(mtu))
                    .await
            }
            None => Ok(()),
        }
    });
    join_all(checks).await.into_iter().collect()
}

/// Returns the largest size that passes. `None` if a probe is inconclusive.
async fn find_mtu<F: Future<Output = Option<bool>>>(
    link_mtu: u16,
    known_mtu: Option<u16>,
    passes: impl Fn(u16) -> F,
) -> Option<u16> {
    if passes(link_mtu).await? {
        return Some(link_mtu);
    }
    if let Some(mtu) = known_mtu
        && passes(mtu).await?
        && !passes(mtu + MTU_STEP).await?
    {
        return Some(mtu);
    }
    let (mut passing, mut failing) = (MIN_MTU / MTU_STEP, link_mtu.div_ceil(MTU_STEP));
    while passing + 1 < failing {
        let middle = passing.midpoint(failing);
        match passes(middle * MTU_STEP).await? {
            true => passing = middle,
            false => failing = middle,
        }
    }
    Some(passing * MTU_STEP)
}

/// Whether packets of this size reach an address. `None` if small packets are lost, too.
async fn passes(pinger: &Pinger, to: Ipv4Addr, size: u16) -> Option<bool> {
    for _ in 0..MAX_PROBES {
        let small_ping = async {
            pinger.ping(to, PING_TIMEOUT).await?;
            sleep(PROBE_DELAY).await;
            Some(())
        };
        tokio::select! {
            biased;
            Some(_) = pinger.ping_with_size(to, size, PING_TIMEOUT + PROBE_DELAY) => return Some(true),
            reply = small_ping => reply?,
        }
    }
    Some(false)
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test]
    async fn finds_the_mtu_after_any_change() {
        for (path, expected) in [
            (1500, 1420),
            (1419, 1408),
            (1376, 1376),
            (1375, 1360),
            (100, 576),
        ] {
            for known in [None, Some(1200), Some(1376), Some(1408)] {
                let found = find_mtu(1420, known, |size| ready(Some(size <= path))).await;
                assert_eq!(found, Some(expected), "{path} after {known:?}");
            }
        }
        assert_eq!(find_mtu(1420, Some(1200), |_| ready(None)).await, None);
    }
}
