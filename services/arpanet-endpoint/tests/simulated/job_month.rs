//! A month of jobs with random deploys and failures. The clocks skip the hours in which nothing is due.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use arpanet_core::deployment::{RollbackRequest, ServiceSpec};
use arpanet_core::job::{JobOutcome, JobSpec};
use arpanet_core::runtime::ContainerSpec;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep};

use crate::client::Service;
use crate::cluster::{SimulatedCluster, simulate_each_seed};
use crate::jobs::{HOUR, MIDNIGHT, job_of};

const DAY: u64 = 24 * HOUR;
const DAYS: u64 = 31;
/// A node notices a jump of its clock within this time.
const LEAD_SECONDS: u64 = 22;
const TICK: Duration = Duration::from_millis(200);

/// Returns the times of both jobs. The clocks of Berlin change on the 14th day of each month.
fn scheduled_times(is_spring: bool) -> Vec<(u64, &'static str)> {
    let start = MIDNIGHT + if is_spring { 0 } else { 217 * DAY };
    let mut times = Vec::new();
    for day in 0..DAYS {
        // The minutes in UTC of 02:30 in Berlin, which one day lacks, and another one has twice.
        let minutes = match (is_spring, day) {
            (true, 13) => 60,
            (true, ..13) | (false, 14..) => 90,
            _ => 30,
        };
        times.push((start + day * DAY + minutes * 60, "nightly"));
        times.push((start + day * DAY + 12 * HOUR, "noon"));
    }
    times
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Partition(usize),
    NoMajority,
    DeadHost(usize),
    WrongClock(usize, i64),
}

struct Month {
    cluster: SimulatedCluster,
    times: Vec<(u64, &'static str)>,
    /// A time of the right clocks, and the virtual time of that.
    clock: (u64, Instant),
    fault: Option<Fault>,
    /// The container that has started for each time, as the engines show that.
    runs: BTreeMap<u64, String>,
    /// The times that a node has reported as missed or lost.
    reported: BTreeSet<u64>,
}

impl Month {
    fn set_clocks(&mut self, time: u64) {
        self.clock = (time, Instant::now());
        self.cluster.set_clocks(time);
        if let Some(Fault::WrongClock(host, offset)) = self.fault {
            self.cluster
                .set_clock(host, time.saturating_add_signed(offset));
        }
    }

    fn now(&self) -> u64 {
        self.clock.0 + self.clock.1.elapsed().as_secs()
    }

    /// Checks the engines. A start counts for the latest time of its job.
    fn observe(&mut self) {
        for (_, run) in self.cluster.job_runs() {
            if self.runs.values().all(|name| *name != run.name) {
                let mut earlier = self.times.iter().rev();
                let due = earlier.find(|(time, job)| *time <= self.now() && *job == job_of(&run));
                let (time, job) = due.expect("a job has run before its first time");
                assert_eq!(
                    self.runs.insert(*time, run.name.clone()),
                    None,
                    "{job} has run twice for {time}"
                );
            }
        }
        for host in &self.cluster.hosts {
            host.engine.state().removed_containers.clear();
        }
        let open = self.cluster.open_runs();
        let jobs = BTreeSet::from_iter(open.iter().map(|(_, run)| job_of(run)));
        assert_eq!(jobs.len(), open.len(), "runs overlap: {open:?}");
    }

    async fn wait(&mut self, time: Duration) {
        let end = Instant::now() + time;
        while Instant::now() < end {
            sleep(TICK.min(end - Instant::now())).await;
            self.observe();
        }
    }

    async fn read_reports(&mut self) {
        for host in (0..3).filter(|host| self.fault != Some(Fault::DeadHost(*host))) {
            for job in self.cluster.api(host).jobs().await.unwrap() {
                let lost = job.last.filter(|run| run.outcome != JobOutcome::Succeeded);
                self.reported.extend(lost.and_then(|run| run.scheduled));
                if let Some(missed) = job.missed {
                    let times = self.times.iter().filter(|(time, name)| {
                        *name == job.name && (missed.first..=missed.last).contains(time)
                    });
                    self.reported.extend(times.map(|(time, _)| time));
                }
            }
        }
    }

    /// Deploys a service of Compose, and one of the service API whose job runs until the test ends it.
    async fn deploy(&self, host: usize, version: u64) {
        let web = Service::stateless("web", 2)
            .restarting()
            .label("version", &version.to_string())
            .label("arpanet.job.nightly", "30 2 * * * exit 0")
            .label("arpanet.job.nightly.timezone", "Europe/Berlin");
        self.cluster.compose_up(host, &[web]).await;
        let container = ContainerSpec::image("healthy").env("VERSION", version.to_string());
        let job = JobSpec::new("0 12 * * *", "sleep 9000; echo done");
        let worker = ServiceSpec::new("blog/worker", container).job("noon", job);
        self.cluster.apply(host, &worker).await.unwrap();
    }

    async fn cause_event(&mut self, random: &mut StdRng) {
        let mut host = random.random_range(0..3);
        if let Some((runner, _)) = self.cluster.open_runs().first() {
            host = *runner;
        }
        match random.random_range(0..8) {
            0 => self.deploy(host, random.random()).await,
            1 => {
                for name in ["shop/web", "blog/worker"] {
                    // A second rollback in a row is refused.
                    if let Ok(rollback) = self
                        .cluster
                        .api(host)
                        .rollback(name, &RollbackRequest::previous())
                        .await
                    {
                        rollback.finished().await.unwrap();
                    }
                }
            }
            2 | 3 => {
                self.cluster.stop_endpoint(host).await;
                self.wait(Duration::from_millis(random.random_range(0..3_000)))
                    .await;
                self.cluster.start_endpoint(host).await;
            }
            4 => {
                self.fault = Some(Fault::Partition(host));
                self.cluster.cut(host).await;
            }
            5 => {
                self.fault = Some(Fault::NoMajority);
                self.cluster.cut(host).await;
                self.cluster.cut((host + 1) % 3).await;
            }
            6 => {
                self.fault = Some(Fault::DeadHost(host));
                self.cluster.power_off(host).await;
            }
            _ => {
                let offset = random.random_range(-3..=3) * DAY as i64 / 2;
                self.fault = Some(Fault::WrongClock(host, offset));
                (self.cluster).set_clock(host, self.now().saturating_add_signed(offset));
            }
        }
    }

    async fn recover(&mut self) {
        match self.fault.take() {
            Some(Fault::DeadHost(host)) => self.cluster.power_on(host).await,
            Some(Fault::WrongClock(host, _)) => self.cluster.set_clock(host, self.now()),
            Some(_) => self.cluster.heal().await,
            None => return,
        }
        self.wait(Duration::from_secs(30)).await;
    }
}

async fn simulate(seed: u64) {
    let (mut random, times) = (StdRng::seed_from_u64(seed), scheduled_times(seed % 2 == 1));
    let mut month = Month {
        cluster: SimulatedCluster::with_images().await,
        times: times.clone(),
        clock: (0, Instant::now()),
        fault: None,
        runs: BTreeMap::new(),
        reported: BTreeSet::new(),
    };
    month.set_clocks(times[0].0 - 600);
    month.deploy(0, 0).await;
    month.wait(Duration::from_secs(30)).await;
    for (index, (time, _)) in times.iter().enumerate() {
        let is_last_day = index + 2 >= times.len();
        month.set_clocks(time - LEAD_SECONDS);
        let lead = LEAD_SECONDS * 1_000 + random.random_range(0..1_000) - 300;
        month.wait(Duration::from_millis(lead)).await;
        if month.fault.is_none() && !is_last_day {
            month.cause_event(&mut random).await;
        }
        // The longest wait lets a claim expire.
        let has_long_wait = month.fault.is_some() && random.random_ratio(1, 8);
        month
            .wait(Duration::from_secs(if has_long_wait { 210 } else { 15 }))
            .await;
        month.read_reports().await;
        if index + 3 >= times.len() || random.random_ratio(1, 2) {
            month.recover().await;
        }
        month.cluster.end_runs(0);
        month.wait(Duration::from_secs(2)).await;
        month.read_reports().await;
    }
    for (time, job) in &times {
        let is_known = month.runs.contains_key(time) || month.reported.contains(time);
        assert!(is_known, "{job} has silently missed {time}");
    }
    assert!(month.runs.len() * 4 >= times.len() * 3, "{:?}", month.runs);
    for host in 0..3 {
        assert_eq!(month.cluster.status(host).await, "");
    }
}

#[test]
fn each_time_runs_at_most_once_or_is_reported_as_missed() {
    simulate_each_seed(1, "job_month", simulate);
}
