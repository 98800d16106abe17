//! Tests routers that are slow, fail, hang, or send incomplete responses. Calls must return in time, and the overlay must
//! recover.

use std::time::{Duration, Instant};

use arpanet_core::overlay::PeerState;
use arpanet_core::{ErrorKind, Overlay};
use arpanet_router::testing::ProbeResult::Reached;
use arpanet_router::testing::{poll_times, probe, wait_for_probe, wait_until};

use crate::hosts::{WeaveHost, configure, connect};

/// The request timeout in these tests.
const REQUEST_MS: u32 = 700;
/// Longer than any call to an unresponsive router, even on a busy machine.
const MAX_CALL_DURATION: Duration = Duration::from_secs(15);

const EXPECTED_KINDS: [ErrorKind; 4] = [
    ErrorKind::Timeout,
    ErrorKind::Unavailable,
    ErrorKind::Internal,
    ErrorKind::Incompatible,
];

#[track_caller]
fn assert_returned_in_time(started: Instant, situation: &str) {
    let elapsed = started.elapsed();
    assert!(elapsed < MAX_CALL_DURATION, "{situation}: {elapsed:?}");
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn removes_a_router_that_never_becomes_ready() {
    let [mut one] = WeaveHost::on_switch().await.unwrap();
    configure(&mut one, |config| {
        config
            .launch_timeout_ms(2_500)
            .request_timeout_ms(REQUEST_MS)
    });
    for behavior in ["500", "503", "half", "garbage", "hang", "die"] {
        one.backend.set_behavior("behavior", behavior);
        let started = Instant::now();
        let error = one.overlay.launch(&one.membership()).await.unwrap_err();
        assert_returned_in_time(started, behavior);
        assert!(
            EXPECTED_KINDS.contains(&error.kind()),
            "{behavior}: {error} is {}",
            error.kind()
        );
        assert_eq!(
            one.leftover_changes().await,
            Vec::<String>::new(),
            "{behavior}"
        );
        let error = one.overlay.peers().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{behavior}");
    }
    configure(&mut one, |config| {
        config.launch_timeout_ms(60_000).request_timeout_ms(3_000)
    });
    one.backend.set_behavior("behavior", "slow");
    one.launch().await;
    one.reset_and_verify().await;
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn calls_return_while_the_router_fails() {
    for behavior in ["500", "503", "half", "garbage", "hang"] {
        let [mut one, two] = WeaveHost::on_switch().await.unwrap();
        configure(&mut one, |config| config.request_timeout_ms(REQUEST_MS));
        one.launch().await;
        two.launch().await;
        two.overlay.connect(one.peer()).await.unwrap();
        one.backend.set_behavior("behavior", behavior);
        let started = Instant::now();
        // A call may fail, but it changes the desired state.
        for failed in [
            one.overlay.connect(two.peer()).await,
            one.overlay.reconnect(two.node).await,
        ] {
            let kind = failed.map_err(|error| error.kind());
            assert!(
                kind.is_ok() || kind.is_err_and(|kind| EXPECTED_KINDS.contains(&kind)),
                "{behavior}: {kind:?}"
            );
        }
        let peers = one.overlay.peers().await.unwrap();
        assert_eq!(peers.len(), 1, "{behavior}");
        // The other router may have opened the connection itself.
        if peers[0].state == PeerState::Up {
            let result = probe(one.namespace(), two.node.overlay());
            assert_eq!(result, Reached, "{behavior}");
        }
        let limit = Duration::from_secs(1);
        // The router can have received the request although its response was incomplete.
        if let Err(error) = one.overlay.wait_reachable(two.node, limit).await {
            assert_eq!(error.kind(), ErrorKind::Timeout, "{behavior}: {error}");
        }
        assert_returned_in_time(started, behavior);
        // The overlay repairs the connection when the router works again.
        one.backend.set_behavior("behavior", "");
        wait_for_probe(one.namespace(), two.node.overlay(), Reached);
        one.wait_reachable(two.node).await;
        one.backend.set_behavior("behavior", behavior);
        // Existing connections continue to work.
        assert_eq!(
            probe(one.namespace(), two.node.overlay()),
            Reached,
            "{behavior}"
        );
        assert_eq!(
            one.overlay.peers().await.unwrap()[0].state,
            PeerState::Up,
            "{behavior}"
        );
        let started = Instant::now();
        let _ = one.overlay.remove_peer(two.node).await;
        assert_returned_in_time(started, behavior);
        assert!(one.overlay.peers().await.unwrap().is_empty(), "{behavior}");
        assert_ne!(
            probe(one.namespace(), two.node.overlay()),
            Reached,
            "{behavior}"
        );
        // Targets are removed later if the first request has failed.
        one.backend.set_behavior("behavior", "");
        wait_until("the target is removed", async || {
            one.backend.targets().is_empty()
        })
        .await;
        one.reset_and_verify().await;
        two.reset_and_verify().await;
    }
}

// With a second thread, a netlink response can be there at the first poll, so that nothing is cancelled.
#[arpanet_live::needs(root)]
#[tokio::test]
async fn reset_undoes_a_launch_that_was_cancelled_anywhere() {
    let [one] = WeaveHost::on_switch().await.unwrap();
    let mut polls = 1;
    loop {
        let has_ended = poll_times(one.overlay.launch(&one.membership()), polls)
            .await
            .is_some();
        one.reset_and_verify().await;
        if has_ended {
            break;
        }
        // Smaller steps at the start, where most changes happen.
        polls += 1 + polls / 4;
    }
    assert!(polls > 20, "a launch completes after only {polls} polls");
}

/// Returns pseudorandom numbers that depend only on the seed (Knuth's MMIX generator).
fn random_numbers(seed: u64) -> impl Iterator<Item = u64> {
    std::iter::successors(Some(seed), |last| {
        Some(
            last.wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407),
        )
    })
    .skip(1)
    .map(|number| number >> 33)
}

#[arpanet_live::needs(root)]
#[tokio::test(flavor = "multi_thread")]
async fn reaches_the_desired_state_after_random_faults() {
    const BEHAVIORS: [&str; 7] = ["", "slow", "500", "503", "half", "garbage", "hang"];
    for seed in [1, 2] {
        let [mut one, two] = WeaveHost::on_switch().await.unwrap();
        configure(&mut one, |config| config.request_timeout_ms(REQUEST_MS));
        connect(&one, &two).await;
        let mut is_desired = true;
        for number in random_numbers(seed).take(12) {
            one.backend
                .set_behavior("behavior", BEHAVIORS[(number % 7) as usize]);
            let started = Instant::now();
            match number / 7 % 5 {
                0 => one.backend.crash_router(),
                1 => {
                    let _ = one.overlay.connect(two.peer()).await;
                    is_desired = true;
                }
                2 => {
                    let _ = one.overlay.remove_peer(two.node).await;
                    is_desired = false;
                }
                3 => {
                    let _ = one.overlay.reconnect(two.node).await;
                }
                _ => {
                    let reached = one
                        .overlay
                        .wait_reachable(two.node, Duration::from_millis(500))
                        .await;
                    assert!(
                        is_desired
                            || reached.is_err_and(|error| error.kind() == ErrorKind::NotFound)
                    );
                }
            }
            assert_eq!(
                one.overlay.peers().await.unwrap().len(),
                usize::from(is_desired)
            );
            assert_returned_in_time(started, &format!("seed {seed}, {number}"));
        }
        one.backend.set_behavior("behavior", "");
        if !is_desired {
            assert_ne!(
                probe(one.namespace(), two.node.overlay()),
                Reached,
                "seed {seed}"
            );
            wait_until("all targets are removed", async || {
                one.backend.is_listening() && one.backend.targets().is_empty()
            })
            .await;
            one.overlay.connect(two.peer()).await.unwrap();
        }
        one.wait_reachable(two.node).await;
        one.reset_and_verify().await;
        two.reset_and_verify().await;
    }
}
