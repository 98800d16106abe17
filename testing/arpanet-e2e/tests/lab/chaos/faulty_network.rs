//! Makes the network between the hosts lose and delay packets, or drop them in one direction.
//!
//! Rules on the lab's switch route the packets to a TUN device. A thread of the test drops them, or sends them back later. This
//! works on all kernels, also on those without netem.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use arpanet_netlink::{Namespace, Route, Rule, RuleAction};
use ipnet::Ipv4Net;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tun_rs::{DeviceBuilder, SyncDevice};

use crate::test_lab::block_on;

const DEVICE: &str = "wire0";
const UNDERLAY: &str = "192.168.8.0/24";
/// The routing table with the device.
const TABLE: u32 = 77;
/// Priorities of the rules. The lab's own rules have the priority 100; rules for the device follow, so that disconnected hosts stay
/// disconnected.
const DROP_PRIORITY: u32 = 7;
const DEVICE_PRIORITY: u32 = 110;
/// Interval at which the thread checks whether it should end, in milliseconds.
const MAX_WAIT_MS: u16 = 50;

#[derive(Debug, Clone, Copy, Default)]
struct Quality {
    loss_percent: u8,
    max_delay: Duration,
}

pub(super) struct FaultyNetwork {
    switch: Namespace,
    hosts: Vec<&'static str>,
    quality: Arc<Mutex<Quality>>,
    is_stopping: Arc<AtomicBool>,
    forwarder: Option<JoinHandle<()>>,
}

impl FaultyNetwork {
    /// Prepares the switch. The network has no faults yet.
    pub(super) fn new(switch: Namespace, hosts: &[&'static str], seed: u64) -> Self {
        let sysctls = ["all", "default"].map(|link| format!("net.ipv4.conf.{link}.rp_filter"));
        let sysctls = sysctls.each_ref().map(|name| (name.as_str(), "0"));
        switch.set_sysctls(&sysctls).unwrap();
        let device = switch.run(create_device).unwrap().unwrap();
        block_on(|| async {
            let netlink = switch.netlink().unwrap();
            netlink.set_link_up(DEVICE, true).await.unwrap();
            let default = "0.0.0.0/0".parse::<Ipv4Net>().unwrap();
            let route = Route::new(default).link(DEVICE).table(TABLE);
            netlink.set_route(&route).await.unwrap();
        });
        let quality = Arc::new(Mutex::new(Quality::default()));
        let is_stopping = Arc::new(AtomicBool::new(false));
        let forwarder = thread::spawn({
            let (quality, is_stopping) = (Arc::clone(&quality), Arc::clone(&is_stopping));
            move || forward(&device, &quality, &is_stopping, StdRng::seed_from_u64(seed))
        });
        Self {
            switch,
            hosts: hosts.to_vec(),
            quality,
            is_stopping,
            forwarder: Some(forwarder),
        }
    }

    /// Loses this share of all packets, and delays the others by up to `max_delay`.
    pub(super) fn degrade(&self, loss_percent: u8, max_delay: Duration) {
        *self.quality.lock().unwrap() = Quality {
            loss_percent,
            max_delay,
        };
        for host in &self.hosts {
            let rule = Rule::new(DEVICE_PRIORITY, RuleAction::Lookup(TABLE));
            self.add_rule(&rule.iif(*host).to(UNDERLAY.parse().unwrap()));
        }
    }

    /// Drops all packets from a host to an address.
    pub(super) fn block_direction(&self, from: &str, to: Ipv4Addr) {
        let rule = Rule::new(DROP_PRIORITY, RuleAction::Blackhole);
        self.add_rule(&rule.iif(from).to(Ipv4Net::new(to, 32).unwrap()));
    }

    fn add_rule(&self, rule: &Rule) {
        block_on(|| async { self.switch.netlink()?.add_rule(rule).await }).unwrap();
    }

    /// Removes all faults.
    pub(super) fn heal(&self) {
        block_on(|| async {
            let netlink = self.switch.netlink().unwrap();
            for rule in netlink.rules().await.unwrap() {
                if [DROP_PRIORITY, DEVICE_PRIORITY].contains(&rule.priority) {
                    netlink.delete_rule(&rule).await.unwrap();
                }
            }
        });
    }
}

impl Drop for FaultyNetwork {
    fn drop(&mut self) {
        self.is_stopping.store(true, Ordering::SeqCst);
        if let Some(forwarder) = self.forwarder.take() {
            let result = forwarder.join();
            assert!(result.is_ok() || thread::panicking(), "{result:?}");
        }
    }
}

fn create_device() -> std::io::Result<SyncDevice> {
    let device = DeviceBuilder::new().name(DEVICE).mtu(1_500).build_sync()?;
    fcntl(&device, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    Ok(device)
}

/// Drops or delays the packets of the device until `is_stopping` is set.
fn forward(
    device: &SyncDevice,
    quality: &Mutex<Quality>,
    is_stopping: &AtomicBool,
    mut rng: StdRng,
) {
    let mut delayed: BinaryHeap<Reverse<(Instant, Vec<u8>)>> = BinaryHeap::new();
    let mut buffer = [0; 1_600];
    while !is_stopping.load(Ordering::SeqCst) {
        let next = delayed.peek().map_or(Duration::MAX, |Reverse((due, _))| {
            due.saturating_duration_since(Instant::now())
        });
        let wait =
            u16::try_from(next.as_millis() + 1).map_or(MAX_WAIT_MS, |ms| ms.min(MAX_WAIT_MS));
        let mut fds = [PollFd::new(device.as_fd(), PollFlags::POLLIN)];
        poll(&mut fds, PollTimeout::from(wait)).unwrap();
        let quality = *quality.lock().unwrap();
        while let Ok(length) = device.recv(&mut buffer) {
            if rng.random_range(0..100) >= quality.loss_percent {
                let delay = rng.random_range(Duration::ZERO..=quality.max_delay);
                delayed.push(Reverse((Instant::now() + delay, buffer[..length].to_vec())));
            }
        }
        let now = Instant::now();
        while delayed.peek().is_some_and(|Reverse((due, _))| *due <= now) {
            if let Some(Reverse((_, packet))) = delayed.pop() {
                // Packets are lost if the queue of the device is full.
                let _ = device.send(&packet);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_lab::TestLab;

    #[arpanet_live::needs(root)]
    #[test]
    fn loses_delays_and_blocks_packets() {
        let lab = TestLab::start(2);
        let switch = lab.hosts.switch_namespace().unwrap();
        let network = FaultyNetwork::new(switch, &["node1", "node2"], 1);
        let ping = |count: u8| {
            let line = format!("ping -q -c {count} -i 0.01 -W 1 192.168.8.121");
            lab.try_run("node1", &line).out
        };
        let check_lossless = |report: &str| assert!(report.contains(" 0% packet loss"), "{report}");
        check_lossless(&ping(5));

        network.degrade(0, Duration::from_millis(40));
        let report = ping(20);
        check_lossless(&report);
        // The slowest of 20 replies; each can take up to 80 ms.
        let slowest = report
            .rsplit('/')
            .nth(1)
            .and_then(|ms| ms.parse::<f64>().ok());
        assert!(slowest.is_some_and(|ms| ms > 20.0), "{report}");

        // A quarter of the packets arrives in both directions.
        network.degrade(50, Duration::ZERO);
        let report = ping(100);
        for loss in [" 100% packet loss", " 0% packet loss"] {
            assert!(!report.contains(loss), "{report}");
        }
        network.heal();
        check_lossless(&ping(5));

        network.block_direction("node2", Ipv4Addr::new(192, 168, 8, 120));
        let report = ping(2);
        assert!(report.contains(" 100% packet loss"), "{report}");
        network.heal();
        check_lossless(&ping(5));
    }
}
